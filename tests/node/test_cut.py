"""Consistent cuts, with nodes in this process: the hold, the search, and the restore."""

import asyncio

import pytest

from allsource.cli import cut as search
from allsource.cli.admin import AdminError
from allsource.cli.app import run
from allsource.client import NewEvent
from allsource.config.load import load_settings
from allsource.config.schema import Limits
from allsource.node import assembly, cut
from allsource.storage.files.checkpoint import CUT, read_cut
from tests.node.observe.exposition import sampled
from tests.support.nodes import settings_in
from tests.support.trading import (
    after_billing,
    caught_up,
    command,
    config,
    running,
    trading,
)
from tests.waiting import until

# -- the hold


@pytest.fixture
async def one(tmp_path, monkeypatch):
    """One node whose holds do not expire during a test."""
    monkeypatch.setattr(cut, "HOLD_S", 600.0)
    # Deadlines must follow the clock of the hold's timer, which in a test runs slow on a busy machine.
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(assembly, "clock_us", lambda: int(loop.time() * 1e6))
    async with running(settings_in(tmp_path, 1, limits=Limits(queue_capacity=16))) as nodes:
        yield nodes


async def indexes(nodes, *, hold):
    status, answer = await nodes.http("n1", "/v1/cut", {"hold": hold})
    assert status == 200, answer
    return answer["commit_indexes"]


async def append(nodes, within="60s"):
    body = {"events": [{"type": "T", "data": 1}]}
    return (await nodes.http("n1", f"/v1/streams/s/events?timeout={within}", body))[0]


def queued(nodes):
    return int(sampled(nodes.running["n1"].parts.participation.view, "queue_length"))


async def test_an_append_waits_for_the_release_and_reads_do_not(one):
    assert await append(one) == 201
    held = await indexes(one, hold=True)
    waiting = asyncio.create_task(append(one))
    await until(lambda: queued(one) == 1)
    assert len((await one.http("n1", "/v1/streams/s/events"))[1]["events"]) == 1
    assert await indexes(one, hold=False) == held
    assert await waiting == 201
    assert sum(await indexes(one, hold=False)) == sum(held) + 1


async def test_a_hold_that_nobody_releases_expires(one, monkeypatch):
    monkeypatch.setattr(cut, "HOLD_S", 0.2)
    await indexes(one, hold=True)
    async with one.client() as client, asyncio.timeout(60):
        await client.append("s", NewEvent.json("T"), timeout_s=600)


async def test_a_hold_ends_before_an_append_times_out(one):
    await indexes(one, hold=True)
    assert await append(one, within="2s") == 201


async def test_a_hold_ends_before_the_queue_is_full(one):
    await indexes(one, hold=True)
    waiting = []
    while not any(task.done() for task in waiting):
        assert queued(one) < 16
        waiting.append(asyncio.create_task(append(one)))
        await until(lambda: queued(one) == len(waiting) or waiting[0].done())
    assert set(await asyncio.gather(*waiting)) == {201}


@pytest.mark.parametrize("given", [[], [1], "1", None, [-1] * 32, [1.5] * 32, [2**70] * 32])
async def test_an_invalid_cut_makes_no_checkpoint(one, given):
    status, answer = await one.http("n1", "/v1/checkpoints", {"name": "x", "cut": given})
    assert (status, answer["error"]) == (400, "invalid")
    assert (await one.http("n1", "/v1/checkpoints"))[1]["checkpoints"] == []


# -- the search


class Scripted:
    """A fake `AdminClient`: each node responds with its next scripted reading, or with an HTTP status."""

    def __init__(self, **readings):
        self.readings = readings
        self.holds = 0

    async def request_json(self, method, address, path, body, timeout_s):
        self.holds += body["hold"]
        left = self.readings[address]
        reading = left.pop(0) if len(left) > 1 else left[0]
        if not isinstance(reading, list):
            raise AdminError("scripted", "it fails", reading or 0)
        return {"commit_indexes": reading}

    async def find(self):
        return await search.find_cut(self, {node: node for node in self.readings}, "/v1/cut", 2, 0)


