"""Reads the timers with which a run of `export` ends (rule 133).

A run writes every pending timer, and each timer history (rule 123) that has changed since the previous run.
A history is a row of `page.fired` in a response, and an `EndedTimers` in the file. Despite these names,
both cover fired, cancelled and pending timers. They hold a timer's name as a short hash, its *key*.
A *reach* in a history is the last event for which a consumer group has changed a timer (rule 124).
"""

from collections import defaultdict
from collections.abc import Mapping
from functools import partial
from hashlib import blake2b
from typing import NamedTuple

import msgspec

from allsource.cli.output import note
from allsource.cli.transfer.export_format.lines import EndedTimers
from allsource.cli.transfer.records import read_timer_record
from allsource.cli.transfer.stream_state.reaches import ExportedEvents
from allsource.client import Client, PendingTimer
from allsource.client.client import timer_pages
from allsource.cluster.protocol.requests import ReadTimers, TimersPage
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.errors import AccessDenied
from allsource.storage.model.partition import tag_of
from allsource.storage.model.reads.subscriptions import Cursor, EventSource, Selection
from allsource.storage.model.timer_state.timer_records import key_of
from allsource.storage.model.timers import KEY_BYTES

_CANCELLATIONS_DENIED = (
    "allsource: the cancellations of timers that consumer groups have made are left out, because this user"
    " may not read all streams with the export's prefix. After an import, start those groups at the end"
)


class ExportedTimers(NamedTuple):
    """The selected timers that were pending at a cursor."""

    timers: list[PendingTimer]
    positions: dict[int, int]
    """By partition, the position at which they were pending."""
    unfinished: list[EventSource]
    """The partitions or tags whose cursor lies inside an append that changed timers. The export must first
    write the rest of that append."""
    ended: list[EndedTimers]
    """The histories that have changed since the previous run."""
    indexes: dict[int, int]
    """By partition, the log index up to which `ended` is complete. The next run continues there."""
    changed: dict[int, set[str]]
    """By partition, the streams that occur in `ended`."""


async def pending_at(
    client: Client, selection: Selection, cursor: Cursor, ended_after: Mapping[int, int] | None = None
) -> ExportedTimers:
    """Read the timers as they were at the cursor, even if they have fired since. To get the ended timers
    too, pass the `indexes` of the earlier runs as `ended_after`."""
    found = ExportedTimers(timers=[], positions={}, unfinished=[], ended=[], indexes={}, changed={})
    reaches: dict[str, tuple[int, bytes]] = {}

    async def read(source: EventSource) -> None:
        partition, position = source.partition, await _position_before(client, source, cursor[source])
        found.positions[partition] = position
        # Ask for the histories that have changed after this log index: 0 means all, and None means none.
        after = None if ended_after is None else ended_after.get(partition, 0)
        request = ReadTimers(partition, at_position=position, fired_after=after)
        oldest_index = None
        async for page in timer_pages(client, request):
            if page.last_position > position:  # the cursor lies inside an append
                found.unfinished.append(source)
                return
            found.timers.extend(timer for timer in page.timers() if _is_selected(timer, selection))
            # Each page is complete up to its own log index, so the next run continues at the lowest.
            oldest_index = page.index if oldest_index is None else min(oldest_index, page.index)
            if ended := _histories_in(page, selection):
                found.ended.extend(ended)
                found.changed.setdefault(partition, set()).update(each.stream for each in ended)
                found.indexes[partition] = oldest_index
                reaches.update({row.stream: (partition, row.reaches) for row in page.fired if row.reaches})

    await for_each(cursor, read)
    found.timers.sort(key=lambda timer: timer.stream)
    found.ended.sort(key=lambda ended: ended.stream)
    if not found.unfinished:
        events = ExportedEvents(client, selection, partial(has_stream, selection), found.positions)
        await _add_reaches(found, reaches, events)
    return found


