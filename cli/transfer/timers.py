"""Carries pending timers through `export` and `import`.

Each run of `export` ends with a line for every timer that was pending after its last event. These lines
replace those of earlier runs, so `import` sets only the last ones, and only when all events are stored.

A repeated import sets nothing twice. Its appends are retries of the earlier ones, and each also cancels the
timers that it sets, so that the cluster reports those that have fired since. Each timer has its own append,
which stays the same when the export grows, unless its stream has more timers than it can remember appends.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable
from contextlib import suppress
from hashlib import blake2b
from typing import NamedTuple

import msgspec

from allsource.cli.event_fields import EVENT_KEYS, check_keys, event_of, fields_of, id_in
from allsource.cli.records import Place, Record
from allsource.cli.transfer.completeness import LinesMissing
from allsource.cli.transfer.destination import at_line
from allsource.cli.transfer.lines import SectionEnd, TimerLine
from allsource.client import Client, PendingTimer, Timer
from allsource.client.client import timer_pages
from allsource.cluster.protocol.requests import ReadTimers
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.errors import (
    InvalidRequest,
    Rejected,
    StreamDeleted,
    TimerFired,
    Unavailable,
    UpgradeRequired,
)
from allsource.storage.model.labels import labels_of
from allsource.storage.model.partition import check_name, check_stream_id, tag_of
from allsource.storage.model.printable import pluralize
from allsource.storage.model.subscriptions import Cursor, EventSource, Selection
from allsource.storage.model.timer_records import REQUESTS_MAX
from allsource.storage.model.times import as_microseconds, read_time

# -- export


class ExportedTimers(NamedTuple):
    """The selected timers that were pending at a cursor."""

    timers: list[PendingTimer]
    positions: dict[int, int]
    """By partition, the position at which they were pending."""
    unfinished: list[EventSource]
    """The sources whose cursor lies inside an append that changed timers. They need its other events."""


async def pending_at(client: Client, selection: Selection, cursor: Cursor) -> ExportedTimers:
    """The timers that belong to the events before the cursor. A timer that has fired since is included, and
    one that a later append has set is not."""
    found = ExportedTimers([], {}, [])

    async def read(source: EventSource) -> None:
        position = found.positions[source.partition] = await _position_before(
            client, source, cursor[source]
        )
        async for page in timer_pages(client, ReadTimers(source.partition, at_position=position)):
            if page.last_position > position:
                found.unfinished.append(source)
                return
            found.timers.extend(timer for timer in page.timers() if _is_selected(timer, selection))

    try:
        await for_each(cursor, read)
    except UpgradeRequired:  # a cluster has no timers until every member is upgraded
        return ExportedTimers([], {}, [])
    found.timers.sort(key=lambda timer: timer.stream)
    return found


async def _position_before(client: Client, source: EventSource, number: int) -> int:
    """The last position of the partition before a source's event with this number."""
    if source.kind == "partition":
        return number - 1
    newest = await anext(timer_pages(client, ReadTimers(source.partition)))
    following = (await client.read_tag(source.name, from_number=number, limit=1)).events
    return following[0].position - 1 if following else newest.last_position


def _is_selected(timer: PendingTimer, selection: Selection) -> bool:
    return (
        timer.stream.startswith(selection.prefix)
        and selection.tag in ("", tag_of(timer.stream))
        and (not selection.types or timer.event.type in selection.types)
        and timer.event.type not in selection.not_types
    )


async def without_cancelled(
    client: Client, timers: Iterable[PendingTimer], streams: Collection[str]
) -> list[PendingTimer]:
    """The timers, except those that a later deletion from one of these streams has cancelled."""
    ids = {timer.event.id for stream in streams for timer in await client.timers(stream)}
    return [timer for timer in timers if timer.stream not in streams or timer.event.id in ids]


def digest_of(lines: bytes) -> str:
    """Identifies timer lines, so that a run need not repeat those of the run before. Empty for none."""
    return blake2b(lines, digest_size=8).hexdigest() if lines else ""


# -- import

_decode = msgspec.json.Decoder(TimerLine).decode


