"""New replicas that begin with a copy of a peer's log (rule 53).

This model of `node.copying` allows more than a node does: any peer sends, however stale its log is. The
peer's unsynced writes are copied too, and it may lose them afterwards.
"""

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING
from unittest import mock

from allsource.storage.model.log import HardState
from tests.simulation.disk import Replica

if TYPE_CHECKING:
    from tests.simulation.node import SimNode

STEPS = ("marked", "received", "installed")


def copy_of(source: Replica) -> Replica:
    """The log, with each gap once, and the state without the vote."""
    copy = Replica()
    copy.entries = list({entry.index: entry for entry in source.entries}.values())
    copy.hard = HardState(term=source.hard.term, commit=source.hard.commit)
    return copy


class Copy:
    """One copy. What it has received survives the crashes of its node."""

    def __init__(self, node: SimNode, partition: int, number: int, on_end: Callable[[], None]) -> None:
        self.number = number
        self.result: Replica | None = None
        """Set at the end. It is empty if the copy has failed."""
        self._node = node
        self._steps = self._run(partition, on_end)
        node.world.after(0, self._advance)

    def _advance(self) -> None:
        node, world = self._node, self._node.world
        if (step := next(self._steps, None)) is None:
            return
        suspicion_us = node.plan.consensus.suspicion_us
        may_fail = world.now + suspicion_us < node.plan.duration_us
        if may_fail and node.alive and world.random.random() < 0.1:
            node.invariants.counts[f"crashes when {step}"] += 1
            node.crash()
            world.after(world.random.randrange(suspicion_us), node.start)
        world.after(world.random.randrange(2 * suspicion_us) if may_fail else 0, self._advance)

    def _run(self, partition: int, on_end: Callable[[], None]) -> Iterator[str]:
        node, (marked, received, installed) = self._node, STEPS
        yield marked
        peers = [peer for peer in node.invariants.processes.values() if partition in peer.hosted]
        copy = copy_of(
            node.world.random.choice([Replica(), *(peer.disk.view[partition] for peer in peers)])
        )
        yield received
        self.result = copy
        node.do(on_end)
        yield installed


def _all_committed(source: Replica, correct: Callable[[Replica], Replica] = copy_of) -> Replica:
    copy = correct(source)
    copy.hard = copy.hard._replace(commit=len(source.entries))
    return copy


COPY_MUTANTS = {
    "rule-53-commits-the-tail": (
        "A copy counts as committed up to its last entry",
        lambda: mock.patch(f"{__name__}.copy_of", _all_committed),
    ),
}
