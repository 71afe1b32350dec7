"""Finds the nodes whose replicas cannot catch up, from the heartbeats of all nodes.

A node's *backlog* is the number of entries that were committed one interval ago, and that its replicas have
still not committed. A replica that keeps up adds nothing to it, however busy its leader is. A node cannot
catch up if it has a backlog that has not shrunk in several intervals. The backlog is a sum over the node's
replicas, because they share the leaders' rate limits, and one may wait while another catches up.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from allsource.cluster.consensus.messages import GroupStatus
from allsource.cluster.membership.status import ClusterWarning

INTERVAL_US = 10_000_000
INTERVALS_MIN = 3


class _Backlog(NamedTuple):
    entries: int
    intervals: int
    """For how many intervals it has not shrunk."""


class StallWatch:
    """Measures each node's backlog once per interval."""

    def __init__(self, now: int) -> None:
        self._measured_at = now
        self._commits: dict[int, int] = {}
        """By partition, the highest commit index at the last measurement."""
        self._backlogs: dict[str, _Backlog] = {}

    def is_due(self, now: int) -> bool:
        """Whether it is time to call `measure`."""
        return now - self._measured_at >= INTERVAL_US

    def measure(self, replicas: Mapping[str, Sequence[GroupStatus]], now: int) -> None:
        """`replicas`: by node that is not down, the newest state of each replica that it should have."""
        lines = [line for own in replicas.values() for line in own]
        led = {line.partition for node, own in replicas.items() for line in own if line.leader == node}
        before, self._backlogs = self._backlogs, {}
        for node, own in replicas.items():
            # A new replica is empty and knows no leader until its move begins, which may have to wait.
            started = [line for line in own if line.partition in led and (line.last or line.leader)]
            entries = sum(max(0, self._commits.get(line.partition, 0) - line.commit) for line in started)
            if entries:
                last = before.get(node)
                intervals = last.intervals + 1 if last is not None and entries >= last.entries else 0
                self._backlogs[node] = _Backlog(entries, intervals)
        self._measured_at, self._commits = now, {}
        for line in lines:
            self._commits[line.partition] = max(line.commit, self._commits.get(line.partition, 0))

    def warnings(self) -> list[ClusterWarning]:
        """A warning for each node that cannot catch up. It has no figures, so any user may see it."""
        return [
            ClusterWarning(
                kind="replication",
                message=f"{node} cannot catch up: its replicas lag, and the lag does not shrink",
                advice=f"Read the logs of {node} and of the leaders, and check its disk, CPU and network."
                " If appends outpace it, raise the limit with `allsource cluster rate`.",
                fails_check=True,
            )
            for node, backlog in sorted(self._backlogs.items())
            if backlog.intervals >= INTERVALS_MIN
        ]
