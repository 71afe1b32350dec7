"""The automatic steps do no harm: no partition that serves without them stops with them.

A schedule of the theme `filling` runs twice. Both runs are the same up to the last fault, after which a
machine stays down, and most disks have little room. Only one of the runs then applies decisions.
"""

from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple
from unittest import mock

import pytest

from allsource.cluster.membership.projection import Fit, Projection
from allsource.cluster.membership.space import CopySpace
from allsource.node.reconcile import placement_watch
from tests.seeds import draw_seed
from tests.simulation.draw import draw_plan
from tests.simulation.history import OK
from tests.simulation.simulation import Simulation, _make_well
from tests.simulation.space_rules import SpaceRules
from tests.simulation.volumes import RESERVE
from tests.support.samples import amount

pytestmark = pytest.mark.long

PROBES, PROBE_SUSPICIONS = 4, 6
"""Each partition gets one append in each of these periods, which outlast an election and a retry."""
ROOM = (0.02, 0.15, 0.15, 0.5, 10)
"""The most free space that the last fault leaves a machine, as a share of what it stores."""


class Aftermath(Simulation):
    """A run that ends with what its last fault has left."""

    def __init__(self, seed: int, *, is_automatic: bool) -> None:
        super().__init__(draw_plan(seed, "filling"))
        self._is_automatic = is_automatic
        self.served: list[set[int]] = []
        """For each period, the partitions that acknowledged its append."""

    def _run(self) -> None:
        self._suffer()
        self._last_fault()
        self.fingerprint = self.world.fingerprint()
        self.invariants.counts.clear()
        self.losses.is_automatic = self._is_automatic
        for _ in range(PROBES):
            self.served.append(self._probe())
        self.invariants.raise_remembered()

    def _last_fault(self) -> None:
        self.faults.end_all()
        self.network.heal()
        for node in self._here():
            _make_well(node)
        self.losses.volumes.growth = 0
        lost, squeezed = self.world.random.sample(self._here(), 2)
        for node in self._here():
            if self.plan.machine_of(node.name) == self.plan.machine_of(lost.name):
                node.crash()
        for volume in self.losses.volumes.machines.values():
            volume.fill_to(2 * RESERVE + int(volume.stored * self.world.random.choice(ROOM)))
        self.losses.squeeze(squeezed.name)

    def _probe(self) -> set[int]:
        writers = self._write_everywhere([node for node in self._here() if node.alive])
        for _ in range(PROBE_SUSPICIONS):
            self.world.run_until(self.world.now + self.plan.consensus.suspicion_us)
            appends = writers()
        return {partition for partition, append in enumerate(appends) if append.outcome == OK}


class Comparison(NamedTuple):
    """What the automatic steps have changed in one schedule."""

    stopped: set[int]
    """The partitions that served in a period only without them."""
    counts: Counter[str]


def compare(seed: int) -> Comparison:
    on, off = (Aftermath(seed, is_automatic=is_automatic) for is_automatic in (True, False))
    on.run()
    off.run()
    assert on.fingerprint == off.fingerprint
    assert not any(what.startswith("decisions") for what in off.invariants.counts)
    stopped = [without - served for without, served in zip(off.served, on.served, strict=True)]
    return Comparison(set().union(*stopped), on.invariants.counts + Counter(served=len(off.served[-1])))


def demand_no_harm(seeds: Iterable[int]) -> Counter[str]:
    counts: Counter[str] = Counter()
    for seed in seeds:
        found = compare(seed)
        assert not found.stopped, f"seed {seed}"
        counts += found.counts
    return counts


def test_no_partition_stops_because_of_a_repair_or_a_relief() -> None:
    counts = demand_no_harm(range(amount(30, sampled=3)))
    assert counts["served"]
    assert all(counts[f"decisions to {action} a node"] for action in ("reassign", "relieve"))


def test_no_partition_stops_in_a_random_schedule() -> None:
    demand_no_harm([draw_seed()])


def test_a_repair_that_ignores_space_stops_partitions() -> None:
    with (
        mock.patch.object(Projection, "fit", return_value=Fit.WELL),
        mock.patch.object(CopySpace, "has_room", return_value=True),
        mock.patch.object(placement_watch, "reliefs", return_value={}),
        mock.patch.object(SpaceRules, "check_decision"),
    ):
        assert any(compare(seed).stopped for seed in range(30))
