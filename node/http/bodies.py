"""Request bodies: which kinds are read, and how much of them.

A body is JSON unless its type is msgpack. A compressed body, a browser's body of any other type, and a body
larger than an append can be are refused before they are read.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, TypeVar

import msgspec
from aiohttp import web

from allsource.config.schema import Limits
from allsource.node.http.connection_context import connection_context_of
from allsource.storage.model.errors import InvalidRequest, Overloaded, TooLarge

MSGPACK = "application/msgpack"
JSON = "application/json"

MSGPACK_VALUES = web.AppKey("msgpack_values", bool)
"""True in an application whose msgpack carries JSON data as values (`http.msgpack_data`)."""
COMPACT_RETRIES = web.AppKey("compact_retries", bool)
"""True in an application that also compares a retry in the form in which 8472666 stored it."""

_T = TypeVar("_T")


class UnsupportedBody(InvalidRequest):
    """The body is of a kind that is not read here."""

    code = "unsupported_body"


class Body(NamedTuple):
    """A body as it came."""

    data: bytes
    is_msgpack: bool

    def decoded(self, kind: type[_T]) -> _T:
        """The body of an administrative request as a value of this type; raises `InvalidRequest`."""
        decode = msgspec.msgpack.decode if self.is_msgpack else msgspec.json.decode
        try:
            return decode(self.data, type=kind)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise InvalidRequest(f"the body is not what this route takes: {str(error)[:200]}") from error


def body_bytes_max(limits: Limits) -> int:
    """The largest body that is read: base64 makes a third more of an append's bytes, and its ids, types and
    punctuation need room too."""
    return limits.append_bytes_max + limits.append_bytes_max // 2


async def read_body(request: web.Request, most: int) -> Body:
    """The request's body of at most so many bytes; raises `UnsupportedBody`, `TooLarge`, `Overloaded`, or
    `InvalidRequest` if it does not arrive."""
    is_msgpack = _is_msgpack(request)
    return Body(await read_bytes(request, most), is_msgpack)


_READ_AHEAD = web.RequestKey("body", bytes)


async def read_ahead(request: web.Request, most: int) -> bytes:
    """The same for who needs the body before its handler does, which is given it again."""
    request[_READ_AHEAD] = body = await read_bytes(request, most)
    return body


async def read_bytes(request: web.Request, most: int) -> bytes:
    """The same, whatever the body is; its type is the caller's to look at."""
    ahead: bytes | None = request.get(_READ_AHEAD)
    if ahead is not None:
        return ahead
    _check_not_compressed(request)
    length = request.content_length or 0
    if length > most:
        raise _too_large(most, length)
    holder = connection_context_of(request)
    if not holder.room_for(length):
        raise Overloaded("this node holds as many bytes for HTTP requests as it may; try again later")
    chunks, size = [], 0
    try:
        while chunk := await request.content.readany():
            chunks.append(chunk)
            size += len(chunk)
            if size > most:
                raise _too_large(most, size)
    except (web.RequestPayloadError, ConnectionError):
        # The client hung up in mid-body, or its chunks are no chunks. Usually nobody reads this answer.
        raise InvalidRequest("the body ended early, or is not framed as HTTP asks") from None
    holder.received()
    return b"".join(chunks)


def _check_not_compressed(request: web.Request) -> None:
    encoding = request.headers.get("Content-Encoding", "identity").strip().lower()
    if encoding != "identity":
        raise UnsupportedBody(
            "send the body as it is: a compressed one (Content-Encoding) is not unpacked here, "
            "because a few bytes of it can become gigabytes"
        )


def is_from_browser(headers: Mapping[str, str]) -> bool:
    """Whether a request has a header that browsers add. They add `Origin` to every POST."""
    return "Origin" in headers or "Sec-Fetch-Site" in headers


def _is_msgpack(request: web.Request) -> bool:
    kind = request.content_type if "Content-Type" in request.headers else ""
    if kind == MSGPACK:
        return True
    if kind == JSON or (kind.startswith("application/") and kind.endswith("+json")):
        return False
    if not is_from_browser(request.headers):  # `curl -d` calls its body a form (compat: untyped_body)
        return False
    # A web page may send text/plain or a form to any address without asking; these two types it may not.
    raise UnsupportedBody(
        "say what the body is, with the header 'Content-Type: application/json' "
        f"(curl: -H 'content-type: application/json') or '{MSGPACK}'"
    )


def _too_large(most: int, actual: int | None) -> TooLarge:
    return TooLarge(
        f"a body has at most {most} bytes on this node; split the append", limit=most, actual=actual
    )
