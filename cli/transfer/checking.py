"""Checks an input before `import` writes any of it.

An import that stops midway may be impossible to complete: a stored event dates its partition, and a
correction can change the derived ids of stored events. A pipe can be read only once, and is checked while
it is stored, unless it is sorted.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from contextlib import suppress

from allsource.cli.event_fields import fields_of
from allsource.cli.records import Record
from allsource.cli.transfer.destination import CALL_S, Destination, at_line
from allsource.cli.transfer.events import EventReader
from allsource.cli.transfer.lines import Stored, section_end_in
from allsource.client import AccessDenied, InvalidRequest
from allsource.storage.model.errors import Rejected
from allsource.storage.model.events import event_too_large
from allsource.storage.model.partition import is_reserved, partition_of
from allsource.storage.model.times import rfc3339, time_of_append

CLOCK_TOLERANCE_US = 300_000_000
"""How far this machine's clock may be behind the cluster's."""
OUT_OF_ORDER = "time_out_of_order"
"""The reason of an error for a time that a partition cannot take."""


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


def advice(*, is_sorted: bool, can_sort: bool) -> str:
    """What to do about a time that cannot be kept, without storing an event twice."""
    if is_sorted:
        return (
            "To store the events with new times, put those that are not imported yet into a file of their"
            " own, and pass --new-times in place of --sort"
        )
    if can_sort:
        return "Add --sort to keep the times, or --new-times to store the events with the current time"
    return (
        "Add --new-times, and keep the other options, to store the remaining events with the current time."
        " But if you imported this input with other options before, repeat those: ids depend on them"
    )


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

    def __init__(self, reader: EventReader, newest: list[int], event_bytes_max: int) -> None:
        self.is_done = False
        """Whether the rest needs no check. An export with new times is checked while it is put in order."""
        self._reader = reader
        self._newest = newest
        self._bytes_max = event_bytes_max
        self._latest_us = time.time_ns() // 1000 + CLOCK_TOLERANCE_US
        self._in_export = False
        self._records = 0
        self._has_several_parts = False
        self._last: dict[int, Stored] = {}
        self._overtaken: dict[int, Stored] = {}
        """By partition, the last event that is older than the cluster's newest."""
        self._decrease: Rejected | None = None

    @property
    def can_sort(self) -> bool:
        """Whether the cluster would take the sorted input."""
        return not (self._overtaken or self._has_several_parts)

    def add(self, records: Iterable[Record]) -> int:
        """Returns how many records there were."""
        reader, before = self._reader, self._records
        for record in records:
            fields = fields_of(record)
            if "allsource_export" in fields and not self._newest:
                self.is_done = True
                break
            try:
                if "allsource_export" in fields:
                    self._in_export, self._has_several_parts, self._last = True, self._records > 0, {}
                elif reader.is_deletion(fields, in_export=self._in_export):
                    reader.read_deletion(record, fields)
                elif not (
                    ("cursor" in fields and section_end_in(record.text))
                    or reader.is_timer(fields, in_export=self._in_export)
                ):
                    self._add_event(reader.read(record, fields, in_export=self._in_export))
            except InvalidRequest as error:
                raise InvalidRequest(f"{record.place}: {error.message}") from None
            self._records += 1
        return self._records - before

    def _add_event(self, item: Stored | None) -> None:
        if item is None:
            return
        if (size := len(item.event.data) + len(item.event.metadata)) > self._bytes_max:
            raise event_too_large(self._bytes_max, size)
        if not self._newest or is_reserved(item.stream):  # that name may change, and so its partition
            return
        if item.timestamp_us > self._latest_us:
            raise InvalidRequest(
                f"its time {rfc3339(item.timestamp_us)} is in the future. Correct it, or the clock of this"
                " machine"
            )
        partition = partition_of(item.stream, len(self._newest))
        before = self._last.get(partition, item)
        if item.timestamp_us < before.timestamp_us and self._decrease is None:
            self._decrease = time_decreases(partition, before, item)
        if item.timestamp_us < self._newest[partition]:
            self._overtaken[partition] = item
        self._last[partition] = item

    async def end(self, destination: Destination) -> None:
        """An overtaken event is a fault unless an earlier run has stored it. That is ruled out here only if
        its stream has never existed; otherwise the cluster decides."""
        if self._decrease is not None:
            raise self._decrease
        for partition, item in self._overtaken.items():
            with suppress(AccessDenied):
                head = await destination.head(item.stream)
                if head is not None and not head.version:
                    try:
                        time_of_append(
                            partition, item.timestamp_us, self._newest[partition], self._latest_us
                        )
                    except InvalidRequest as error:
                        raise at_line(item.place, error) from None
