"""The simulated process around the real driver reports to the invariants whatever peers may know of it."""

from types import SimpleNamespace
from typing import cast

import pytest

from allsource.cluster.consensus.messages import Role, RoleChange
from allsource.cluster.shell.replica import Outcome
from tests.simulation.node import SimNode
from tests.simulation.shell import WorkRaised, _Work


def test_all_leaderships_are_recorded_even_if_the_first_callback_raises() -> None:
    """Messages of both leaderships were sent, so a follower of the second is valid (seed 607411)."""
    led: list[tuple[int, int]] = []
    node = SimpleNamespace(
        work_raises=True,
        invariants=SimpleNamespace(leads=lambda _node, partition, term: led.append((partition, term))),
    )
    changes = tuple(RoleChange(partition, 8, Role.LEADER, "n1") for partition in (0, 3))
    with pytest.raises(WorkRaised):
        _Work(cast(SimNode, node)).act(Outcome(changes=changes))
    assert led == [(0, 8), (3, 8)]
