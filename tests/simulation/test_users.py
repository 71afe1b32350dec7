"""The simulation of the cluster's users, and mutants that show that its checks can fail."""

import pytest

from allsource.node.users import local, record
from allsource.node.users.confirmation import Confirmation
from tests.simulation.users import Violation, simulate

SEEDS = range(12)


def test_revoked_users_stay_revoked_and_the_nodes_agree():
    worlds = [simulate(seed) for seed in SEEDS]
    assert any(world.revoked_at for world in worlds)
    assert any(world.kept for world in worlds)


@pytest.mark.parametrize(
    ("owner", "name", "mutant"),
    [
        pytest.param(Confirmation, "holds", lambda self, now_us: True, id="no confirmation"),
        pytest.param(
            local,
            "merge",
            lambda stored, base, replaced, file: record.Merged(file, 0),
            id="the last file wins",
        ),
    ],
)
def test_a_mutant_is_caught(monkeypatch, owner, name, mutant):
    monkeypatch.setattr(owner, name, mutant)
    with pytest.raises(Violation):
        list(map(simulate, SEEDS))
