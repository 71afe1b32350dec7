"""Finds the rows of an input that the cluster has deleted, and whose ids it no longer knows.

A derived id proves that the rows before it were imported, so those that a stream lacks are deleted. Without
such an id, a row that is older than its stream's deletion can be deleted or new. The user must
decide if the input was imported before, or if the deletion is older than the deduplication window.
Otherwise the import warns. `ForgottenEvents` does the same for an export whose versions prove nothing.
"""

from __future__ import annotations

import struct
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from allsource.cli.records import Place
from allsource.cli.transfer.deleted_copies import COPY_KEY_BYTES
from allsource.cli.transfer.deletions import copy_key
from allsource.cli.transfer.destination import Destination, StreamMismatch, at_line
from allsource.cli.transfer.input_mark import InputMark
from allsource.cli.transfer.lines import Stored
from allsource.cli.transfer.records import DeletionRecord, read_records
from allsource.client import AccessDenied, InvalidRequest
from allsource.config.schema import ScavengeSettings
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.partition import partition_of
from allsource.storage.model.printable import pluralize

_ROW = struct.Struct("<16s?4q")
_DOUBT = "this may be an event that stream {stream!r} has deleted, but no id shows that ({count})"
_DECIDE = (
    "Pass --skip-deleted to go on without such events, --undelete to bring them back, or --new-events if"
    " they were never imported"
)
_AS_DELETED = (
    "Such events count as deleted. If one is new, import it from a file of its own, with --new-events"
    " and without --skip-deleted or --undelete"
)
_AS_NEW = "Such events count as new. If they were imported before, repeat the deletion"


class _Row(NamedTuple):
    """An event of the input, as `_ROW` packs it."""

    id: bytes
    is_derived: bool
    time_us: int
    """0 if it has no time."""
    number: int
    line: int
    item: int


class _Doubt(NamedTuple):
    """The first of a stream's rows that may be deleted, and their number."""

    place: Place
    stream: str
    rows: int


class ForgottenRows:
    """Call `load`, then `add` for each row, and then `check`. `accepts_deleted`: an option says what to do
    with deleted events. `new_events`: otherwise, rows in doubt are new."""

    def __init__(self, mark: InputMark, *, accepts_deleted: bool, new_events: bool) -> None:
        self.deleted: set[tuple[str, bytes]] = set()
        """After `check`, the streams and ids of the rows that count as deleted."""
        self._mark, self._accepts_deleted, self._new_events = mark, accepts_deleted, new_events
        self._records: dict[str, DeletionRecord] = {}
        self._rows: dict[str, bytearray] = {}
        self._count = self._window_start_us = 0
        self._likely: list[_Doubt] = []
        self._possible: list[_Doubt] = []

    async def load(self, destination: Destination, streams: Collection[str]) -> bool:
        """Returns whether one of these streams has lost events, and can still take some."""
        client, partitions = destination.client, destination.partitions

        async def read(partition: int) -> None:
            with suppress(AccessDenied):  # `DeletedEvents` reports that
                found = await destination.retrying(read_records, client, partition, partitions)
                for stream, record in {each.stream: each for each in found.records}.items():
                    if stream in streams and record.state.first_version > 1 and not record.state.forever:
                        self._records[stream] = record

        await for_each({partition_of(stream, partitions) for stream in streams}, read)
        return bool(self._records)

    def add(self, item: Stored, time_us: int, *, is_derived: bool) -> None:
        self._count += 1
        if item.stream in self._records:
            packed = _ROW.pack(item.event.id, is_derived, time_us, self._count, *item.place)
            self._rows.setdefault(item.stream, bytearray()).extend(packed)

    async def check(self, destination: Destination) -> None:
        """Raises `InvalidRequest` if the user must decide."""
        imported = await self._mark.imported_rows(destination)
        self._window_start_us = _window_start_us(await destination.client.cluster())
        await for_each(self._rows, partial(self._check_stream, destination, imported))
        if self._likely and not self._accepts_deleted:
            raise at_line(min(self._likely).place, InvalidRequest(f"{_described(self._likely)}. {_DECIDE}"))

    def warn(self) -> None:
        """Say what the import does with the rows in doubt."""
        for doubts, outcome in ((self._likely, _AS_DELETED), (self._possible, _AS_NEW)):
            if doubts:
                self._mark.warn(f"{min(doubts).place}: {_described(doubts)}. {outcome}")

    async def _check_stream(self, destination: Destination, imported: int, stream: str) -> None:
        record, rows = self._records[stream], list(map(_Row._make, _ROW.iter_unpack(self._rows[stream])))
        stored, copies, until_us = await _compare(destination, record, rows)
        proven = max((row.number for row in stored if row.is_derived), default=0)
        deleted = {row for row in rows if row.is_derived and row.number < proven} - stored
        self.deleted.update((stream, row.id) for row in deleted)
        unexplained = record.state.first_version - 1 - len(deleted) - copies
        missing = [row for row in rows if row not in stored and row not in deleted]
        doubtful = [row for row in missing if row.time_us <= until_us and (row.time_us or not proven)]
        if unexplained <= 0 or not doubtful:
            return
        if await destination.append_with(stream, doubtful[0].id) is not None:
            return  # the cluster forgets the later ids no sooner
        is_old = record.timestamp_us < self._window_start_us
        likely, possible = list[_Row](), list[_Row]()
        for row in doubtful:
            if row.time_us:  # late rows can precede the deleted ones, and exceed their number
                fits = len(likely) < unexplained or bool(record.state.deleted_at)
                is_likely = fits and (is_old or bool(imported and not stored))
            else:
                is_likely = len(likely) < unexplained and row.number <= imported and not stored
            (likely if is_likely else possible).append(row)
        if self._new_events:  # it may be meant for other rows, so the likely ones still get a warning
            likely, possible = (likely, []) if self._accepts_deleted else ([], likely)
        self.deleted.update((stream, row.id) for row in likely)
        for doubts, some in ((self._likely, likely), (self._possible, possible)):
            if some:
                doubts.append(_Doubt(Place(some[0].line, some[0].item), stream, len(some)))


