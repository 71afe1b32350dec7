"""Finds the events of an input that the cluster has deleted, if neither versions nor known ids show that.

A stream loses its oldest events, and the cluster forgets their ids after the deduplication window. If the
stream has a later event of the input, the missing ones before it are deleted. Otherwise the first missing
events are *in doubt*: as many as the stream has forgotten, if they are old enough. An import never skips
those on its own. It stops if storing them could undo a user's deletion or erasure, and else it warns.
"""

from __future__ import annotations

import shlex
import struct
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from allsource.cli.transfer.deletions import copy_key
from allsource.cli.transfer.destination import Destination, StreamMismatch, at_line
from allsource.cli.transfer.lines import Stored
from allsource.cli.transfer.records import read_records
from allsource.client import AccessDenied
from allsource.config.schema import ScavengeSettings
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.printable import pluralize

_ROW = struct.Struct("<16sq??")
_ZONE_US = 14 * 3_600_000_000
"""A local time without a zone can be this far ahead."""


class Verdict(Enum):
    """What the input and its stream show about a missing event."""

    NEW = auto()
    DELETED = auto()
    PROBABLY_NEW = auto()
    UNDECIDED = auto()


class Assumptions(NamedTuple):
    """The user's decisions on the events in doubt. Each name is a stream, or a prefix and `*`."""

    deleted: Sequence[str] = ()
    new: Sequence[str] = ()
    new_events: bool = False
    """Whether events that only resemble stored ones are new (`checking`)."""

    def of(self, stream: str) -> Verdict:
        """The stream's own name takes precedence, and then the longest prefix."""
        deleted, new = _precision(self.deleted, stream), _precision(self.new, stream)
        return Verdict.UNDECIDED if deleted == new else Verdict.DELETED if deleted > new else Verdict.NEW


NO_ASSUMPTIONS = Assumptions()


def _precision(patterns: Sequence[str], stream: str) -> int:
    if stream in patterns:
        return len(stream) + 2
    return max(
        (len(each) for each in patterns if each[-1:] == "*" and stream.startswith(each[:-1])), default=0
    )


class _Row(NamedTuple):
    """An event of the input, as `_ROW` packs it."""

    id: bytes
    time_us: int
    """0 if it has no time."""
    is_derived: bool
    is_marked: bool
    """Whether an earlier import has read it."""


@dataclass(slots=True)
class _Stream:
    """A stream that had lost events before the import, and the input's events for it."""

    name: str
    lost: int
    until_us: int
    """No lost event is newer."""
    is_deleted: bool
    has_erasures: bool
    forgotten: int = 0
    """How many events it had lost when the deduplication window began."""
    rows: bytearray = field(default_factory=bytearray)
    """Those that `decide` has yet to see."""
    verdicts: dict[bytes, Verdict] = field(default_factory=dict)
    explained: int = 0
    """How many lost events the rows so far can account for."""

    def decide(self, stored: Collection[bytes]) -> None:
        """Give the new rows their verdicts. `stored` has the stream's ids and their copy keys."""
        rows = list(map(_Row._make, _ROW.iter_unpack(self.rows)))
        self.rows.clear()
        present = {
            at for at, row in enumerate(rows) if row.id in stored or copy_key(self.name, row.id) in stored
        }
        last = max(present, default=0)
        last_derived = max((at for at in present if rows[at].is_derived), default=0)
        until_us = max(self.until_us, rows[last].time_us)  # newer rows come first in some files
        earlier = {at for at in range(last) if at not in present and rows[at].time_us <= until_us}
        for at, row in enumerate(rows):
            if at in present:
                self.explained += self.lost if row.id in stored else 1
            elif row.is_derived and at < last_derived:  # a derived id covers the rows before it
                self.verdicts[row.id] = Verdict.DELETED
            elif at in earlier:
                fits = len(earlier) <= self.lost and row.time_us <= self.until_us
                self.verdicts[row.id] = Verdict.DELETED if fits else Verdict.UNDECIDED
            elif (verdict := self._without_proof(row)) is not Verdict.NEW or at < last:
                self.verdicts[row.id] = verdict

    def _without_proof(self, row: _Row) -> Verdict:
        is_removed = self.is_deleted or self.has_erasures
        until_us = self.until_us + _ZONE_US * (row.is_marked and is_removed)
        # An edit gives a row another derived id, so that the cluster does not know it during the window.
        if self.explained >= (self.lost if row.is_derived else self.forgotten) or row.time_us > until_us:
            return Verdict.NEW
        self.explained += 1
        must_decide = self.explained <= self.forgotten and (is_removed or row.is_marked)
        return Verdict.UNDECIDED if must_decide else Verdict.PROBABLY_NEW


