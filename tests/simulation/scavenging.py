"""Runs the real `Scavenge` on each simulated replica, at the node's own pace and between its other work."""

from collections.abc import Iterator
from random import Random
from typing import TYPE_CHECKING

from allsource.storage.model.cleanup.scavenge import Scavenge
from tests.simulation.disk import Replica
from tests.simulation.invariants import Violation
from tests.simulation.ledger import data_in
from tests.simulation.node_log import NodeLog

if TYPE_CHECKING:
    from tests.simulation.node import SimNode

STEP_BYTES = 4000
"""Replaces `scavenge.STEP_BYTES`, so that a crash or a message can come between two rewrites of a pass."""


class Scavenger:
    """One node's background scavenging. It has its own random generator."""

    def __init__(self, node: SimNode) -> None:
        self._node = node
        self._random = random = Random(f"scavenger {node.plan.seed} {node.name}")
        self._pause_us = int(node.plan.consensus.suspicion_us * random.choice((0.1, 0.3, 0.3, 1, 4)))
        self._run: tuple[int, Replica, Iterator[None]] | None = None

    def start(self) -> None:
        """Take some steps now, and more after each pause."""
        node = self._node
        if node.alive and not (node.paused or node.is_broken or node.no_room):
            self._step()
        node.world.after(self._random.randrange(2 * self._pause_us), self.start)

    def _step(self) -> None:
        partitions = self._partitions()
        if self._run is not None:
            partition, replica, steps = self._run
            if partition not in partitions or self._node.disk.view[partition] is not replica:
                self._run = None  # the process crashed, or it dropped the replica
        if self._run is None:
            if not partitions:
                return
            partition = self._random.choice(partitions)
            steps = self._steps(partition)
            self._run = partition, self._node.disk.view[partition], steps
        for _ in range(self._random.choice((2, 10, 1000))):
            if next(steps, self) is self:
                self._run = None
                return

    def _partitions(self) -> list[int]:
        node = self._node
        damaged = node.hosting.damaged if node.hosting is not None else ()
        return [one for one in node.hosted if one < node.plan.partitions and one not in damaged]

    def _steps(self, partition: int) -> Iterator[None]:
        node = self._node
        bound = node.disk.view[partition].hard.commit
        forget_until_us = node.invariants.window.advance()
        return Scavenge(NodeLog(node), partition, bound, forget_until_us, is_thorough=True).steps()

    def finish(self) -> None:
        """Scavenge everything, and check that no deleted or erased data is left."""
        node, self._run = self._node, None
        for partition in self._partitions():
            for _ in self._steps(partition):
                pass
            replica, blanked = (
                node.disk.view[partition],
                node.invariants.canonical[partition].ledger.blanked,
            )
            for key in sorted(key for entry in replica.entries for key in data_in(entry)):
                if key in blanked and blanked[key].index <= replica.hard.commit:
                    raise Violation("scavenging removes the data", f"{node.name} still holds {key}")