class ForgottenEvents:
    """The events in doubt of an export that is filtered, or stored `--behind`. It is read only once, so
    each is decided when it is to be stored. `view` is the cluster's status."""

    def __init__(
        self,
        view: Mapping[str, Any],
        warn: Callable[[str], None],
        *,
        accepts_deleted: bool,
        new_events: bool,
    ) -> None:
        self.records: dict[str, DeletionRecord] = {}
        """The last deletion before this import, for each stream that can have events in doubt."""
        self._window_start_us = _window_start_us(view)
        self._warn, self._accepts_deleted, self._new_events = warn, accepts_deleted, new_events
        self._doubtful: defaultdict[str, set[bytes]] = defaultdict(set)
        self._unchecked: defaultdict[str, bytearray] = defaultdict(bytearray)
        """By stream, the ids of the input that were not compared with the stored ones yet."""
        self._imported: set[str] = set()
        """The streams that have a later event of the input."""
        self._warned: set[str] = set()

    def add(self, item: Stored, time_us: int) -> None:
        """Take the next event of a stream in `records`, with its original time."""
        record, ids = self.records[item.stream], self._doubtful[item.stream]
        if time_us <= record.timestamp_us and len(ids) < record.state.first_version - 1:
            ids.add(item.event.id)
        if ids:
            self._unchecked[item.stream] += item.event.id

    def found(self, stream: str) -> None:
        """The cluster knows one of the stream's events, so it would know the later ones too."""
        self.records.pop(stream, None)

    def is_deleted(self, item: Stored, stored: Collection[bytes]) -> bool:
        """Whether an event with an unknown id counts as deleted. `stored` are the ids that its stream has.
        Raises `StreamMismatch` if the user must decide."""
        record = self.records.get(item.stream)
        if record is None or item.event.id not in self._doubtful[item.stream]:
            return False
        if any(
            each in stored for (each,) in struct.iter_unpack("16s", self._unchecked.pop(item.stream, b""))
        ):
            self._imported.add(item.stream)
        if item.stream in self._imported and not self._new_events:
            return True
        doubt = _DOUBT.format(stream=item.stream, count="others may follow")
        is_likely = record.timestamp_us < self._window_start_us and not self._new_events
        if is_likely and not self._accepts_deleted:
            raise at_line(item.place, StreamMismatch(f"{doubt}. {_DECIDE}"))
        if (outcome := _AS_DELETED if is_likely else _AS_NEW) not in self._warned:
            self._warned.add(outcome)
            self._warn(f"{item.place}: {doubt}. {outcome}")
        return is_likely


def _window_start_us(view: Mapping[str, Any]) -> int:
    """Nodes of release 0.4 do not report their window."""
    window_ms: int = view.get("deduplication_window_ms", ScavengeSettings().deduplication_window_ms)
    return time.time_ns() // 1000 - 1000 * window_ms


async def _compare(
    destination: Destination, record: DeletionRecord, rows: list[_Row]
) -> tuple[set[_Row], int, int]:
    """The rows that the stream has, how many are undeleted copies, and a time that no deleted event
    exceeds."""
    stream, until_us = record.stream, record.timestamp_us
    by_id = {key: row for row in rows for key in (row.id, copy_key(stream, row.id))}
    stored, copies = set[_Row](), 0
    with suppress(AccessDenied):
        async for event in destination.events(stream, record.state.first_version, NUMBER_MAX):
            until_us = min(until_us, event.timestamp_us)
            if row := by_id.get(event.id) or by_id.get(event.id[:COPY_KEY_BYTES]):
                stored.add(row)
                copies += row.id != event.id
    return stored, copies, until_us


def _described(doubts: list[_Doubt]) -> str:
    count = pluralize(sum(doubt.rows for doubt in doubts), "such event")
    return _DOUBT.format(stream=min(doubts).stream, count=count)