@pytest.fixture
def _no_pause(monkeypatch):
    monkeypatch.setattr(search, "_PAUSE_S", 0)


@pytest.mark.usefixtures("_no_pause")
async def test_a_commit_by_a_new_leader_between_the_rounds_costs_an_attempt():
    http = Scripted(n1=[[3, None], [3, None], [None, None]], n2=[[None, 7], [None, 7], [5, 7]])
    assert (await http.find()).indexes == [5, 7]


@pytest.mark.usefixtures("_no_pause")
async def test_a_leader_that_dies_between_the_rounds_costs_an_attempt():
    http = Scripted(n1=[[3, None], [3, None], None], n2=[[None, 7]] * 4 + [[5, 7]])
    assert (await http.find()).indexes == [5, 7]


@pytest.mark.usefixtures("_no_pause")
async def test_rounds_that_never_agree_give_no_cut():
    found = await Scripted(n1=[[number, 1] for number in range(100)]).find()
    assert found.indexes is None
    assert found.failure


@pytest.mark.usefixtures("_no_pause")
async def test_nothing_is_held_while_a_leader_cannot_answer():
    http = Scripted(n1=[[3, None]], n2=[None])
    found = await http.find()
    assert (found.indexes, http.holds) == (None, 0)


# -- checkpoint and restore


@pytest.mark.process
async def test_a_restore_returns_to_one_instant_though_a_node_was_down(tmp_path):
    old, new = config(tmp_path, "old", 4), config(tmp_path, "new", 1)
    async with running(load_settings(old)) as nodes, trading(nodes) as acknowledged:
        await nodes.stop("n2")
        before = len(acknowledged)
        status, made = await command("checkpoint", "monday", "--config", old, "--timeout", 30)
    assert (status, [one["ok"] for one in made["nodes"]]) == (1, [True, False, True, True])
    checkpoints = sorted(old.parent.glob("n?/checkpoints/monday"))
    assert [list(read_cut(path).indexes) for path in checkpoints] == [made["cut"]] * 3
    file = checkpoints[0] / CUT  # one corrupt copy of the cut does no harm
    file.write_text(file.read_text().replace('"indexes":[', '"indexes":[1'))
    assert read_cut(checkpoints[0]) is None

    status, restored = await command("restore", *checkpoints, "--into", new)
    assert (status, restored["consistent_cut"], restored["rewound_groups"]) == (0, True, [])
    assert restored["omitted_events"] > 0
    orders, invoices = await after_billing(new)
    assert len(orders) >= before
    assert orders == invoices == list(range(len(orders)))


@pytest.mark.process
async def test_without_a_cut_no_order_is_left_unhandled(tmp_path):
    """Each node has other partitions, and the group advances between their checkpoints."""
    old, new = config(tmp_path, "old", 2), config(tmp_path, "new", 1)
    old.write_text("replication_factor: 1\n" + old.read_text())
    async with running(load_settings(old)) as nodes, trading(nodes), nodes.client() as client:
        assert (await nodes.http("n1", "/v1/checkpoints", {"name": "monday"}))[0] == 201
        ends = [one.newest + 20 for one in (await client.group("billing").state()).partitions]
        await caught_up(
            client, lambda now: all(one.position > ends[one.partition] for one in now.partitions)
        )
        assert (await nodes.http("n2", "/v1/checkpoints", {"name": "monday"}))[0] == 201
    words = "restore", *old.parent.glob("n?/checkpoints/*"), "--into", new
    assert await asyncio.to_thread(run, list(map(str, words))) == 2
    assert not (new.parent / "n1").exists()
    status, restored = await command(*words, "--all-events")
    orders, invoices = await after_billing(new)
    assert set(orders) <= set(invoices)
    assert len(invoices) == len(set(invoices))
    assert (status, restored["consistent_cut"], restored["rewound_groups"]) == (0, False, ["billing"])
