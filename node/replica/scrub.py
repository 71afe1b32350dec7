"""Reads all that this node has stored, slowly and for ever, so that damage is found while others are whole.

A disk says nothing of a block that it has lost until somebody reads it, and most events are read once. A
copy that is damaged and unread counts towards every majority, until the day when it is the last one. So the
scrub reads each record of each partition kept here, verifies it, and reports damage as a reader would
(`Driver.quarantine`): the copy is then fetched anew from the peers. After a partition's log, it reads the
partition's indexes. A corrupt index is rebuilt from the local log, so it costs no replica.

It reads in short turns on the event loop, each followed by a pause that keeps it within its budget. One
pass begins a day after the one before began, or as soon as that has ended. Where it stands is written down
after each partition, so that a node that is restarted often gets round too.

Where storage has met a damaged block (`damage.Suspect`), what lies around it is copied first, which also
finds all of the damage there. That goes on with a scrub that is switched off, because until then storage
cannot tidy up.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Protocol

from structlog.typing import FilteringBoundLogger

from allsource.node.replica.quarantine import Suspect
from allsource.storage.interface import Checked
from allsource.storage.model.errors import AllsourceError, Corrupt

TURN_BYTES = 128 << 10
"""Read in one turn: half a millisecond from the page cache."""
INDEX_TURN_BYTES = TURN_BYTES // 8
"""Index rows are small, and each one costs a few calls."""
MEND_BYTES_PER_S = 8 << 20
"""How fast damaged blocks are replaced: an eighth of what a loop can copy."""
PASS_EVERY_S = 24 * 3600
AGAIN_S = 1.0
"""Pause after something that may be otherwise soon."""
_STANDS = "scrub"


class Timer(Protocol):
    """What `call_later` of an event loop returns."""

    def cancel(self) -> None: ...


class Store(Protocol):
    """The part of `Storage` that this needs."""

    def check(self, partition: int, first: int, bytes_max: int) -> Checked: ...

    def get_meta(self, key: str) -> bytes | None: ...

    def put_meta(self, values: Mapping[str, bytes]) -> None: ...


class Scrub:
    """See the module's page."""

    def __init__(
        self,
        storage: Store,
        partitions: int,
        hosts: Callable[[int], bool],
        quarantine: Callable[[int, Corrupt], None],
        bytes_per_s: int,
        *,
        call_later: Callable[[float, Callable[[], None]], Timer],
        now_s: Callable[[], float],
        log: FilteringBoundLogger,
    ) -> None:
        """`partitions`: how many are looked at, from 0 on. `hosts`: whether this node takes part in one.
        `now_s`: seconds since 1970."""
        self._storage = storage
        self._partitions = partitions
        self._hosts = hosts
        self._quarantine = quarantine
        self._bytes_per_s = bytes_per_s
        self._call_later = call_later
        self._now_s = now_s
        self._log = log
        self._timer: Timer | None = None
        self._partition, self._began_s, self.passed_s = _read(storage.get_meta(_STANDS))
        self._next = 1
        """The entry that is read next."""
        self._in_indexes = b""
        """Where to resume while the partition's indexes are being read."""
        self.bytes = 0
        """What was read since the start."""
        self.unrepairable = ""
        """Corruption that belongs to no partition, so that no peer can supply a copy; empty if none."""

    def start(self) -> None:
        """Begin, or go on."""
        self._timer = self._call_later(AGAIN_S, self._turn)

    def stop(self) -> None:
        """Read no more."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def figures(self) -> dict[str, int]:
        """For /metrics."""
        return {"scrub_bytes": self.bytes, "scrub_last_pass_timestamp_seconds": self.passed_s}

    def _turn(self) -> None:
        try:
            pause_s = self._mend() or self._read_on()
        except AllsourceError as error:  # storage that has failed says so to the driver, too
            self._log.warning("the scrub goes on in a minute", reason=error.message)
            pause_s = 60 * AGAIN_S
        self._timer = self._call_later(pause_s, self._turn)

    def _mend(self) -> float:
        """Replace some of what is damaged; how long to pause then, 0 if nothing is."""
        storage = self._storage
        if not isinstance(storage, Suspect) or not storage.is_suspect:
            return 0
        if self.unrepairable and self._next > 1:  # look for other repairs only between two partitions
            return 0
        try:
            if storage.mend(TURN_BYTES):
                return TURN_BYTES / MEND_BYTES_PER_S
        except Corrupt as fault:
            if "partition" not in fault.details:
                if not self.unrepairable:
                    self._log.error(
                        "this node's metadata is corrupt; replace the node", reason=fault.message
                    )
                self.unrepairable = fault.message
                return 0
            self._met(fault.details["partition"], fault)  # when that copy is gone, it goes on
            return AGAIN_S
        self._log.info("all damaged blocks were replaced")
        return AGAIN_S

    def _read_on(self) -> float:
        """Read and verify some more; how long to pause then."""
        if not self._bytes_per_s:
            return 60 * AGAIN_S
        if self._partition == 0 and self._next == 1 and not self._in_indexes:
            wait_s = self._began_s + PASS_EVERY_S - self._now_s()
            if 0 < wait_s <= PASS_EVERY_S:  # longer: it began while the clock was ahead
                return min(wait_s, 60 * AGAIN_S)
            self._began_s = int(self._now_s())
        if not self._in_indexes and self._hosts(self._partition):
            try:
                found = self._storage.check(self._partition, self._next, TURN_BYTES)
            except Corrupt as fault:
                self._met(self._partition, fault)
                return AGAIN_S
            if found.entries:
                self._next += found.entries
                self.bytes += found.size
                return found.size / self._bytes_per_s
        size = self._read_indexes()
        self.bytes += size
        if not self._in_indexes:
            self._go_on()
        return size / self._bytes_per_s

    def _read_indexes(self) -> int:
        """Read more of the partition's indexes; how many bytes."""
        start, self._in_indexes = self._in_indexes, b""
        if not isinstance(self._storage, Suspect):
            return 0
        try:
            size, self._in_indexes = self._storage.check_indexes(self._partition, start, INDEX_TURN_BYTES)
        except Corrupt as fault:
            self._log.error(
                "an index is damaged; rebuilding it from the log. Check whether the disk is failing",
                partition=self._partition,
                reason=fault.message,
            )
            return 0
        return size

    def _go_on(self) -> None:
        """With the next partition."""
        self._next = 1
        self._partition += 1
        if self._partition == self._partitions:
            self._partition, self.passed_s = 0, int(self._now_s())
        stands = f"{self._partition} {self._began_s} {self.passed_s}"
        self._storage.put_meta({_STANDS: stands.encode()})

    def _met(self, partition: int, fault: Corrupt) -> None:
        if self._hosts(partition):
            self._quarantine(partition, fault)


def _read(stored: bytes | None) -> tuple[int, int, int]:
    """The partition that is due, when this pass began, and when the last one ended."""
    partition, began_s, passed_s = map(int, (stored or b"0 0 0").split())
    return partition, began_s, passed_s
