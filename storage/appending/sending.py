"""Sends an append to which a client or a repository adds something."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

from allsource.storage.appending.causes import Send, is_in_handler
from allsource.storage.appending.outputs import append_output, is_output, send_repeating_timers
from allsource.storage.model.answers import AppendResult
from allsource.storage.model.append import AppendPart, AppendRequest
from allsource.storage.model.append_context import (
    NO_CONTEXT,
    AppendContext,
    as_stored,
    with_context,
    without_context,
)
from allsource.storage.model.chunks import pack_chunks, unpack_chunks
from allsource.storage.model.errors import (
    AccessDenied,
    EventIdConflict,
    NotFound,
    StreamDeleted,
    WrongExpectedVersion,
)
from allsource.storage.model.events import JSON, Event
from allsource.storage.model.expected import NEVER_MET

ReadStream = Callable[..., Awaitable[Any]]
"""The `read_stream` of a client or a repository."""


def append_in_context(
    own: AppendRequest, current: AppendContext | None, send: Send, read: ReadStream, *, compress: bool
) -> Awaitable[AppendResult]:
    """Send an append that has a context or `is_output`. In a context, it is a retry also if its events are
    stored with another one."""
    if current is None:
        return append_output(own, send, compress=compress)
    request = with_context(own, current, compress=compress)
    if current != NO_CONTEXT and not request.parts and is_in_handler():
        # The node recognizes such a retry by its content, which includes the context.
        send = partial(send_repeating_timers, owed=(), send=send)
    send = partial(send_in_any_context, own=own, send=send, read=read)
    return append_output(request, send, compress=compress) if is_output(request) else send(request)


async def send_in_any_context(
    request: AppendRequest, own: AppendRequest | None, send: Send, read: ReadStream
) -> AppendResult:
    """Send a request, and repeat it in the context that its events are stored with. `own` is the append
    without a context. If that is unknown, all metadata and labels count as the context's."""
    try:
        return await send(request)
    except EventIdConflict as conflict:
        if conflict.details.keys() & {"reason", "stored"} or not request.parts:
            raise
        if (repeated := await _repeated(request, own or without_context(request), send, read)) == request:
            raise
    return await send(repeated)


async def _repeated(
    request: AppendRequest, own: AppendRequest, send: Send, read: ReadStream
) -> AppendRequest:
    """The request as its events are stored. A user who may not read them can only try it without a
    context."""
    stored: list[Event] = []
    try:
        for stream, first, last in await _stored_parts(request, send):
            with suppress(NotFound, StreamDeleted):
                page = await read(stream, from_version=first, limit=last + 1 - first)
                stored += page if isinstance(page, list) else page.events
    except AccessDenied:
        if list(map(_first_id, own.parts)) != list(map(_first_id, request.parts)):  # split for a batch
            return request
        pairs = zip(request.parts, own.parts, strict=True)
        parts = tuple(part._replace(chunks=plain.chunks) for part, plain in pairs)
        return request._replace(parts=parts, labels=own.labels)
    return as_stored(request, own, stored) if stored else request


async def _stored_parts(request: AppendRequest, send: Send) -> list[tuple[str, int, int]]:
    """The stream and the versions of the parts that a stored append has with the request's first ids. The
    question is an append that cannot succeed."""
    parts = tuple(
        AppendPart(
            part.stream, NEVER_MET, pack_chunks([(_first_id(part), "?", b"0", b"", JSON)], compress=False)
        )
        for part in request.parts
    )
    try:
        await send(AppendRequest(parts))
    except EventIdConflict as conflict:
        begun = conflict.details.get("begun", ())
        return [(parts[at].stream, first, last) for at, first, last in begun if first]
    except (WrongExpectedVersion, StreamDeleted):
        pass
    return []


def _first_id(part: AppendPart) -> bytes:
    return unpack_chunks(part.chunks[:1])[0][0]
