"""Reads the version in an `ETag`, for the HTTP API and for applications."""

import re

from allsource.storage.model.arguments import describe_value
from allsource.storage.model.errors import InvalidRequest

_SUFFIX = "(?:[-+._:;]{1,2}[A-Za-z]{1,16}){0,4}"
TAG_PATTERN = f'(?:W/)?(?:"([0-9]{{1,18}}){_SUFFIX}"{_SUFFIX}|([0-9]{{1,18}}){_SUFFIX})'
"""A proxy that compresses a response makes its tag weak, or adds the coding to it, as in `"7-gzip"`. Some
clients drop the quotes."""
_TAG = re.compile(TAG_PATTERN)


def versions_in(header: str) -> list[int | None]:
    """The version of each tag in the value of an `If-Match`, or None for a tag that has none."""
    matches = [_TAG.fullmatch(tag.strip()) for tag in header.split(",")]
    return [int(match[1] or match[2]) if match else None for match in matches]


def version_of_etag(etag: str) -> int:
    """The version in the value of an `If-Match`, if your `ETag` was that number in quotes, as `"7"`.

    It accepts what proxies make of that, such as `W/"7"` and `"7-gzip"`. Raises `InvalidRequest` unless the
    value names exactly one version."""
    first, *others = dict.fromkeys(versions_in(etag)) if isinstance(etag, str) else [None]
    if first is None or others:
        raise InvalidRequest(
            f'If-Match must be the ETag of one version, like "7", not {describe_value(etag)}'
        )
    return first
