"""Keeps the background work of in-process nodes away from a test that counts or compares exactly."""

from collections.abc import Collection, Iterator
from contextlib import contextmanager

import pytest

from allsource.node.reconcile import controller
from allsource.node.replica import scavenger
from allsource.node.replica.clock_marks import ClockMarks
from allsource.node.replica.member import ServingNode
from allsource.node.replica.scrub import Scrub
from allsource.node.retention.rounds import Rounds
from allsource.node.retention.service import Retention
from allsource.testing.node import MemoryNode
from tests.waiting import until


async def until_settled(members: Collection[ServingNode], *, stores_map: bool = True) -> None:
    """Wait for the writes of a cluster's start: every member has a stored cluster map, and every replica
    has a leader and has committed the whole log. Leaderships can still move.

    Members without a handshake, as in `tests.node.members`, store no map.
    """

    def is_settled() -> bool:
        ends: dict[int, int] = {}
        return all(
            member.core.leader_of(partition) is not None
            and member.replica.commit_index(partition)
            == group.log.last_index
            == ends.setdefault(partition, group.log.last_index)
            for member in members
            for partition, group in member.core.groups.items()
        )

    if stores_map:
        await until(lambda: all(one.placement.reconciler.map.version for one in members), "for a map")
    await until(is_settled, "for the nodes to settle", pause_s=0.005)


@contextmanager
def without_background_work() -> Iterator[None]:
    """Nodes that run inside the block do not scrub, mark their clock or erase replicas. They scavenge and
    apply retention only on request. Timers still fire. A `MemoryNode` has settled when its block begins."""
    start = MemoryNode._start

    async def start_and_settle(node: MemoryNode) -> None:
        await start(node)
        await until_settled([node._node.parts.participation.member])

    async def skip_round(_: scavenger.Scavenger) -> float:
        return scavenger.ROUND_S

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Scrub, "start", lambda _: None)
        patch.setattr(ClockMarks, "poll", lambda _: None)
        patch.setattr(Retention, "poll", lambda _: None)
        patch.setattr(Rounds, "poll", lambda _: None)
        patch.setattr(controller.Eraser, "poll", lambda _: None)
        patch.setattr(scavenger.Scavenger, "_background", skip_round)
        patch.setattr(controller, "STEP_EVERY_S", 0.05)  # the first map would take a second
        patch.setattr(MemoryNode, "_start", start_and_settle)
        yield
