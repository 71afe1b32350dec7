"""Checks an input before `import` writes any of it.

An import that stops midway may be impossible to complete: a stored event dates its partition, and a
correction can change the derived ids of stored events. A pipe can be read only once, and is checked while
it is stored, unless it is sorted.
"""

from __future__ import annotations

import asyncio
import struct
import time
from collections.abc import Iterable
from contextlib import aclosing, suppress
from functools import partial
from typing import NamedTuple

from allsource.cli.event_fields import Fields, fields_of
from allsource.cli.records import Place, Record
from allsource.cli.transfer.completeness import Completeness
from allsource.cli.transfer.destination import CALL_S, Destination, Head, at_line
from allsource.cli.transfer.events import EventReader
from allsource.cli.transfer.lines import Stored, header_in, section_end_in
from allsource.cli.transfer.timers import check_timer_line
from allsource.client import AccessDenied, Event, InvalidRequest, NewEvent
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.errors import Rejected
from allsource.storage.model.events import event_too_large
from allsource.storage.model.partition import is_reserved, partition_of
from allsource.storage.model.times import rfc3339, time_of_append

CLOCK_TOLERANCE_US = 300_000_000
"""How far this machine's clock may be behind the cluster's."""
OUT_OF_ORDER = "time_out_of_order"
"""The reason of an error for a time that a partition cannot take."""
_OTHER_OPTIONS = (
    "But if you imported this input with other options before, repeat those: ids depend on them"
)
_LATE_EVENT = (
    "stream {stream!r} lacks this event, but has later ones from an import, and --sort could store those"
    " twice. If none of this input is imported yet, pass --new-times in place of --sort. Otherwise move"
    " this event into a file of its own, repeat the import, and then import that file with --new-times and"
    f" without --sort. {_OTHER_OPTIONS}"
)
_CHANGED_IDS = (
    "stream {stream!r} has this event under another id, so --sort would store it twice. Since the earlier"
    " import, the input has gained, lost or changed an earlier event of the stream. Put those events back"
    " as they were, repeat the import, and then import the added ones from a file of their own, with"
    f" --new-times and without --sort. {_OTHER_OPTIONS}"
)
_DOUBTFUL = struct.Struct("<16s4q")


class _Doubtful(NamedTuple):
    """An event of the input, as `_DOUBTFUL` packs it."""

    id: bytes
    content: int
    time_us: int
    line: int
    item: int

    @property
    def place(self) -> Place:
        return Place(self.line, self.item)


class _Others(NamedTuple):
    """The times of a stream's newest events with derived ids that the input lacks."""

    by_content: dict[int, int]
    erased_us: int

    def may_hold(self, event: _Doubtful) -> bool:
        """Whether one of them can be this event. It has kept its time, or got a later one."""
        return self.by_content.get(event.content, -1) >= event.time_us or self.erased_us >= event.time_us


def _content_of(event: Event | NewEvent) -> int:
    return hash((event.type, event.data, event.metadata))


class TimeDecreases(InvalidRequest):
    """The input is not sorted by time."""


def time_decreases(partition: int, before: Stored, item: Stored) -> Rejected:
    """The error for an event that is older than the one before it."""
    error = TimeDecreases(
        f"its time {rfc3339(item.timestamp_us)} is before that of {before.place}, which is also in"
        f" partition {partition}. Times never decrease in a partition",
        reason=OUT_OF_ORDER,
    )
    return at_line(item.place, error)


def advice(*, can_sort: bool) -> str:
    """What to do about a time that cannot be kept, without storing an event twice."""
    if can_sort:
        return "Add --sort to keep the times, or --new-times to store the events with the current time"
    return (
        "Add --new-times, and keep the other options, to store the remaining events with the current time."
        f" {_OTHER_OPTIONS}"
    )


def _is_derived(event_id: bytes) -> bool:
    """Whether the id may depend on the earlier events of its stream in the input."""
    return event_id[6] >> 4 == 8


async def newest_times(destination: Destination) -> list[int]:
    """The time of each partition's newest event; 0 if it has none that the user may read."""

    async def newest(partition: int) -> int:
        with suppress(AccessDenied):
            page = await destination.retrying(
                destination.client.read_partition, partition, backward=True, limit=1, timeout_s=CALL_S
            )
            return page.events[0].timestamp_us if page.events else 0
        return 0

    return await asyncio.gather(*map(newest, range(destination.partitions)))


