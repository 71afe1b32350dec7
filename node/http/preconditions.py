"""Conditional requests (RFC 9110 §13). A stream's `ETag` is its version, and a write's `If-Match` or
`If-None-Match` is its expected version.

An erasure changes a stream's events but not its version, so the tag cannot validate a cache. Responses have
`Cache-Control: no-store`, and a read ignores these headers: it never gets a 304.
"""

from aiohttp import web

from allsource.node.http.errors import PreconditionFailed
from allsource.node.http.operations import Operation, Parameter
from allsource.storage.model.errors import InvalidRequest, WrongExpectedVersion
from allsource.storage.model.etags import TAG_PATTERN, version_of_etag
from allsource.storage.model.expected import ANY, EXISTS, NO_STREAM, parse_expected, show_expected

_HEADERS = ("If-Match", "If-None-Match", "If-Unmodified-Since")

PRECONDITIONS = (
    Parameter(
        "If-Match",
        "header",
        "The `ETag` that the stream must have, or `*` if it must exist.",
        {"type": "string", "pattern": rf"^(\*|{TAG_PATTERN})$"},
    ),
    Parameter(
        "If-None-Match",
        "header",
        "`*` if the stream must not exist.",
        {"type": "string", "pattern": r"^\*$"},
    ),
)


def etag_header(version: int) -> dict[str, str]:
    """The `ETag` of a stream at this version; none for 0."""
    return {"ETag": f'"{version}"'} if version else {}


def check_preconditions(request: web.Request, operation: Operation) -> None:
    """Raise `InvalidRequest` if a write has a conditional header that its route does not declare.
    `If-Match` supersedes `If-Unmodified-Since` (RFC 9110 §13.1.4)."""
    for name in _HEADERS[:2] if "If-Match" in request.headers else _HEADERS:
        if name in request.headers and all(name != each.name for each in operation.parameters):
            raise InvalidRequest(
                f"this route cannot check the header {name}, so nothing was done. Remove the header; an"
                " append takes 'expected_version' in its body"
            )


def precondition_of(request: web.Request) -> int:
    """The version that the headers expect of the stream in the path."""
    headers = request.headers
    if "If-None-Match" in headers:
        if headers.getall("If-None-Match") != ["*"] or "If-Match" in headers:
            raise InvalidRequest("If-None-Match must be *, and cannot be combined with If-Match")
        return NO_STREAM
    if "If-Match" not in headers:
        return ANY
    text = ", ".join(headers.getall("If-Match"))
    return EXISTS if text == "*" else version_of_etag(text)


def expected_with(precondition: int, expected_version: str | int) -> str | int:
    """The stricter of a precondition and `expected_version`. Raises `InvalidRequest` if they conflict."""
    if precondition == ANY:
        return expected_version
    looser, stricter = sorted((precondition, parse_expected(expected_version)), key=_strictness)
    if looser not in (ANY, stricter) and not (looser == EXISTS and stricter > NO_STREAM):
        raise InvalidRequest(
            f"expected_version {expected_version!r} contradicts the header If-Match or If-None-Match, which"
            f" expects {show_expected(precondition)!r}; send only one of them"
        )
    return show_expected(stricter)


def _strictness(expected: int) -> tuple[bool, int]:
    return expected != ANY, expected


def conflict_of(request: web.Request, error: WrongExpectedVersion) -> Exception:
    """The error for a wrong version: 412 if the request has a precondition, as HTTP clients expect."""
    return error if precondition_of(request) == ANY else PreconditionFailed(error.message, **error.details)
