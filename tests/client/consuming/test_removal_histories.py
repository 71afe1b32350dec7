"""A read model keeps its contract through random histories, and each broken sentence of it is noticed."""

import asyncio
from datetime import timedelta

import pytest
from msgspec.structs import replace

from allsource.client.consuming import (
    catching_up,
    consumer,
    filter_gap,
    gap_stop,
    partition_worker,
)
from allsource.client.consuming.options import Options
from allsource.client.read_models import erasures, rebuild
from allsource.cluster.consumer_groups import coordinator
from allsource.common.groups import gaps
from allsource.storage.model.deletion.taken import UNKNOWN
from allsource.storage.model.reads.gaps import missed
from allsource.testing.node import MemoryNode
from tests.client.consuming.removal_histories import History
from tests.seeds import draw_seed
from tests.support.stores import on_a_node

pytestmark = pytest.mark.long

STEPS = 40


@pytest.fixture(autouse=True)
def _fast_members(monkeypatch):
    monkeypatch.setattr(consumer, "BEAT_S", 0.03)
    monkeypatch.setattr(gap_stop, "CHECK_S", 0.03)
    monkeypatch.setattr(partition_worker, "MARK_EVERY_S", 0.02)
    monkeypatch.setattr(catching_up, "CHECK_EVERY", 2)
    monkeypatch.setattr(coordinator, "SETTLING_US", 30_000)


async def run(new_store, seed):
    with new_store(partitions=2) as store:

        async def scavenge():
            if isinstance(store, MemoryNode):  # a database removes the rows at once
                await asyncio.to_thread(store.advance, timedelta(days=2))  # past the deduplication window
                scavenger = store._node.parts.participation.member.tasks.scavenger
                await asyncio.to_thread(store._thread.wait, scavenger.request())

        async with store.client(timeout_s=60) as client:
            history = History(client, seed, scavenge)
            try:
                await history.run(STEPS)
            finally:
                print(f"seed {seed}: {' '.join(history.steps)}")


@pytest.mark.parametrize("number", [0, 1, *[pytest.param(n, marks=pytest.mark.slow) for n in range(2, 50)]])
async def test_a_read_model_keeps_its_contract(new_store, number):
    await run(new_store, draw_seed())


def changing_removals(change):
    def changed(removal, *arguments, **options):
        taken = tuple(map(change, removal.taken))
        return missed(removal._replace(taken=taken), *arguments, **options)

    return gaps, "missed", changed


def changing_baseline(change):
    def changed(removal, wanted, baseline, *arguments, **options):
        return missed(removal, wanted, change(baseline), *arguments, **options)

    return gaps, "missed", changed


def returning(value):
    async def constant(*arguments, **options):
        return value

    return constant


BREAKS = {
    "1: types are unknown": [changing_removals(lambda taken: replace(taken, type=UNKNOWN))],
    "2: erased events arrive": [
        (erasures.Erasures, "admits", returning(True)),
        (consumer, "routing_notices", lambda handler, options: handler),
    ],
    "2: no notice arrives": [(erasures.Erasures, "admits", returning(False))],
    "3: deleted streams count": [changing_baseline(lambda baseline: baseline._replace(created=0))],
    "3: truncated streams do not": [
        changing_removals(lambda taken: replace(taken, deleted_in=taken.record))
    ],
    "4: gaps are passed": [(gap_stop.GapStop, "has_gap", returning(False))],
    "4: later gaps are accepted": [
        changing_baseline(lambda baseline: baseline._replace(accepted=1000 * baseline.accepted))
    ],
    "5: a rebuild is not checked": [(rebuild, "check_no_gaps", returning(None))],
    "6: a stop ends the member": [
        (Options, "with_on_deleted", lambda options, given: options._replace(on_deleted="raise"))
    ],
    "7: a wider filter is not checked": [(filter_gap.FilterGap, "find", returning(None))],
    "7: any wider filter is refused": [
        (filter_gap.FilterGap, "find", returning(filter_gap.Missed("shop-1", 1)))
    ],
}


@on_a_node
@pytest.mark.parametrize("name", BREAKS)
async def test_the_histories_notice_a_broken_sentence(new_store, monkeypatch, name):
    for patch in BREAKS[name]:
        monkeypatch.setattr(*patch)
    for seed in range(30):
        try:
            await run(new_store, seed)
        except AssertionError as error:
            print(f"noticed: {error}")
            return
    pytest.fail("no history has noticed it")
