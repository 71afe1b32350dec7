"""A node receives a heartbeat from every peer, so the cost of one must not grow with the cluster."""

import asyncio
import itertools
import sys
from collections.abc import Callable
from functools import partial
from statistics import median

import pytest

from allsource.cluster.consensus.messages import GroupStatus, Heartbeat
from allsource.cluster.protocol.message_codec import encode_beat
from allsource.config.schema import NODES_MAX
from tests.node.members import Cluster, Link, until, wall_us

ROUNDS = 12


def lines_executed(call: Callable[[], None]) -> int:
    count = 0

    def trace(frame: object, event: str, argument: object) -> object:
        nonlocal count
        count += event == "line"
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        call()
    finally:
        sys.settrace(previous)
    return count


def lines_per_heartbeat(nodes: int) -> float:
    """Run one node on a manual clock, and send it the heartbeats of all others."""
    cluster, counts, loop = Cluster(nodes), [], asyncio.get_running_loop()
    cluster.found("n1")
    groups = [GroupStatus(cluster.map.control, 0, "", 1, 1, False)]
    now = loop.time()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loop, "time", lambda: now)
        member = cluster.start("n1")
        try:
            for sequence in range(1, ROUNDS):
                now += cluster.settings.heartbeat_interval_ms / 1000
                for peer in cluster.settings.nodes[1:]:
                    beat = Heartbeat(sequence, groups, hears=("n1",), wall_us=wall_us())
                    counts.append(lines_executed(partial(member.beat, peer.id, beat)))
        finally:
            member.stop()
    return median(counts)


@pytest.mark.pure
async def test_a_heartbeat_takes_the_same_work_in_the_largest_cluster_as_in_a_small_one() -> None:
    small, largest = lines_per_heartbeat(4), lines_per_heartbeat(NODES_MAX)
    assert 0 < largest <= small


async def test_a_heartbeat_has_the_same_size_however_many_peers_are_up(monkeypatch) -> None:
    sizes: list[int] = []
    cluster, sequences = Cluster(NODES_MAX), itertools.count(1)
    cluster.found("n1")
    member = cluster.start("n1")

    def send_beat(link: Link, peer: str, beat: Heartbeat) -> None:
        if peer in beat.hears and not beat.repair.unheard:
            sizes.append(len(encode_beat(beat)))

    def beat_and_check() -> bool:
        beat = Heartbeat(next(sequences), [], hears=("n1",), wall_us=wall_us())
        for peer in cluster.settings.nodes[1:]:
            member.beat(peer.id, beat)
        return bool(sizes)

    monkeypatch.setattr(Link, "send_beat", send_beat)
    try:
        for peer in cluster.settings.nodes[1:]:
            member.connected(peer.id, 1)
        await until(beat_and_check, "a heartbeat while all peers are heard")
    finally:
        member.stop()
    assert max(sizes) < 2 * NODES_MAX
