"""Counts a node's own pauses and slow syncs, and decides when it should stop leading (rule 48).

Only a delay of more than the suspicion timeout counts, because a shorter one causes no failover. Pauses
form a *series* while each follows the last within `memory_us`. A series must also have cost a leadership:
nodes that pause together, as on one busy machine, do not suspect each other, and gain nothing by yielding.

All times are microseconds of one monotonic clock.
"""

from typing import Final

PROCESS: Final = "process"
SYNC: Final = "sync"
"""The causes of a pause: the event loop did not run, or a write waited for the disk."""

REPEATED: Final = 3
"""The length of a series that is reported, and that makes a node yield."""
MEMORY_US: Final = 300_000_000
"""A node's `memory_us`."""
_NOTICE_SUSPICIONS: Final = 2
"""How long after a pause a node may take to learn that it was deposed, in suspicion timeouts."""


class Pauses:
    """The pauses of one process."""

    def __init__(self, suspicion_us: int, memory_us: int, now: int) -> None:
        self._suspicion_us = suspicion_us
        self._memory_us = memory_us
        self._beat_at = now
        self._counted_until = now
        """Earlier time is not counted again: a sync also looks slow if the process was paused during it."""
        self._began_at = self._ended_at = now
        """The bounds of the latest pause."""
        self._deposed_at = now - 1
        self._has_cost_leadership = False
        self.totals = {PROCESS: 0, SYNC: 0}
        """By cause, the number of pauses since the start."""
        self.latest_us = {PROCESS: 0, SYNC: 0}
        """By cause, the duration of the latest pause."""
        self.series: dict[str, int] = {}
        """By cause, the number of pauses in the current series."""

    def beat(self, now: int) -> None:
        """The timer of the heartbeats has fired."""
        self._count(PROCESS, self._beat_at, now)
        self._beat_at = now
        if self.series and now - self._ended_at >= self._memory_us:
            self.series, self._has_cost_leadership = {}, False

    def synced(self, began: int, now: int) -> None:
        """A write has waited for its sync since `began`."""
        if now - began > self._suspicion_us:
            self._count(PROCESS, self._beat_at, now)
            self._count(SYNC, began, now)

    def deposed(self, now: int) -> None:
        """This node has lost a leadership that it did not transfer."""
        self._deposed_at = now
        self._attribute_loss()

    def ignore_until(self, now: int) -> None:
        """The time until now is not a pause: the node has waited for free disk space."""
        self._counted_until = now

    @property
    def are_repeated(self) -> bool:
        """Whether the series is long enough to report."""
        return sum(self.series.values()) >= REPEATED

    @property
    def should_yield(self) -> bool:
        """Whether other nodes should lead."""
        return self._has_cost_leadership and self.are_repeated

    def _count(self, cause: str, began: int, now: int) -> None:
        began = max(began, self._counted_until)
        if now - began > self._suspicion_us:
            self.totals[cause] += 1
            self.latest_us[cause] = now - began
            self.series[cause] = self.series.get(cause, 0) + 1
            self._began_at = began
            self._ended_at = self._counted_until = now
            self._attribute_loss()

    def _attribute_loss(self) -> None:
        latest = self._ended_at + _NOTICE_SUSPICIONS * self._suspicion_us
        if self.series and self._began_at <= self._deposed_at <= latest:
            self._has_cost_leadership = True
