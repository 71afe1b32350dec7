"""Lets `Typed` append and read in the same way through a client or a repository (its `Base`)."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Sequence
from typing import TYPE_CHECKING, Any, TypeAlias

from allsource.storage.model.answers import AppendResult, StreamAppend
from allsource.storage.model.arguments import describe_value, is_async
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import InvalidRequest, overtaken
from allsource.storage.model.events import Event
from allsource.storage.model.labels import Condition

if TYPE_CHECKING:  # a program imports only the one that it uses
    from allsource.client import Client
    from allsource.storage.embedded.stream_repository import EventStreamRepository

Base: TypeAlias = "Client | EventStreamRepository"

PAGE = 1000
"""The page size of reads."""


def checked_base(events: Base) -> Base:
    """Return the store. Raises `InvalidRequest` unless it is a client or a repository."""
    if is_async(getattr(events, "read_stream", None)):  # a blocking store would append before failing
        return events
    raise InvalidRequest(
        f"events must be a Client or an EventStreamRepository, not {describe_value(events)}"
    )


async def append(
    base: Base,
    parts: Sequence[StreamAppend],
    expected_tag: int | None,
    marks: Iterable[Mark],
    fail_if: Condition | None = None,
) -> AppendResult:
    """Append to one or more streams atomically."""
    options: dict[str, Any] = {} if fail_if is None else {"fail_if": fail_if}  # a subclass may lack it
    if len(parts) == 1:  # so that `telemetry` sees the stream
        options.update(vars(parts[0]))
        return await base.append(*parts[0], expected_tag=expected_tag, marks=marks, **options)
    return await base.append_many(parts, expected_tag=expected_tag, marks=marks, **options)


async def pages(
    base: Base, stream: str, start: int | None, backward: bool, limit: int | None
) -> AsyncGenerator[list[Event], None]:
    """Yield pages with up to `limit` events in total (None: all), from a version on (None: the default
    start). It stops at the end that the first page reported. Raises `NotFound`, and `EventsDeleted` if a
    truncation overtakes the read."""
    left, newest, oldest = limit, 0, 0
    while left is None or left > 0:
        size = PAGE if left is None else min(left, PAGE)
        page = await base.read_stream(stream, from_version=start, limit=size, backward=backward)
        is_continued = newest and not backward
        if isinstance(page, list):
            events, following = page, _next_version(page, backward)
        else:
            events, following = page.events, page.next_from
            newest = newest or page.current_version
        if is_continued and start and (not events or events[0].version > start):
            first = events[0].version if events else (await base.stream_info(stream)).first_version
            if first > start:
                raise overtaken(stream, start, first)
        if not (newest or backward) and hasattr(base, "get_watermark"):  # a list does not report the end
            newest = await base.get_watermark(stream)
        left = None if left is None else left - len(events)
        if backward and following and left != 0 and not oldest:
            oldest = (await base.stream_info(stream) if isinstance(page, list) else page).first_version
        yield events
        if oldest and not following and left != 0:
            unread = events[-1].version - 1 if events else start or 0
            if unread >= oldest:
                raise overtaken(stream, oldest, (await base.stream_info(stream)).first_version, unread)
        if not following or (following > newest and not backward):
            return
        start = following


def _next_version(events: Sequence[Event], backward: bool) -> int:
    """The version at which the next page starts; 0 if there is none."""
    if not events:
        return 0
    return events[-1].version + (-1 if backward else 1)
