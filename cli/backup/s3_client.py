"""Sends requests to S3 or a compatible store, repeats those that may succeed later, and explains failures.

boto3 finds the credentials and the endpoint. Its own retries are off, because they do not cover an
interrupted download, a damaged upload, or the status 429 with which Cloudflare R2 and Google Cloud Storage
limit the writes to one name.
"""

import random
import re
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from functools import partial
from http import HTTPStatus
from typing import Any

import boto3
import botocore.session
import urllib3
from botocore import exceptions
from botocore.config import Config
from botocore.parsers import ResponseParserError

from allsource.cli.backup.stores import S3, Archived, Refused
from allsource.cli.output import note
from allsource.storage.model.backoff import backoff_s

ATTEMPTS = 6
"""For one request, unless $AWS_MAX_ATTEMPTS is set. Progress in a download resets the count."""
FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.5, 10.0
CONNECTIONS = 16
_CHUNK_BYTES = 64 << 10

_CONFIG = Config(
    # Several stores reject the trailing checksum that boto3 sends by default. An upload has a Content-MD5
    # instead, and a download is verified against its manifest.
    request_checksum_calculation="when_required",
    response_checksum_validation="when_required",
    retries={"total_max_attempts": 1},
    connect_timeout=10,
    max_pool_connections=CONNECTIONS,
)
_TRANSIENT_STATUSES = (408, 429, 500, 502, 503, 504)
_TRANSIENT_CODES = (
    "BadDigest",
    "ClientDisconnect",
    "IncompleteBody",
    "OperationAborted",
    "RequestTimeout",
    "SlowDown",
    "XAmzContentSHA256Mismatch",
)
_PERMISSIONS = {
    "list_objects_v2": "s3:ListBucket",
    "list_object_versions": "s3:ListBucketVersions",
    "list_multipart_uploads": "s3:ListBucketMultipartUploads",
    "get_bucket_versioning": "s3:GetBucketVersioning",
    "get_object": "s3:GetObject",
    "head_object": "s3:GetObject",
    "put_object": "s3:PutObject",
    "delete_object": "s3:DeleteObject",
}
_ADVICE = {
    ("NoSuchBucket", "InvalidBucketName"): "Create the bucket, or correct its name or $AWS_ENDPOINT_URL",
    ("InvalidAccessKeyId", "InvalidSecurity", "Unauthorized"): (
        "The store does not know the access key; check $AWS_ACCESS_KEY_ID, $AWS_PROFILE and"
        " $AWS_ENDPOINT_URL"
    ),
    ("SignatureDoesNotMatch",): "The secret key is wrong, or a proxy has changed the request",
    ("ExpiredToken", "InvalidToken", "TokenRefreshRequired"): "Renew the temporary credentials",
    ("RequestTimeTooSkewed", "ExpiredRequest"): "Correct this machine's clock",
    (
        "AuthorizationHeaderMalformed",
        "IllegalLocationConstraintException",
        "InvalidRegion",
        "InvalidRegionName",
        "PermanentRedirect",
    ): "Set $AWS_DEFAULT_REGION to the bucket's region, which is `auto` for R2",
    ("QuotaExceeded", "XMinioAdminBucketQuotaExceeded", "XMinioStorageFull"): "The store is full",
    ("NotImplemented", "MethodNotAllowed"): "The store does not support this request",
}
_LOCKED = re.compile(r"object ?lock|worm protected|retention ?policy|(active|legal) ?hold", re.IGNORECASE)
"""The stores share no code for a locked object, and some name the cause only in the message."""


class _Incomplete(Exception):
    """A response with the status 200 lacks a part."""


_TRANSPORT_ERRORS = (
    _Incomplete,
    ResponseParserError,
    exceptions.ConnectionError,
    exceptions.HTTPClientError,
    exceptions.IncompleteReadError,
    urllib3.exceptions.HTTPError,  # botocore does not wrap a TLS error in a body
)


