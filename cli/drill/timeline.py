"""What happened when in a drill: the faults, the leaders of the partitions, and the writers' results.

Times are seconds on the drill's clock. `watch_leaders` polls the nodes; the rest only computes.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import pairwise
from typing import NamedTuple

from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.drill.history import History
from allsource.cli.drill.rounds import InjectedFault
from allsource.storage.concurrency.event_loop import keep_running

POLL_S = 0.1


class Interval(NamedTuple):
    """A period, and the node that it concerns, if any."""

    start: float
    end: float
    node: str = ""


@dataclass(slots=True)
class Injection:
    """The fault of one round."""

    nodes: tuple[str, ...]
    injected: float
    healed: float | None = None
    """When the nodes were restarted or resumed; None if they were not."""


@dataclass(slots=True)
class DrillTimeline:
    """The record of a drill, which is valid at any moment of it."""

    nodes: Sequence[str]
    partitions: int
    history: History = field(default_factory=History)
    injections: list[Injection] = field(default_factory=list)
    end: float = 0.0
    """When the writers stopped; 0 if they never started."""
    _leaders: dict[int, list[tuple[float, int, str]]] = field(default_factory=dict)
    """By partition: when each leader was first seen, its term and its id."""

    def recording(self, fault: InjectedFault, clock: Callable[[], float]) -> InjectedFault:
        """The same fault, which also records when it is injected and healed."""

        def inject(cluster: ClusterProcess, victims: Sequence[str]) -> None:
            self.injections.append(Injection(tuple(victims), clock()))
            fault.inject(cluster, victims)

        def heal(cluster: ClusterProcess, victims: Sequence[str]) -> None:
            assert fault.heal is not None
            self.injections[-1].healed = clock()
            fault.heal(cluster, victims)

        return replace(fault, inject=inject, heal=heal if fault.heal else None)

    def saw_leader(self, time: float, partition: int, term: int, node: str) -> None:
        """Record a node's claim to lead. A deposed leader's claim has an old term, and is ignored."""
        seen = self._leaders.setdefault(partition, [])
        if not seen or term > seen[-1][1]:
            seen.append((time, term, node))

    def leaders(self, partition: int) -> list[Interval]:
        """Who led a partition when. Polling sees a failover late, so the successor of a failed leader is
        dated from the fault; `outages` has the time that it needed."""
        starts: list[tuple[float, str]] = []
        injections = iter(self.injections)
        pending = next(injections, None)
        for time, _, node in self._leaders.get(partition, []):
            start = time if starts else 0.0
            while pending is not None and pending.injected <= time:
                if starts and starts[-1][1] in pending.nodes:
                    start = pending.injected
                pending = next(injections, None)
            if not starts or starts[-1][1] != node:
                starts.append((start, node))
        return [Interval(a, b, node) for (a, node), (b, _) in pairwise([*starts, (self.end, "")])]

    def outages(self, partition: int, start: float, end: float) -> list[Interval]:
        """The periods between a partition's acknowledgements, cut to `start..end`."""
        inside = self.history.between(partition, start, end)
        return [Interval(a, b) for a, b in pairwise([start, *inside, end])]


async def watch_leaders(
    cluster: ClusterProcess, timeline: DrillTimeline, clock: Callable[[], float]
) -> None:
    """Record the leaders until cancelled. Each node is polled separately, since a paused one blocks."""

    async def watch(node_id: str) -> None:
        while True:
            status = await cluster.status(node_id)
            for part in status.partitions if status is not None else ():
                if part.owner == node_id:
                    timeline.saw_leader(clock(), part.partition, part.term, node_id)
            await asyncio.sleep(POLL_S)

    async with asyncio.TaskGroup() as tasks:
        for node_id in cluster.ids:
            tasks.create_task(keep_running(partial(watch, node_id), f"polling {node_id}"))
