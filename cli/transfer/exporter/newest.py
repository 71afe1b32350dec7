"""Reads the latest events: the newest of each partition, merged by time."""

from allsource.cli.transfer.exporter.selection import EndPositions
from allsource.client import Client, Event, PartitionEvents, StreamEvents, TagEvents
from allsource.storage.model.reads.subscriptions import EventSource, Selection, write_cursor

_FILTERED_PAGE_EVENTS = 1000
"""The page size for a stream with a type filter. A stream read cannot filter, so this module does."""


async def newest_events(client: Client, selection: Selection, now: EndPositions, count: int) -> list[Event]:
    """The last `count` events before the end positions `now`, or as many as there are, oldest first."""
    newest: list[Event] = []
    for source, end in now.ends.items():
        more = await _newest_of_source(client, selection, source, end, count)
        newest = sorted([*newest, *more], key=_age_order)[-count:]
    return newest


async def before_newest(client: Client, selection: Selection, now: EndPositions, count: int) -> str:
    """A cursor before the last `count` events, from which `tail --ordered` subscribes.

    Printing `newest_events` could show an effect without its cause, because the ends in `now` were read at
    different moments. An ordered subscription also delivers the cause.
    """
    # Each partition starts at the oldest of the `count` events that it holds, or else at its end.
    firsts = dict(now.ends)
    for event in reversed(await newest_events(client, selection, now, count)):
        firsts[EventSource("partition", event.partition)] = event.position
    return write_cursor(firsts)


def _age_order(event: Event) -> tuple[int, int, int]:
    return event.timestamp_us, event.partition, event.position


async def _newest_of_source(
    client: Client, selection: Selection, source: EventSource, end: int, count: int
) -> list[Event]:
    """The last wanted events of a stream, tag or partition, the newest first. They precede `end`, which is
    a version, tag number or position."""
    newest: list[Event] = []
    at = end - 1
    while at > 0 and len(newest) < count:
        page = await _page_before(client, selection, source, at, count - len(newest))
        newest += filter(selection.matches, page.events)
        at = page.next_from
    return newest[:count]


async def _page_before(
    client: Client, selection: Selection, source: EventSource, at: int, count: int
) -> StreamEvents | TagEvents | PartitionEvents:
    if source.kind == "stream":
        limit = count if selection.matches_all else _FILTERED_PAGE_EVENTS
        return await client.read_stream(source.name, from_version=at, limit=limit, backward=True)
    if source.kind == "tag":
        return await client.read_tag(
            source.name, from_number=at, limit=count, backward=True, types=selection.types
        )
    return await client.read_partition(
        source.partition,
        from_position=at,
        limit=count,
        backward=True,
        prefix=selection.prefix,
        types=selection.types,
        not_types=selection.not_types,
    )
