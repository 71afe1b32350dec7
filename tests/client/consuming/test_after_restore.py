"""After a restore, a group continues from a right position, and a table's effects stay exactly once."""

import asyncio
import json
import sqlite3
import sys
from contextlib import closing
from datetime import UTC, datetime

import pytest
import structlog

from allsource import Match
from allsource.cli.app import run
from allsource.cli.backup import choosing
from allsource.cli.control.ports import free_ports
from allsource.client import (
    Backoff,
    Client,
    Condition,
    ConditionFailed,
    HandlerFailed,
    Mark,
    NewEvent,
    SqliteTable,
)
from allsource.client.consuming import consumer
from allsource.cluster.consumer_groups import coordinator
from allsource.config.load import load_settings
from allsource.node.running import start_node
from allsource.storage.model.cleanup import scavenge
from allsource.storage.model.recovery import restore_point
from allsource.storage.model.stream_names.groups import claim_mark, mark_of_group
from tests.client.consuming.members import caught_up, running
from tests.waiting import DEADLINE_S, until

pytestmark = pytest.mark.process


class Cluster:
    """One node with one partition, and a client. A restore replaces both."""

    def __init__(self, directory):
        self._directory, self._backups, self._number = directory, directory / "backups", 0

    def configure(self):
        self._number += 1
        name, (port, http_port) = f"c{self._number}", free_ports(2)
        node = {"id": "n1", "host": "127.0.0.1", "port": port, "http_port": http_port, "data_dir": name}
        self._file, self._address = self._directory / f"{name}.yaml", f"127.0.0.1:{port}"
        cluster = {
            "cluster_name": name,
            "secret": "for nodes",
            "client_secret": "not a secret",
            "partitions": 1,
            "nodes": [node],
        }
        self._file.write_text(json.dumps(cluster))

    async def start(self):
        self._node = await start_node(load_settings(self._file), "n1", structlog.get_logger())
        self.client = Client(self._address, secret="not a secret", timeout_s=60)
        await self.client.open()
        await self.client.read_partition(0)

    async def stop(self):
        await self.client.close()
        await self._node.stop()

    async def command(self, *arguments):
        command = (sys.executable, "-m", "allsource", *arguments, "--config", self._file)
        assert await (await asyncio.create_subprocess_exec(*command)).wait() == 0

    async def back_up(self):
        await self.command("backup", self._backups)

    async def restore(self, *options):
        await self.stop()
        self.configure()
        command = ["restore", str(self._backups), "--into", str(self._file), *options]
        assert await asyncio.to_thread(run, command) == 0
        await self.start()

    async def append(self, *numbers, stream="a"):
        for number in numbers:
            await self.client.append(stream, NewEvent.json("T", number))


@pytest.fixture
async def cluster(tmp_path, monkeypatch):
    monkeypatch.setattr(consumer, "BEAT_S", 0.05)
    monkeypatch.setattr(coordinator, "SETTLING_US", 100_000)
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    cluster = Cluster(tmp_path)
    cluster.configure()
    await cluster.start()
    yield cluster
    await cluster.stop()


@pytest.fixture
def db():
    with closing(sqlite3.connect(":memory:")) as db:
        yield db


class Projection:
    """Lists the numbers that it has handled, with a table if it has a database."""

    def __init__(self, cluster, db=None, **options):
        self._cluster, self._db, self._options = cluster, db, options
        self._table = db and SqliteTable(db)
        self.applied = []

    def member(self, failing=()):
        options = {"table": self._table, "poison": "park", "retry": Backoff(1), **self._options}

        @self._cluster.client.consumer("g", **options)
        async def handle(event, context):
            assert event.json() not in failing
            if self._table:
                with self._db:
                    self._table.advance(context)
            self.applied.append(event.json())

        return handle

    async def catch_up(self, failing=(), *, replays=False):
        """Run a member until it has nothing left to do. Returns the versions that stay parked."""
        client = self._cluster.client
        group = client.group("g")
        await self._cluster.append(None, stream="tick")  # the member has claimed when this is handled
        async with running(self.member(failing)), asyncio.timeout(DEADLINE_S):
            await caught_up(client)
            if replays:
                await group.replay()
                while await group.parked():  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
        self.applied = [number for number in self.applied if number is not None]
        return [event.version for event in await group.parked()]


async def run_until_parked(cluster, projection, failing, count):
    """Run a member without appending anything, so that its table stays within a backup."""
    async with running(projection.member(failing)), asyncio.timeout(DEADLINE_S):
        await caught_up(cluster.client)
        if not failing:
            await cluster.client.group("g").replay()
        while len(await cluster.client.group("g").parked()) != count:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def test_a_park_that_the_restore_undid_is_repeated(cluster, db):
    projection = Projection(cluster, db)
    await cluster.append(1, 2, 3)
    await cluster.back_up()
    await run_until_parked(cluster, projection, {2}, 2)
    await cluster.restore()
    await cluster.append(4)
    assert await projection.catch_up() == [2, 3, 4]
    await projection.catch_up(replays=True)
    assert projection.applied == [1, 2, 3, 4]


async def test_a_replay_that_the_restore_undid_is_not_repeated(cluster, db):
    projection = Projection(cluster, db)
    await cluster.append(1, 2, 3)
    await run_until_parked(cluster, projection, {2}, 2)
    await cluster.back_up()
    await run_until_parked(cluster, projection, (), 0)
    await cluster.restore()
    await cluster.append(4)
    assert await projection.catch_up(replays=True) == []
    assert projection.applied == [1, 2, 3, 4]