class Forgotten:
    """Call `load`, and then `add` for each event, as far ahead of its `verdict` as possible."""

    def __init__(self, assumptions: Assumptions, warn: Callable[[str], None], *, undelete: bool) -> None:
        self.streams: dict[str, _Stream] = {}
        self._assumptions, self._warn, self._undelete = assumptions, warn, undelete
        self._has_warned = False

    async def load(self, destination: Destination, partitions: Collection[int]) -> None:
        """Find the streams of these partitions that have lost events, and can still take some."""
        client, default_ms = destination.client, ScavengeSettings().deduplication_window_ms
        window_ms = (await client.cluster()).get("deduplication_window_ms", default_ms)  # 0.4 lacks it
        start_us = time.time_ns() // 1000 - 1000 * window_ms

        async def read(partition: int) -> None:
            where = client, partition, destination.partitions
            records = (await destination.retrying(read_records, *where)).records
            erased = {each.stream for each in records if each.state.erased or each.erased_deleted}
            for name, record in {each.stream: each for each in records}.items():
                if (lost := record.state.first_version - 1) and not record.state.forever:
                    flags = bool(record.state.deleted_at), name in erased
                    self.streams[name] = _Stream(name, lost, record.timestamp_us, *flags)
            if records and records[-1].timestamp_us > start_us:
                records = (await destination.retrying(read_records, *where, until_us=start_us)).records
            for record in records:
                if stream := self.streams.get(record.stream):
                    stream.forgotten = record.state.first_version - 1

        with suppress(AccessDenied):  # `DeletedEvents` reports that
            await for_each(partitions, read)

    def add(self, item: Stored, time_us: int, *, is_derived: bool = False, is_marked: bool = False) -> None:
        """Take the next event of one of the `streams`, with its original time or 0."""
        self.streams[item.stream].rows += _ROW.pack(item.event.id, time_us, is_derived, is_marked)

    def verdict(self, item: Stored, stored: Collection[bytes], first_us: int) -> Verdict | None:
        """The verdict on a missing event, if it has one. `stored` is as in `_Stream.decide`, and `first_us`
        is the time of the stream's first remaining event."""
        if (stream := self.streams.get(item.stream)) is None:
            return None
        if stream.rows:
            stream.until_us = min(stream.until_us, first_us)
            stream.decide(stored)
        return stream.verdicts.get(item.event.id)

    def counts_as_deleted(self, item: Stored, verdict: Verdict | None) -> bool:
        """For an event whose id the cluster does not know. Raises `StreamMismatch` if the user must
        decide."""
        if verdict not in (Verdict.UNDECIDED, Verdict.PROBABLY_NEW):
            return False
        if (assumed := self._assumptions.of(item.stream)) is not Verdict.UNDECIDED:
            return assumed is Verdict.DELETED
        stream = self.streams[item.stream]
        if verdict is Verdict.PROBABLY_NEW:
            if not (self._has_warned or self._assumptions.new_events):
                self._warn(
                    f"{item.place}: {_doubt(stream)}. Such events count as new, also in other streams."
                    " --assume-new or --assume-deleted decides that without a warning"
                )
            self._has_warned = True
            return False
        if self._undelete and not stream.has_erasures:  # its data is stored either way
            return True
        name = shlex.quote(item.stream)
        advice = (
            f"Pass --assume-deleted {name} if they were imported before, or"
            f" --assume-new {name} if not. A name that ends in * is a prefix"
        )
        raise at_line(item.place, StreamMismatch(f"{_doubt(stream)}. {advice}"))


def _doubt(stream: _Stream) -> str:
    count = sum(each in (Verdict.UNDECIDED, Verdict.PROBABLY_NEW) for each in stream.verdicts.values())
    return (
        f"stream {stream.name!r} has deleted events, and no id shows whether they include"
        f" {pluralize(count, 'event')} of the input from here on"
    )
