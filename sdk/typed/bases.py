"""What `Typed` stands on: a client or a repository, asked in the same words."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Sequence
from typing import TYPE_CHECKING, TypeAlias, cast

from allsource.storage.model.answers import AppendResult, StreamAppend
from allsource.storage.model.arguments import is_async, shown
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import Event

if TYPE_CHECKING:  # a program has loaded the one that it uses, and needs no other
    from allsource.client import Client
    from allsource.storage.embedded.stream_repository import EventStreamRepository

Base: TypeAlias = "Client | EventStreamRepository"

PAGE = 1000
"""Events that are fetched at a time."""


def checked_base(events: Base) -> Base:
    """The store, if it is one."""
    if is_async(getattr(events, "read_stream", None)):  # a blocking one would append, and then fail
        return events
    raise InvalidRequest(f"events must be a Client or an EventStreamRepository, not {shown(events)}")


async def append(
    base: Base, parts: Sequence[StreamAppend], expected_tag: int | None, marks: Iterable[Mark]
) -> AppendResult:
    """Append to one or several streams, all or nothing."""
    if hasattr(base, "append_many"):
        client = cast("Client", base)
        if len(parts) == 1:  # whoever watches the calls (`telemetry`) sees which stream it is about
            return await client.append(*parts[0], expected_tag=expected_tag, marks=marks)
        return await client.append_many(parts, expected_tag=expected_tag, marks=marks)
    return await base.append(*parts, expected_tag=expected_tag, marks=marks)


async def pages(
    base: Base, stream: str, start: int | None, backward: bool, limit: int | None
) -> AsyncGenerator[list[Event], None]:
    """Up to `limit` events (None: all) of a stream from a version on (None: its natural end), page after
    page; raises `NotFound`. The last one has what was newest at the first, whatever is appended since."""
    left, newest = limit, 0
    while left is None or left > 0:
        size = PAGE if left is None else min(left, PAGE)
        page = await base.read_stream(stream, from_version=start, limit=size, backward=backward)
        if isinstance(page, list):
            events, following = page, _behind(page, backward)
        else:
            events, following = page.events, page.next_from
            newest = newest or page.current_version
        if not (newest or backward) and hasattr(base, "get_watermark"):  # a repository's page does not say
            newest = await base.get_watermark(stream)
        yield events
        if not following or (following > newest and not backward):
            return
        start = following
        left = None if left is None else left - len(events)


def _behind(events: Sequence[Event], backward: bool) -> int:
    """The version to read on from; 0: there is nothing further."""
    if not events:
        return 0
    return events[-1].version + (-1 if backward else 1)
