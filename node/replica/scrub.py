"""A slow, continuous scan of everything stored, which finds corruption while other replicas are intact.

A disk reports a lost block only when it is read, and most events are read once. Until then a corrupt
replica counts towards every quorum, and may end up as the last one. So the scrub verifies every record of
every hosted partition, and reports corruption as a reader would (`Driver.quarantine`). The replica is then
fetched again from the peers. After a partition's log, the scrub reads its indexes. A corrupt index is
rebuilt from the local log, so it costs no replica.

The scrub runs in short steps on the event loop, with pauses that keep it within its rate limit. A pass
starts a day after the previous one started, or when that one ends if that is later. Progress is stored
after each partition, so that a node that restarts often still completes its passes.

If storage has found a corrupt block (`Suspect`), the data around it is copied first, which also
finds all corruption there. This repair runs even when the scrub is disabled, because storage cannot compact
until it is done. Its pauses shrink with the load on the event loop.
"""

import time
from asyncio import TimerHandle
from collections.abc import Callable, Iterator
from contextlib import suppress
from math import ceil

from structlog.typing import FilteringBoundLogger

from allsource.cluster.membership.status import ClusterWarning
from allsource.storage.interface import Storage, Suspect
from allsource.storage.model.errors import AllsourceError, Corrupt, DiskFull
from allsource.storage.model.printable import pluralize
from allsource.storage.pacing import BACKGROUND_GRACE_S, background_scan, pacer_of

STEP_BYTES = 128 << 10
"""Bytes read in one step, which takes half a millisecond from the page cache."""
INDEX_STEP_BYTES = STEP_BYTES // 8
"""Index rows are small, and each one costs a few calls."""
REPAIR_BYTES_PER_S = 8 << 20
"""The rate of repair on a busy node: an eighth of what the loop could copy."""
IDLE_PAUSE_S = 0.001
"""The pause between two steps of repair on an idle node."""
PASS_EVERY_S = 24 * 3600
AGAIN_S = 1.0
"""The pause before retrying something that may soon succeed."""
_REST_FACTOR = 4
"""After a step that a slow disk has cut short, the scrub rests this many times as long."""
_PROGRESS_KEY = "scrub"


