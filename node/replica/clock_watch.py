"""Reports wall clocks that are wrong, because timestamps never decrease within a partition: one event that
is dated ahead dates all later ones ahead.

`cluster.membership.clocks` keeps one wrong clock among several out of the timestamps. A single node, or
nodes that share a wrong clock, cannot tell a fault from a correction, so they only warn.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from structlog.typing import FilteringBoundLogger

from allsource.cluster.membership.clocks import DIFFERENCE_MAX_US, ClusterClock
from allsource.node.observe.log_backoff import LogBackoff

STEP_REPORTED_US = 3_600_000_000
"""How long a step of the clock is reported, unless it is undone."""

_UNITS = (("days", 86_400), ("hours", 3_600), ("minutes", 60))


class ClockMetrics(NamedTuple):
    """The state of the clocks, in seconds."""

    offset_s: float = 0.0
    """How far this node's clock is ahead of the median of the nodes' clocks."""
    step_s: float = 0.0
    """How far this node's clock has recently stepped forward."""
    timestamps_ahead_s: float = 0.0
    """How far the newest timestamp in this node's partitions is in the future."""


class ClockWatch:
    """Compares this node's wall clock with its peers', with its monotonic `clock`, and with the newest
    timestamp in its logs. All times are microseconds."""

    def __init__(
        self,
        node_id: str,
        cluster_clock: ClusterClock,
        clock: Callable[[], int],
        wall_us: Callable[[], int],
        newest_timestamp_us: Callable[[], int],
        log: FilteringBoundLogger,
    ) -> None:
        self._node_id = node_id
        self._cluster_clock = cluster_clock
        self._clock = clock
        self._wall_us = wall_us
        self._newest_timestamp_us = newest_timestamp_us
        self._log = log
        self._base_us = wall_us() - clock()
        """The wall clock minus the monotonic clock. Only a step changes that."""
        self._step_us = 0
        self._stepped_at = 0
        self._backoffs = {name: LogBackoff(clock) for name in ClockMetrics._fields}
        self.figures = ClockMetrics()

    def poll(self) -> None:
        """Update `figures`, and log what is wrong."""
        wall_us, now = self._wall_us(), self._clock()
        self._follow_step(wall_us - now - self._base_us, now)
        ahead_us = self._newest_timestamp_us() - self._cluster_clock.time(wall_us, now)
        self.figures = ClockMetrics(
            self._cluster_clock.difference(wall_us, now) / 1e6, self._step_us / 1e6, max(0, ahead_us) / 1e6
        )
        for name, sentence in self._own_warnings().items():
            if self._backoffs[name].holds():
                self._log.warning(sentence, ahead_s=round(getattr(self.figures, name), 1))

    def warnings(self) -> list[str]:
        """One sentence for each problem, including the clocks of peers."""
        peers = self._cluster_clock.peer_differences(self._wall_us(), self._clock())
        wrong = [
            _differs(peer, us / 1e6) for peer, us in sorted(peers.items()) if abs(us) > DIFFERENCE_MAX_US
        ]
        return [*self._own_warnings().values(), *wrong]

    def _follow_step(self, step_us: int, now: int) -> None:
        if abs(step_us) <= DIFFERENCE_MAX_US:
            self._step_us = 0
        elif abs(step_us - self._step_us) > DIFFERENCE_MAX_US:
            self._step_us, self._stepped_at = step_us, now
        elif now - self._stepped_at > STEP_REPORTED_US:
            self._base_us, self._step_us = self._base_us + step_us, 0

    def _own_warnings(self) -> dict[str, str]:
        """By the name of the figure that is too large."""
        offset_s, step_s, timestamps_ahead_s = self.figures
        tolerance_s, found = DIFFERENCE_MAX_US / 1e6, {}
        if abs(offset_s) > tolerance_s:
            found["offset_s"] = _differs(self._node_id, offset_s)
        if step_s:
            found["step_s"] = (
                f"the clock of node {self._node_id} has stepped {'forward' if step_s > 0 else 'back'} by "
                f"{_span(step_s)}. If it is wrong now, correct it: timestamps never decrease in a partition"
            )
        if timestamps_ahead_s > 2 * tolerance_s:  # the leader's clock and this one may each be off
            found["timestamps_ahead_s"] = (
                f"the newest timestamp on node {self._node_id} is {_span(timestamps_ahead_s)} ahead of the "
                "clock, so a clock is or was wrong. New events of that partition get this timestamp until "
                "the clock reaches it"
            )
        return found


def _differs(node_id: str, ahead_s: float) -> str:
    return (
        f"the clock of node {node_id} is {_span(ahead_s)} {'ahead of' if ahead_s > 0 else 'behind'} the "
        "median of the nodes' clocks; correct it. Event timestamps use the median"
    )


def _span(seconds: float) -> str:
    unit, size = next((one for one in _UNITS if abs(seconds) >= 2 * one[1]), ("seconds", 1))
    return f"{abs(seconds) / size:.0f} {unit}"