async def _add_reaches(
    found: ExportedTimers, reaches: Mapping[str, tuple[int, bytes]], events: ExportedEvents
) -> None:
    """Fill in the reaches of `found.ended`, from each stream's partition and packed reaches."""

    async def add(at: int) -> None:
        ended = found.ended[at]
        partition, packed = reaches[ended.stream]
        found.ended[at] = msgspec.structs.replace(ended, reaches=await events.exported(packed))
        if events.lacks_event_of(packed):  # the next run has the event, and must write the line again
            found.indexes.pop(partition, None)

    try:
        await for_each([at for at, ended in enumerate(found.ended) if ended.stream in reaches], add)
    except AccessDenied:
        note(_CANCELLATIONS_DENIED)


def _histories_in(page: TimersPage, selection: Selection) -> list[EndedTimers]:
    """What the selected streams remember, except the pending timers that the selection leaves out."""
    omitted: defaultdict[str, dict[bytes, bytes]] = defaultdict(dict)
    for timer in page.timers():
        if not _is_selected(timer, selection):
            omitted[timer.stream][key_of(timer.name)] = key_of(timer.event.id)
    commands = dict(page.commands)
    return [
        EndedTimers(
            row.stream,
            fired=row.keys,
            # Each entry begins with the key of a timer's name.
            history=tuple(entry for entry in row.ended if entry[:KEY_BYTES] not in omitted[row.stream]),
            earlier=row.earlier,
            cleared=row.cleared,
            edition=row.edition,
            retired=row.retired,
            commands=commands.get(row.stream, msgspec.UNSET),
            omitted=b"".join(name_key + id_key for name_key, id_key in omitted[row.stream].items()),
        )
        for row in page.fired
        if has_stream(selection, row.stream)
    ]


async def _position_before(client: Client, source: EventSource, number: int) -> int:
    """The last position of the partition before a source's event with this number."""
    if source.kind == "partition":
        return number - 1
    newest = await anext(timer_pages(client, ReadTimers(source.partition)))
    following = (await client.read_tag(source.name, from_number=number, limit=1)).events
    return following[0].position - 1 if following else newest.last_position


def has_stream(selection: Selection, stream: str) -> bool:
    """Whether the export selects the stream. An empty `selection.tag` allows any tag."""
    return stream.startswith(selection.prefix) and selection.tag in ("", tag_of(stream))


def _is_selected(timer: PendingTimer, selection: Selection) -> bool:
    return (
        has_stream(selection, timer.stream)
        and (not selection.types or timer.event.type in selection.types)
        and timer.event.type not in selection.not_types
    )


async def without_removed(
    client: Client, found: ExportedTimers, streams: set[str], partitions: int
) -> ExportedTimers:
    """Drop the timers that deletions in these streams have removed since `found` was read."""

    async def updated(ended: EndedTimers) -> EndedTimers:
        page = await read_timer_record(client, ended.stream, partitions)
        still_fired = {key for row in page.fired for key in row.keys}
        fired = tuple(key for key in ended.fired if key in still_fired)
        # The revision (a change counter) at which a deletion last removed all the stream's timers.
        cleared = max([ended.cleared, *(row.cleared for row in page.fired)])
        # The updated history must count as newer than the one that was read.
        edition = ended.edition and ended.edition._replace(revision=ended.edition.revision + 1)
        return msgspec.structs.replace(ended, fired=fired, cleared=cleared, edition=edition)

    ended = [await updated(each) if each.stream in streams else each for each in found.ended]
    # Read the pending timers after the histories. Otherwise the export could list a timer as pending,
    # together with a history that already includes the deletion of that timer.
    with_pending = streams.intersection(timer.stream for timer in found.timers)
    ids = {timer.event.id for stream in with_pending for timer in await client.timers(stream)}
    return found._replace(
        timers=[timer for timer in found.timers if timer.stream not in streams or timer.event.id in ids],
        ended=ended,
    )


def digest_of(lines: bytes) -> str:
    """Identifies timer lines, so that a run need not repeat those of the run before. Empty for none."""
    return blake2b(lines, digest_size=8).hexdigest() if lines else ""