def _timer_in(record: Record) -> PendingTimer:
    """Parse and validate a timer line. Raises `InvalidRequest`."""
    try:
        line = _decode(record.text).timer
        due_us = as_microseconds(read_time(line.due))
    except (ValueError, RecursionError) as error:
        raise InvalidRequest(f"the timer cannot be read: {error}") from None
    check_stream_id(line.stream)
    check_name(line.name, "a timer's name")
    fields = fields_of(Record(bytes(line.event), record.place))
    check_keys(fields, ("id", "type", "data"), dict.fromkeys(EVENT_KEYS))
    if (event_id := id_in(fields)) is None:
        raise InvalidRequest(
            "the event of a timer needs an id, so that a repeated import sets it only once"
        )
    event = event_of(fields, event_id, was_stored=True)
    return PendingTimer(line.stream, line.name, due_us, event, labels_of("labels", line.labels))


class InputTimers:
    """Collects the timer lines of one export, or of other input, and sets the timers at its end."""

    def __init__(self, *, in_export: bool, partial: bool) -> None:
        self.set_count = self.known = self.skipped = 0
        """How many timers were set, were set by an earlier import, and have a stream that is deleted
        forever."""
        self._in_export = in_export
        self._partial = partial
        self._newest: dict[str, dict[str, tuple[PendingTimer, Place]]] = {}
        """By stream and name."""
        self._earlier: dict[str, set[tuple[str, int]]] = {}
        """By stream, the names and due times in the lines of earlier runs."""
        self._events = 0
        """The number of events before the newest lines."""
        self._lines = 0
        """The number of timer lines in the current section."""

    def add(self, record: Record, events: int) -> None:
        """Take a timer line, which follows this many events. Raises `InvalidRequest`."""
        timer = _timer_in(record)
        if not self._lines or events != self._events:
            self._supersede()
        self._events, self._lines = events, self._lines + 1
        self._newest.setdefault(timer.stream, {})[timer.name] = timer, record.place

    def section_end(self, end: SectionEnd) -> None:
        """Take the end of a section. Raises `LinesMissing`."""
        lines, self._lines = self._lines, 0
        if end.timers != lines and not self._partial:
            raise LinesMissing(
                f"this section of the export had {pluralize(end.timers, 'timer')}, but the input has"
                f" {lines:,}. If you removed or added lines on purpose, pass --partial"
            )
        if not lines:
            self._supersede()

    def _supersede(self) -> None:
        if self._in_export:
            for stream, timers in self._newest.items():
                earlier = self._earlier.setdefault(stream, set())
                earlier.update((timer.name, timer.due_us) for timer, _ in timers.values())
            self._newest = {}

    def end(self, events: int) -> int:
        """The input has ended after this many events. Returns how many timers it leaves pending."""
        if events != self._events:
            self._supersede()
        return sum(map(len, self._newest.values()))

    async def store(self, client: Client) -> None:
        """Set the timers, and cancel those that an import of an earlier run has set."""

        async def store_stream(stream: str) -> None:
            timers = self._newest.get(stream, {})
            if outdated := {each for each in self._earlier.get(stream, ()) if each[0] not in timers}:
                await _cancel(client, stream, outdated)
            every = [timer for timer, _ in timers.values()]
            for some in [every] if len(every) > REQUESTS_MAX // 2 else [[timer] for timer in every]:
                try:
                    await self._set(client, stream, some)
                except StreamDeleted:
                    self.skipped += len(some)
                except Unavailable:
                    raise
                except Rejected as error:
                    raise at_line(timers[some[0].name][1], error) from None

        await for_each(sorted({*self._newest, *self._earlier}), store_stream)

    async def _set(self, client: Client, stream: str, timers: list[PendingTimer]) -> None:
        names = [timer.name for timer in timers]
        while timers:
            new = [Timer(timer.name, timer.due, timer.event, timer.labels) for timer in timers]
            try:
                result = await client.append(stream, [], timers=new, cancel_timers=names)
            except TimerFired as error:
                # A timer that is not due yet has only the name of the one that fired.
                fired, now_us = error.details["names"], time.time_ns() // 1000
                timers = [each for each in timers if each.name not in fired or each.due_us > now_us]
                names = [name for name in names if name not in fired]
                self.known += len(new) - len(timers)
                continue
            if result.duplicate:
                self.known += len(timers)
            else:
                self.set_count += len(timers)
            return


async def _cancel(client: Client, stream: str, timers: Collection[tuple[str, int]]) -> None:
    """Cancel the stream's pending timers that have these names and due times."""
    while names := [
        each.name for each in await client.timers(stream) if (each.name, each.due_us) in timers
    ]:
        with suppress(TimerFired):
            await client.append(stream, [], cancel_timers=names)
