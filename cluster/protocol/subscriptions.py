"""How a subscription asks a node, and what the answer covers: tracks and spans as reads and pages."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from allsource.cluster.protocol.requests import (
    PartitionPage,
    ReadPartition,
    ReadStream,
    ReadTag,
    StreamPage,
    TagPage,
    make_token,
)
from allsource.storage.model.errors import HistoryChanged, NotFound
from allsource.storage.model.events import Event
from allsource.storage.model.history import Lineage, current_history, lineage_of, stamped
from allsource.storage.model.subscriptions import Selection, Span, Track

Page = StreamPage | PartitionPage | TagPage


def history_token(track: Track, history: int) -> str:
    """The token with which a read is refused unless `history` is the current one. It names no entry."""
    return make_token(track.partition, stamped(0, history))


async def lineage_from(look: Callable[[str], Awaitable[object]], track: Track, known: Lineage) -> Lineage:
    """`Feed.lineage` of a cluster. `look` makes a linearizable read of the track with the given token."""
    try:
        await look(history_token(track, current_history(known)))
    except HistoryChanged as changed:
        return lineage_of(changed.details["forks"])
    except NotFound:
        pass
    return known


def read_of(
    track: Track, first: int, selection: Selection, limit: int, *, waits: bool = True, token: str = ""
) -> ReadStream | ReadTag | ReadPartition:
    """The read that any replica answers when there is something on the track at or behind `first`; at once,
    if it does not wait."""
    _, _, _, prefix, types, not_types = selection
    if track.kind == "stream":
        return ReadStream(
            track.name, first, limit, types=types, not_types=not_types, local=True, token=token, waits=waits
        )
    if track.kind == "tag":
        return ReadTag(
            track.name, first, limit, types=types, not_types=not_types, local=True, token=token, waits=waits
        )
    return ReadPartition(
        track.partition,
        first,
        limit,
        prefix=prefix,
        types=types,
        not_types=not_types,
        local=True,
        token=token,
        waits=waits,
    )


def newest_of(page: Page) -> int:
    """The number of the newest event of a page's track, as of the page."""
    if isinstance(page, StreamPage):
        return page.current_version
    return page.last_number if isinstance(page, TagPage) else page.last_position


def span_of(page: Page, events: list[Event], first: int, selection: Selection) -> Span:
    """What a page covers that was read from `first` on; `events` are its own. One that ends before `first`
    is of a replica that has not got so far yet."""
    newest = newest_of(page)
    if not selection.takes_all:  # a node passes over chunks, and shows them whole
        events = [event for event in events if selection.matches(event)]
    return Span(first, max(first, page.next_from or newest + 1), newest, events)
