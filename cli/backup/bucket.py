"""A prefix in an S3 bucket as the store of backups.

It uses only what all compatible stores implement alike. A file is one PutObject and one DeleteObject: there
is no multipart upload, no batch delete and no conditional write, and an ETag is never taken for a checksum.
The requests about versions and uploads only inform `prune`, so a store or a policy may refuse them.
"""

import re
from base64 import b64encode
from collections.abc import Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from email.utils import parsedate_to_datetime
from hashlib import md5
from typing import Any

from allsource.cli.backup.s3_client import CONNECTIONS, S3Client
from allsource.cli.backup.stores import Archival, Archived, Refused, Retained, Version
from allsource.storage.model.times import as_microseconds, rfc3339

_TIERED = "INTELLIGENT_TIERING"
_MAY_BE_ARCHIVED = ("GLACIER", "DEEP_ARCHIVE", _TIERED)
"""Every other storage class can be read at once, including GLACIER_IR and Google's ARCHIVE."""
_EXPIRY = re.compile(r'expiry-date="([^"]+)"')
_DIRECTORY_BUCKET = "--x-s3"
"""The suffix of the names of AWS's directory buckets, which accept no MD5 checksum."""
_GOOGLE_HEADER = "x-guploader-uploadid"
"""A response header that identifies Google Cloud Storage."""
_SOFT_DELETE = (
    "Google Cloud Storage keeps removed objects for the bucket's soft delete period, by default 7 days, and"
    " its S3 API does not show them"
)


class Bucket:
    """A `Store` in S3."""

    def __init__(self, bucket: str, prefix: str) -> None:
        self._client = S3Client(bucket)
        self._prefix = f"{prefix}/" if prefix else ""
        self._takes_md5 = not bucket.endswith(_DIRECTORY_BUCKET)
        self._is_google = False  # known after the first listing of objects

    def sizes(self, folder: str) -> dict[str, int]:
        return {self._name(item): item["Size"] for item in self._objects(folder)}

    def read(self, name: str) -> bytes:
        return self._client.download(self._prefix + name)

    def write(self, name: str, content: bytes) -> None:
        """Upload a file with a checksum, which the store verifies, and Object Lock requires."""
        digest = b64encode(md5(content, usedforsecurity=False).digest()).decode()
        checksum = {"ContentMD5": digest} if self._takes_md5 else {"ChecksumAlgorithm": "CRC32"}
        self._client.call("put_object", Key=self._prefix + name, Body=content, **checksum)

    def remove(self, name: str, version: str = "") -> None:
        which = {"VersionId": version} if version else {}
        with suppress(FileNotFoundError):  # Google Cloud Storage reports a missing object, unlike S3
            self._client.call("delete_object", Key=self._prefix + name, **which)

    def _objects(self, folder: str) -> Iterator[Any]:
        paging_fields = {"NextContinuationToken": "ContinuationToken"}
        for page in self._client.pages("list_objects_v2", f"{self._prefix}{folder}/", paging_fields):
            self._is_google |= _GOOGLE_HEADER in page["ResponseMetadata"]["HTTPHeaders"]
            yield from page.get("Contents", ())

    def _name(self, item: Any) -> str:
        return str(item["Key"]).removeprefix(self._prefix)

    # -- archived objects

    def archived(self, folder: str, names: Collection[str]) -> dict[str, Archival]:
        classes = {
            name: item["StorageClass"]
            for item in self._objects(folder)
            if (name := self._name(item)) in names and item.get("StorageClass") in _MAY_BE_ARCHIVED
        }
        with ThreadPoolExecutor(CONNECTIONS) as pool:
            states = zip(classes, pool.map(self._archival, classes, classes.values()), strict=True)
            return {name: state for name, state in states if state is not None}

    def _archival(self, name: str, storage_class: str) -> Archival | None:
        """Probe whether an object is in cold storage; None if it is permanently readable, or gone.

        The class in a listing is not enough. It shows neither the tier of Intelligent-Tiering nor a
        restored copy, and MinIO may list a readable object as GLACIER.
        """
        key = self._prefix + name
        try:
            if storage_class == _TIERED:  # a GET would move the object to the most expensive tier
                tier = self._client.call("head_object", Key=key).get("ArchiveStatus")
                return Archival(tier) if tier else None
            response = self._client.call("get_object", Key=key, Range="bytes=0-0")
        except Archived:
            return Archival(storage_class)
        except FileNotFoundError:  # another command has just removed it
            return None
        response["Body"].close()
        if expiry := _EXPIRY.search(response.get("Restore", "")):
            return Archival(storage_class, rfc3339(as_microseconds(parsedate_to_datetime(expiry[1]))))
        return None

    # -- what outlives a removal

    def retained(self, folder: str, removing: Collection[str]) -> Retained:
        """The old versions and unfinished uploads in a folder, in which removed data can survive."""
        versions, uploads, unknown = list[Version](), 0, list[str]()
        try:
            versions = self._versions(folder, removing)
        except OSError as error:
            if not self._has_no_versions(error):
                unknown.append(str(error))
        try:
            uploads = self._uploads(folder)
        except OSError as error:
            unknown.append(str(error))
        if self._is_google:
            unknown.append(_SOFT_DELETE)
        return Retained(versions, uploads, unknown)

    def _uploads(self, folder: str) -> int:
        """The number of unfinished multipart uploads. Another program can leave them, when it copies
        backups here."""
        prefix = f"{self._prefix}{folder}/"
        paging_fields = {"NextKeyMarker": "KeyMarker", "NextUploadIdMarker": "UploadIdMarker"}
        try:  # MinIO takes a prefix for a whole key, and would list nothing
            pages = list(self._client.pages("list_multipart_uploads", "", paging_fields))
        except Refused:  # the credentials may be limited to the prefix
            pages = list(self._client.pages("list_multipart_uploads", prefix, paging_fields))
        return sum(upload["Key"].startswith(prefix) for page in pages for upload in page.get("Uploads", ()))

    def _versions(self, folder: str, removing: Collection[str]) -> list[Version]:
        """In a bucket with versioning, the old versions of removed files. It includes the versions that
        would remain if the files in `removing` were removed too."""
        paging_fields = {"NextKeyMarker": "KeyMarker", "NextVersionIdMarker": "VersionIdMarker"}
        versions = [
            Version(self._name(item), item.get("VersionId", ""), item["Size"])
            for page in self._client.pages(
                "list_object_versions", f"{self._prefix}{folder}/", paging_fields
            )
            for item in page.get("Versions", ())
        ]
        present = self.sizes(folder)  # afterwards, so that a new file does not count as gone
        gone = [version for version in versions if version.name not in present]
        going = [version for version in versions if version.name in present and version.name in removing]
        # An object written without versioning has the id "null". It survives removal only if versioning is
        # enabled now. The same is assumed for a version that the store lists without an id.
        numbered = [version for version in going if version.id not in ("", "null")]
        all_survive = numbered == going or self._versioning() == "Enabled"
        return gone + (going if all_survive else numbered)

    def _has_no_versions(self, listing_error: OSError) -> bool:
        """Whether a bucket whose versions cannot be listed is known to have none."""
        try:
            return not self._versioning()
        except OSError:  # Cloudflare R2 has no versions, and denies this request to object-only tokens
            return isinstance(listing_error, Refused) and listing_error.code == "NotImplemented"

    def _versioning(self) -> str:
        """`Enabled`, `Suspended`, or "" if the bucket has never had versioning."""
        return str(self._client.call("get_bucket_versioning").get("Status", ""))
