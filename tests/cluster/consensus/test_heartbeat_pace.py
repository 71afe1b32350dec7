"""A node sends heartbeats at the shortest interval that it or a peer has."""

from itertools import pairwise

import pytest

from allsource.cluster.consensus.multiraft import ConsensusConfig
from tests.cluster.consensus.bench import core_of
from tests.simulation.disk import SimDisk

SECOND = 1_000_000


def beat_times(expected_us: list[int] | None) -> list[int]:
    """When a node with an interval of 10 s sends heartbeats. It learns `expected_us` after one second."""
    core = core_of(SimDisk([0]), config=ConsensusConfig(heartbeat_us=10 * SECOND, suspicion_us=30 * SECOND))
    times, now = [], 0
    while now <= 20 * SECOND:
        core.tick(now)
        if now == SECOND and expected_us is not None:
            core.pace_heartbeats(expected_us)
        while (ready := core.ready()) is not None:
            if ready.beats:
                times.append(now)
        now = min(core.next_deadline(), SECOND) if now < SECOND else core.next_deadline()
    return times


def test_a_shorter_interval_applies_to_the_next_heartbeat() -> None:
    times = beat_times([SECOND // 10])
    assert times[:2] == [0, SECOND + SECOND // 10]
    assert {later - earlier for earlier, later in pairwise(times[1:])} == {SECOND // 10}


@pytest.mark.parametrize("expected_us", [[], [10 * SECOND], [20 * SECOND]])
def test_no_heartbeat_moves_unless_a_peer_has_a_shorter_interval(expected_us: list[int]) -> None:
    assert beat_times(expected_us) == beat_times(None) == [0, 10 * SECOND, 20 * SECOND]