class S3Client:
    """The requests to one bucket. The methods block, and raise `OSError` or a subclass."""

    def __init__(self, bucket: str) -> None:
        self._bucket = bucket
        try:
            session = botocore.session.get_session()
            self._attempts: int = session.get_config_variable("max_attempts") or ATTEMPTS
            self._client = boto3.Session(botocore_session=session).client("s3", config=_CONFIG)
        except (exceptions.BotoCoreError, ValueError) as error:  # `ValueError`: an invalid endpoint
            raise OSError(f"cannot use {S3}{bucket}: the AWS settings are invalid: {error}") from None

    def call(self, operation: str, **arguments: Any) -> Any:
        """Send a request, with retries. `operation` is the name of a method of boto3's client."""
        return self._retrying(operation, arguments, lambda send: send())

    def pages(self, operation: str, prefix: str, markers: Mapping[str, str]) -> Iterator[Any]:
        """Every page of a listing. `markers` maps each continuation field of a response to its argument in
        the next request."""

        def whole_page(send: Callable[..., Any]) -> Any:
            page = send()
            if "IsTruncated" not in page:  # `prune` must never take such a response for an empty folder
                raise _Incomplete("the response is not a listing")
            return page

        arguments: dict[str, str] = {}
        while True:
            page = self._retrying(operation, {"Prefix": prefix, **arguments}, whole_page)
            yield page
            if not page["IsTruncated"]:
                return
            following = {name: page[field] for field, name in markers.items() if page.get(field)}
            if following in ({}, arguments):  # no marker, or the same one again
                raise OSError(f"cannot list {S3}{self._bucket}/{prefix}: the store offers no next page")
            arguments = following

    def download(self, key: str) -> bytes:
        """The content of an object. A download that breaks continues where it stopped."""
        content, etag = bytearray(), None

        def fetch_rest(send: Callable[..., Any]) -> bytes:
            nonlocal etag
            # Fetch the last byte again. If all bytes have arrived, the range would otherwise be empty,
            # which is an error.
            del content[-1:]
            response = send(Range=f"bytes={len(content)}-") if content else send()
            with closing(response["Body"]) as body:
                if "ContentRange" not in response:  # a store may ignore the range
                    content.clear()
                    etag = response.get("ETag")
                elif response.get("ETag") != etag:
                    content.clear()
                    raise _Incomplete("the object was replaced during the download")
                for chunk in body.iter_chunks(_CHUNK_BYTES):
                    content.extend(chunk)
            return bytes(content)

        return self._retrying("get_object", {"Key": key}, fetch_rest, progress=content.__len__)

    def _retrying[T](
        self,
        operation: str,
        arguments: Mapping[str, Any],
        attempt: Callable[[Callable[..., Any]], T],
        progress: Callable[[], int] = lambda: 0,
    ) -> T:
        """Call `attempt` with a function that sends the request, until it returns or fails for good.
        `progress` returns the bytes received so far; a new maximum resets the count of failures."""
        send = partial(getattr(self._client, operation), Bucket=self._bucket, **arguments)
        url = f"{S3}{self._bucket}/{arguments.get('Key') or arguments.get('Prefix', '')}"
        what = f"{operation.title().replace('_', '')} of {url}"
        failures = furthest = 0
        while True:
            try:
                return attempt(send)
            except exceptions.ClientError as error:
                status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode")
                fields = error.response.get("Error", {})
                code = fields.get("Code") or str(status)
                reason = f"{code} ({fields['Message'].rstrip('.')})" if fields.get("Message") else code
                if status not in _TRANSIENT_STATUSES and code not in _TRANSIENT_CODES:
                    permission = _PERMISSIONS[operation] + ("Version" if "VersionId" in arguments else "")
                    raise self._refusal(what, permission, status, code, reason) from None
                advice = "The store is overloaded or failing; try again later"
            except _TRANSPORT_ERRORS as error:
                reason = " ".join(str(error).split()).rstrip(".")[:300]
                if "CERTIFICATE_VERIFY_FAILED" in str(error):
                    raise OSError(f"{what} failed: {reason}. Name its CA in $AWS_CA_BUNDLE") from None
                advice = f"Check the connection to {self._client.meta.endpoint_url}"
            except exceptions.NoCredentialsError:
                raise OSError(
                    f"{what} needs credentials; set $AWS_PROFILE, or $AWS_ACCESS_KEY_ID and"
                    " $AWS_SECRET_ACCESS_KEY"
                ) from None
            except (exceptions.BotoCoreError, ValueError) as error:
                raise OSError(f"{what} failed: {error}") from None
            failures = 0 if progress() > furthest else failures + 1
            furthest = max(furthest, progress())
            if failures >= self._attempts:
                raise OSError(f"{what} still fails after {failures} attempts: {reason}. {advice}")
            note(f"allsource: {what} failed: {reason}; retrying")
            time.sleep(backoff_s(failures, FIRST_PAUSE_S, LONGEST_PAUSE_S, random.random()))

    def _refusal(self, what: str, permission: str, status: int, code: str, reason: str) -> OSError:
        message = f"{self._client.meta.endpoint_url} refuses {what}: {reason}"
        if code in ("NoSuchKey", "NoSuchVersion", str(HTTPStatus.NOT_FOUND.value)):
            return FileNotFoundError(message)
        if code == "InvalidObjectState":
            return Archived(f"{message}. The object is archived; restore it in the bucket first")
        advice = next((text for codes, text in _ADVICE.items() if code in codes), "")
        if not advice and _LOCKED.search(reason):
            advice = (
                "The object is locked; it cannot be replaced or removed until its retention or hold ends"
            )
        elif not advice and "cap exceeded" in reason.lower():
            advice = "Raise the account's cap"
        elif not advice and status == HTTPStatus.FORBIDDEN:
            advice = f"The request needs the permission {permission}"
        return Refused(f"{message}. {advice}" if advice else message, code)