class InputCheck:
    """Takes all records with `add`, and then gives its verdict in `end`. Both raise `InvalidRequest`.
    `newest` are the cluster's `newest_times`, or empty if the events get new times."""

    def __init__(
        self,
        reader: EventReader,
        newest: list[int],
        event_bytes_max: int,
        *,
        is_partial: bool,
        is_sorted: bool,
    ) -> None:
        self.is_done = False
        """Whether the rest needs no check. An export with new times is checked while it is put in order."""
        self._reader = reader
        self._newest = newest
        self._bytes_max = event_bytes_max
        self._latest_us = time.time_ns() // 1000 + CLOCK_TOLERANCE_US
        self._is_partial = is_partial
        self._is_sorted = is_sorted
        self._completeness = Completeness()
        self._in_export = False
        self._last_line = 0
        self._records = 0
        self._has_several_parts = False
        self._last: dict[int, Stored] = {}
        self._is_overtaken = False
        """Whether an event is older than the newest of its partition."""
        self._doubtful: dict[str, bytearray] = {}
        """By stream, the events that may be a fault unless an earlier run has stored them: their partition
        has reached their time, or sorting may have changed their ids."""
        self._decrease: Rejected | None = None

    @property
    def can_sort(self) -> bool:
        """Whether the cluster would take the sorted input."""
        return not (self._is_overtaken or self._has_several_parts)

    def add(self, records: Iterable[Record]) -> int:
        """Returns how many records there were."""
        before = self._records
        for record in records:
            fields = fields_of(record)
            if "allsource_export" in fields and not self._newest:
                self.is_done = True
                break
            try:
                self._add_record(record, fields)
            except InvalidRequest as error:
                raise InvalidRequest(f"{record.place}: {error.message}") from None
            self._records += 1
            self._last_line = record.place.line
        return self._records - before

    def _add_record(self, record: Record, fields: Fields) -> None:
        reader, completeness = self._reader, self._completeness
        if "allsource_export" in fields:
            header_in(record.text)
            self._in_export, self._has_several_parts, self._last = True, self._records > 0, {}
            if not self._is_partial:
                completeness.header()
        elif "cursor" in fields and (end := section_end_in(record.text)):
            if not self._is_partial:
                completeness.section_end(end)
        elif reader.is_timer(fields, in_export=self._in_export):
            check_timer_line(record)
            completeness.timer()
        elif reader.is_deletion(fields, in_export=self._in_export):
            reader.read_deletion(record, fields)
            completeness.deletion()
        else:
            self._add_event(reader.read(record, fields, in_export=self._in_export))
            completeness.event()

    def _add_event(self, item: Stored | None) -> None:
        if item is None:
            return
        if (size := len(item.event.data) + len(item.event.metadata)) > self._bytes_max:
            raise event_too_large(self._bytes_max, size)
        if is_reserved(item.stream):  # that name may change, and so its partition
            return
        if self._newest:
            self._add_time(item)
        elif self._is_sorted and _is_derived(item.event.id):
            self._doubt(item)

    def _doubt(self, item: Stored) -> None:
        packed = _DOUBTFUL.pack(item.event.id, _content_of(item.event), item.timestamp_us, *item.place)
        self._doubtful.setdefault(item.stream, bytearray()).extend(packed)

    def _add_time(self, item: Stored) -> None:
        if item.timestamp_us > self._latest_us:
            raise InvalidRequest(
                f"its time {rfc3339(item.timestamp_us)} is in the future. Correct it, or the clock of this"
                " machine"
            )
        partition = partition_of(item.stream, len(self._newest))
        before = self._last.get(partition, item)
        if item.timestamp_us < before.timestamp_us and self._decrease is None:
            self._decrease = time_decreases(partition, before, item)
        if item.timestamp_us <= self._newest[partition]:
            self._is_overtaken |= item.timestamp_us < self._newest[partition]
            self._doubt(item)
        self._last[partition] = item

    async def end(self, destination: Destination) -> None:
        """The input has ended."""
        try:
            self._completeness.end()
        except InvalidRequest as error:
            raise InvalidRequest(f"line {self._last_line}: {error.message}") from None
        if self._decrease is not None:
            raise self._decrease
        await for_each(self._doubtful, partial(self._check_stream, destination))

    async def _check_stream(self, destination: Destination, stream: str) -> None:
        """Check the first doubtful event that the stream lacks. If the stream may have lost that event, or
        the user cannot read it, the cluster decides later."""
        doubtful = list(map(_Doubtful._make, _DOUBTFUL.iter_unpack(self._doubtful[stream])))
        try:
            if (head := await destination.head(stream)) is None:
                return
            found, others = await _search(destination, stream, head, doubtful)
        except AccessDenied:
            return
        has_lost = head.first_version > 1
        start = max(found, default=0) if has_lost else 0
        missing = [doubtful[index] for index in range(start, len(doubtful)) if index not in found]
        if not missing:
            return
        if self._is_sorted and not self._in_export:
            _check_ids_are_unchanged(stream, missing, others, may_be_lost=has_lost and not found)
        if self._newest and (found or not has_lost):
            partition = partition_of(stream, len(self._newest))
            try:
                time_of_append(partition, missing[0].time_us, self._newest[partition], self._latest_us)
            except InvalidRequest as error:
                raise at_line(missing[0].place, error) from None


def _check_ids_are_unchanged(
    stream: str, missing: list[_Doubtful], others: _Others, *, may_be_lost: bool
) -> None:
    """Raise `InvalidRequest` if the stream may have one of the `missing` events under another derived id.
    With `may_be_lost`, the first of them may be deleted ones and not late ones, so none is called late."""
    again = next((each for each in missing if _is_derived(each.id) and others.may_hold(each)), None)
    if again is None:
        return
    if may_be_lost or again is missing[0]:
        raise at_line(again.place, InvalidRequest(_CHANGED_IDS.format(stream=stream)))
    raise at_line(missing[0].place, InvalidRequest(_LATE_EVENT.format(stream=stream)))


async def _search(
    destination: Destination, stream: str, head: Head, doubtful: list[_Doubtful]
) -> tuple[set[int], _Others]:
    """The indexes of the events whose ids the stream has. If one is missing, also the stream's other events
    that could be among them."""
    wanted = {each.id: index for index, each in enumerate(doubtful)}
    found: set[int] = set()
    by_content, erased_us = {each.content: -1 for each in doubtful}, -1
    async with aclosing(destination.events(stream, head.first_version, head.version)) as events:
        async for event in events:
            if event.id in wanted:
                found.add(wanted[event.id])
            elif _is_derived(event.id) and event.erased:
                erased_us = event.timestamp_us
            elif _is_derived(event.id) and (content := _content_of(event)) in by_content:
                by_content[content] = event.timestamp_us
            if len(found) == len(doubtful):
                break
    return found, _Others(by_content, erased_us)