async def test_a_discard_that_the_restore_undid_is_repeated(cluster, db):
    projection = Projection(cluster, db)
    await cluster.append(1, 2, 3)
    await run_until_parked(cluster, projection, {2}, 2)
    await cluster.back_up()
    group = cluster.client.group("g")
    await group.discard((await group.parked())[0].stream)
    await run_until_parked(cluster, projection, {2}, 0)
    await cluster.restore()
    await cluster.append(4)
    assert await projection.catch_up(replays=True) == []
    assert projection.applied == [1, 3, 4]
    assert [event.version for event in await cluster.client.group("g").discarded()] == [2]


async def test_a_rebuilt_table_owes_what_it_has_replayed_before(cluster, db):
    projection = Projection(cluster, db, on_empty_table="replay")
    await cluster.append(1)
    await run_until_parked(cluster, projection, {1}, 1)
    await cluster.back_up()
    await run_until_parked(cluster, projection, (), 0)
    await cluster.restore()
    with db:
        db.execute("DELETE FROM allsource_marks WHERE name = 'g'")
    projection.applied.clear()
    assert await projection.catch_up() == [1]
    await projection.catch_up(replays=True)
    assert projection.applied == [1]


async def test_deleting_a_group_still_discards_its_parked_events(cluster, db):
    projection = Projection(cluster, db)
    await cluster.append(1)
    assert await projection.catch_up({1}) == [1]
    await cluster.client.group("g").delete()
    await cluster.client.group("g").skip(0, await projection._table.position("g", 0))  # it keeps its rows
    assert await projection.catch_up() == []
    await cluster.back_up()
    await cluster.restore()
    assert (await projection.catch_up(), projection.applied) == ([], [])


async def test_a_claim_overtakes_the_generation_of_a_table(cluster, db):
    projection = Projection(cluster, db)
    await cluster.append(1)
    await cluster.back_up()
    await cluster.client.move_marks(0, [Mark(mark_of_group("g"), 0, 10**9)])  # as after many resets
    await run_until_parked(cluster, projection, (), 0)
    await cluster.restore()
    await cluster.append(2)
    await projection.catch_up()
    assert projection.applied == [1, 2]


async def test_fencing_tokens_rise_across_restores_of_one_backup(cluster):
    async def token():
        await Projection(cluster).catch_up()
        return (await cluster.client.read_mark(0, mark_of_group("g"))).generation

    await cluster.append(1)
    await cluster.back_up()
    tokens = [await token(), await token()]
    for _ in range(2):
        await cluster.restore()
        tokens += [await token(), await token()]
    assert tokens == sorted(set(tokens))
    assert tokens[-1] - tokens[-2] < 1000


async def restore_to_scavenged_time(cluster, projection, monkeypatch):
    """Restore to just after event 2, which the group had not handled. Its marks of then are pruned."""
    monkeypatch.setattr(restore_point, "MARGIN_US", 0)
    monkeypatch.setattr(choosing, "MARGIN_US", 0)
    await cluster.append(0)
    async with running(projection.member()):
        await caught_up(cluster.client)
        await cluster.append(1)
        await until(lambda: 1 in projection.applied)
    await cluster.append(2)
    point = datetime.now(UTC).isoformat()
    await cluster.append(3)
    await cluster.client.group("g").reset("end")
    await projection.catch_up()
    await cluster.command("scavenge", "--wait")
    await cluster.back_up()
    await cluster.restore("--until", point)
    projection.applied.clear()


@pytest.mark.parametrize(
    ("start", "ordered", "repeated"),
    [("beginning", False, [0, 1]), ("end", False, [1]), ("end", True, [1])],
)
async def test_a_group_never_moves_forward_in_scavenged_history(
    cluster, monkeypatch, start, ordered, repeated
):
    projection = Projection(cluster, start=start, ordered=ordered)
    await restore_to_scavenged_time(cluster, projection, monkeypatch)
    await projection.catch_up()
    assert projection.applied == [*repeated, 2]


@pytest.mark.parametrize("start", ["beginning", "end"])
async def test_a_group_whose_positions_were_all_pruned_starts_over_or_stops(cluster, monkeypatch, start):
    monkeypatch.setattr(scavenge, "sets_position", lambda marks: False)  # as in 74fe1e89
    projection = Projection(cluster, start=start)
    await restore_to_scavenged_time(cluster, projection, monkeypatch)
    if start == "end":
        with pytest.raises(HandlerFailed) as failed:
            await asyncio.wait_for(projection.member().run(), DEADLINE_S)
        assert failed.value.details["reason"] == "position_lost"
        await cluster.client.group("g").reset()
    await projection.catch_up()
    assert projection.applied == [0, 1, 2]


async def test_a_claim_overtakes_a_mark_that_has_outlasted_the_position(cluster):
    projection = Projection(cluster)
    await cluster.client.move_marks(0, [Mark(claim_mark("g"), 0, 10**9)])
    await cluster.append(1)
    await projection.catch_up()
    assert projection.applied == [1]


@pytest.mark.parametrize("query", [[Match()], None])
async def test_a_condition_from_before_a_restore_does_not_pass_over_new_events(cluster, query):
    async def condition():
        page = await cluster.client.read_tag("t", query=query)
        return Condition([], page.last_number, history=page.history)

    await cluster.append(1, stream="{t}")
    await cluster.back_up()
    await cluster.append(2, stream="{t}")
    stale = await condition()
    await cluster.restore()
    await cluster.append(3, stream="{t}")
    with pytest.raises(ConditionFailed, match="before a restore"):
        await cluster.client.append("{t}", NewEvent.json("T"), fail_if=stale)
    await cluster.client.append("{t}", NewEvent.json("T"), fail_if=await condition())
