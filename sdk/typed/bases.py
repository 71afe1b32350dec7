"""One interface for the appends and stream reads of a client and of a repository (the `Base` of `Typed`).

The two differ only in the result of `read_stream`. `read_page` converts either result to a `Page`, so no
other code depends on the kind of store.
"""

import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from allsource.storage.model.answers import AppendResult, StreamAppend
from allsource.storage.model.arguments import describe_value, is_async
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import InvalidRequest, overtaken
from allsource.storage.model.events import Event
from allsource.storage.model.labels import Condition

if TYPE_CHECKING:  # a program imports only the one that it uses
    from allsource.client import Client
    from allsource.repository.api import EventStreamRepository

type Base = "Client | EventStreamRepository"

PAGE = 1000
"""The page size of reads."""


class Bounds(Protocol):
    """The versions at which a stream begins and ends."""

    @property
    def first_version(self) -> int: ...

    @property
    def current_version(self) -> int: ...


class Page(NamedTuple):
    """Consecutive events of a stream."""

    events: list[Event]
    next_version: int
    """Where the next page starts; 0 if there is none."""
    bounds: Callable[[], Awaitable[Bounds]]
    """A function, because a repository needs another request for them."""


def checked_base(events: Base) -> Base:
    """Return the store. Raises `InvalidRequest` unless it is a client or a repository."""
    if is_async(getattr(events, "read_stream", None)):  # a blocking store would append before failing
        return events
    raise InvalidRequest(
        f"events must be a Client or an EventStreamRepository, not {describe_value(events)}; blocking code"
        " uses BlockingTyped or BlockingAggregate"
    )


async def append(
    base: Base,
    parts: Sequence[StreamAppend],
    expected_tag: int | None,
    marks: Iterable[Mark],
    fail_if: Condition | None = None,
) -> AppendResult:
    """Append to one or more streams atomically."""
    if len(parts) == 1 and parts[0]._commands is None:  # so that `telemetry` sees the stream
        (part,) = parts
        return await base.append(
            *part, expected_tag=expected_tag, marks=marks, fail_if=fail_if, **vars(part)
        )
    return await base.append_many(parts, expected_tag=expected_tag, marks=marks, fail_if=fail_if)


async def read_page(base: Base, stream: str, *, limit: int, **options: Any) -> Page:
    """Call the store's `read_stream`."""
    result = await base.read_stream(stream, limit=limit, **options)
    if isinstance(result, list):  # a repository returns only the events, and fewer than `limit` at the end
        step = -1 if options.get("backward") else 1
        next_version = result[-1].version + step if len(result) == limit else 0
        return Page(result, next_version, partial(base.stream_info, stream))

    async def bounds() -> Bounds:
        return result

    return Page(result.events, result.next_from or 0, bounds)


async def pages(
    base: Base, stream: str, start: int | None, backward: bool, limit: int | None
) -> AsyncGenerator[list[Event]]:
    """Yield pages with up to `limit` events in total (None: all), from a version on (None: the default
    start). It stops at the end that the stream had at the first page. Raises `NotFound`, and
    `EventsDeleted` if a truncation overtakes the read."""
    left = sys.maxsize if limit is None else limit
    read = partial(read_page, base, stream, backward=backward)
    page = await read(from_version=start, limit=min(left, PAGE))
    if not page.next_version or len(page.events) == left:
        yield page.events
        return
    bounds = await page.bounds()
    yield page.events
    while (left := left - len(page.events)) and 0 < page.next_version <= bounds.current_version:
        start = page.next_version
        page = await read(from_version=start, limit=min(left, PAGE))
        if not backward:
            await _check_start(stream, page, start)
        yield page.events
        if backward and not page.next_version and len(page.events) < left:
            await _check_end(stream, page, start, bounds.first_version)


async def _check_start(stream: str, page: Page, start: int) -> None:
    """Raise `EventsDeleted` if a forward page begins after the version that was requested."""
    first = page.events[0].version if page.events else (await page.bounds()).first_version
    if first > start:
        raise overtaken(stream, start, first)


async def _check_end(stream: str, page: Page, start: int, oldest: int) -> None:
    """Raise `EventsDeleted` if the last backward page has not reached the version `oldest`."""
    unread = page.events[-1].version - 1 if page.events else start
    if unread >= oldest:
        raise overtaken(stream, oldest, (await page.bounds()).first_version, unread)