class Scrub:
    """The background task that verifies one node's store, and repairs corrupt blocks."""

    def __init__(
        self,
        storage: Storage,
        partitions: int,
        hosts: Callable[[int], bool],
        quarantine: Callable[[int, Corrupt], None],
        bytes_per_s: int,
        *,
        call_later: Callable[[float, Callable[[], None]], TimerHandle],
        now_s: Callable[[], float],
        log: FilteringBoundLogger,
        on_corrupt_index: Callable[[], None] = lambda: None,
        on_repaired: Callable[[], None] = lambda: None,
        cpu_s: Callable[[], float] = time.thread_time,
    ) -> None:
        """`partitions` is the number of partitions to scan, starting at 0. `hosts` returns whether this
        node serves a partition. `now_s` returns seconds since 1970, and `cpu_s` the loop's CPU time."""
        self._storage = storage
        self._pacer = pacer_of(storage)
        self._partitions = partitions
        self._hosts = hosts
        self._quarantine = quarantine
        self._bytes_per_s = bytes_per_s
        self._call_later = call_later
        self._now_s = now_s
        self._log = log
        self._on_corrupt_index = on_corrupt_index
        self._on_repaired = on_repaired
        self._cpu_s = cpu_s
        self._paused = (0.0, AGAIN_S)
        """The CPU time at the start of the last pause, and the length of that pause."""
        self._is_repairing = False
        self._repairs_since: tuple[float, int] | None = None
        """Since when the repair has run without a fault, and how many entries were left then."""
        self._timer: TimerHandle | None = None
        self._partition, self._began_s, self.passed_s = _read(storage.get_meta(_PROGRESS_KEY))
        self._next = 1
        """The index of the next entry to read."""
        self._in_indexes = b""
        """Where to resume while the partition's indexes are being read."""
        self.bytes = 0
        """Bytes read since the node started."""
        self.unrepairable = ""
        """Corruption that belongs to no partition, so that no peer can supply a copy; empty if none."""

    def start(self) -> None:
        """Start, or resume from the stored progress."""
        self._timer = self._call_later(AGAIN_S, self._step)

    def stop(self) -> None:
        """Stop the scan."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def wake(self) -> None:
        """End a long pause, because a reader has found corruption that may need a repair."""
        if self._timer is not None and self._paused[1] > AGAIN_S:
            self.stop()
            self._paused = self._cpu_s(), AGAIN_S
            self.start()

    def metrics(self) -> dict[str, int]:
        """The scrub's values for `/metrics`."""
        return {"scrub_bytes": self.bytes, "scrub_last_pass_timestamp_seconds": self.passed_s}

    def warnings(self, node: str) -> Iterator[ClusterWarning]:
        """The progress of a repair, if one is running."""
        storage = self._storage
        if self._is_repairing and isinstance(storage, Suspect):
            done, total = storage.repair_progress()
            yield ClusterWarning(
                kind="repair",
                message=f"{node} is replacing a damaged file: {100 * done // max(total, 1)}% done"
                + self._time_left(total - done),
                advice="The repair continues after a restart.",
            )

    def _time_left(self, entries: int) -> str:
        if self._repairs_since is None:
            return ", waiting for a damaged partition to be replaced"
        since_s, before = self._repairs_since
        if entries >= before:
            return ""
        left_s = entries * (self._now_s() - since_s) / (before - entries)
        return f", about {pluralize(max(1, ceil(left_s / 60)), 'minute')} left"

    def _step(self) -> None:
        pause_s = 60 * AGAIN_S
        try:
            before_s = self._pacer.waited_s()
            with background_scan(self._pacer):
                repair_pause_s = self._repair()
                pause_s = repair_pause_s or self._verify_more()
            if (waited_s := self._pacer.waited_s() - before_s) >= BACKGROUND_GRACE_S:
                pause_s = max(pause_s, min(AGAIN_S, waited_s * (1 if repair_pause_s else _REST_FACTOR)))
        except AllsourceError as error:  # a storage failure also reaches the driver
            self._log.warning("the scrub failed; retrying in a minute", reason=error.message)
        finally:  # the loop logs any other error
            self._paused = self._cpu_s(), pause_s
            self._timer = self._call_later(pause_s, self._step)

    def _repair(self) -> float:
        """Do one step of repair. Returns the pause in seconds, or 0 if nothing needs repair."""
        storage = self._storage
        if not isinstance(storage, Suspect) or not storage.is_suspect:
            return 0
        if self.unrepairable and self._next > 1:  # look for other repairs only between two partitions
            return 0
        cpu_s, pause_s = self._paused
        load = min(1.0, (self._cpu_s() - cpu_s) / max(pause_s, IDLE_PAUSE_S))
        try:
            self._is_repairing = storage.repair_step(STEP_BYTES)
            if self._is_repairing:
                if self._repairs_since is None:
                    done, total = storage.repair_progress()
                    self._repairs_since = self._now_s(), total - done
                return max(IDLE_PAUSE_S, load * STEP_BYTES / REPAIR_BYTES_PER_S)
        except Corrupt as fault:
            self._is_repairing, self._repairs_since = "partition" in fault.details, None
            if "partition" not in fault.details:
                if not self.unrepairable:
                    self._log.error(
                        "this node's metadata is corrupt; replace the node", reason=fault.message
                    )
                self.unrepairable = fault.message
                return 0
            self._report(fault.details["partition"], fault)  # resumes once that replica is dropped
            return AGAIN_S
        self._repairs_since = None
        self._log.info("all damaged blocks were replaced")
        self._on_repaired()
        return AGAIN_S

    def _verify_more(self) -> float:
        """Verify the next records or index rows. Returns the pause in seconds."""
        if not self._bytes_per_s:
            return 60 * AGAIN_S
        if self._partition == 0 and self._next == 1 and not self._in_indexes:
            wait_s = self._began_s + PASS_EVERY_S - self._now_s()
            if 0 < wait_s <= PASS_EVERY_S:  # a longer wait means that the clock was ahead
                return min(wait_s, 60 * AGAIN_S)
            self._began_s = int(self._now_s())
        if not self._in_indexes and self._hosts(self._partition):
            try:
                checked = self._storage.check(self._partition, self._next, STEP_BYTES)
            except Corrupt as fault:
                self._report(self._partition, fault)
                return AGAIN_S
            if checked.entries:
                self._next += checked.entries
                self.bytes += checked.size
                return checked.size / self._bytes_per_s
        size = self._read_indexes()
        self.bytes += size
        if not self._in_indexes:
            self._next_partition()
        return size / self._bytes_per_s

    def _read_indexes(self) -> int:
        """Read more of the partition's indexes, and return the number of bytes."""
        start, self._in_indexes = self._in_indexes, b""
        if not isinstance(self._storage, Suspect):
            return 0
        try:
            size, self._in_indexes = self._storage.check_indexes(self._partition, start, INDEX_STEP_BYTES)
        except Corrupt as fault:
            self._log.error(
                "an index is damaged; rebuilding it from the log. Check whether the disk is failing",
                partition=self._partition,
                reason=fault.message,
            )
            self._on_corrupt_index()
            return 0
        return size

    def _next_partition(self) -> None:
        """Move on to the next partition, and store the progress."""
        self._next = 1
        self._partition += 1
        if self._partition == self._partitions:
            self._partition, self.passed_s = 0, int(self._now_s())
        progress = f"{self._partition} {self._began_s} {self.passed_s}"
        with suppress(DiskFull):  # a loss only repeats some work
            self._storage.stage_meta({_PROGRESS_KEY: progress.encode()})

    def _report(self, partition: int, fault: Corrupt) -> None:
        if self._hosts(partition):
            self._quarantine(partition, fault)


def _read(stored: bytes | None) -> tuple[int, int, int]:
    """Parse the stored progress: the next partition, the start of this pass, and the end of the last."""
    partition, began_s, passed_s = map(int, (stored or b"0 0 0").split())
    return partition, began_s, passed_s
