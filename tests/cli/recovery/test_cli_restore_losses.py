"""After a restore, a replay reports deleted events, but no removed snapshots (rule 128)."""

import asyncio
from contextlib import closing

import pytest

from allsource import Client, EventsDeleted, NewEvent
from allsource.cli.app import run
from allsource.config.load import load_settings
from allsource.storage.files.directory import claim_existing
from allsource.storage.model.cleanup.scavenge import Scavenge
from allsource.storage.model.history import CONTINUED
from allsource.storage.model.log import forks_in
from allsource.storage.model.partition import partition_of
from allsource.storage.model.recovery.forced import forced
from allsource.storage.model.times import rfc3339
from allsource.storage.postgres.target import parse_target
from allsource.storage.rocksdb.storage import RocksStorage
from allsource.typed import Aggregate, Typed
from tests.storage.deletion_contract import catch_up
from tests.storage.scavenge_contract import ALWAYS
from tests.support.backups import Site, logs_in
from tests.support.snapshots import Sum
from tests.support.trading import PARTITIONS, running
from tests.typed.orders import OrderPaid, order_types
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.long

PAYMENTS = 4


@pytest.fixture(autouse=True)
def _commands_in_threads(monkeypatch):
    monkeypatch.setattr("allsource.cli.loop._until_signal", lambda main, received: main)


async def succeed(*words):
    assert await asyncio.to_thread(run, list(map(str, words))) == 0


async def pay(client, *store):
    """Append payments, each with a snapshot, and let the `store` remove the superseded ones."""
    orders = Typed(client, order_types())
    sums = Aggregate(orders, Sum, Sum.after, schema_version=1)
    for _ in range(PAYMENTS):
        await orders.append("order", OrderPaid(1))
        await sums.take("order")
    await succeed("scavenge", "--wait", *store)
    assert len([each async for each in client.scan(prefix=sums.stream_of("order"))]) == 1


async def replay(client):
    """How many payments a new subscription gets. Raises `EventsDeleted`."""
    events, _ = await catch_up(client.subscribe(on_deleted="raise"))
    return sum(event.stream == "order" for event in events)


async def replay_restored(site):
    async with running(load_settings(site.new)) as nodes, nodes.client() as client:
        return await replay(client)


async def now(client):
    return rfc3339((await client.append("clock", NewEvent.json("T"))).timestamp_us)


@pytest.fixture
def site(tmp_path, capsys):
    return Site(tmp_path, capsys)


@pytest.mark.parametrize("source", ["backup", "until", "checkpoint", "checkpoint as a directory"])
async def test_removed_snapshots_are_no_loss_in_a_restored_cluster(site, tmp_path, source):
    async with running(load_settings(site.old)) as site.nodes, site.nodes.client() as client:
        await pay(client, "--config", site.old)
        point = await now(client)
        if source == "until":  # the record that explains the earlier gaps is superseded
            await pay(client, "--config", site.old)
        site.scavenge()
        if source in ("backup", "until"):
            await site.backup()
        else:
            await succeed("checkpoint", "c", "--config", site.old)
    checkpoint = site.old.parent / "n1/checkpoints/c"
    if source == "checkpoint as a directory":
        async with await restored_directory(checkpoint, tmp_path / "store") as client:
            assert await replay(client) == PAYMENTS
        return
    arguments = {"backup": [site.dest], "until": [site.dest, "--until", point], "checkpoint": [checkpoint]}
    status, said = site.command("restore", *arguments[source], "--into", site.new)
    assert status == 0, said
    assert await replay_restored(site) == PAYMENTS


async def restored_directory(backup, path):
    await succeed("restore", backup, "--data-dir", path)
    return Client(f"rocksdb://{path}")


async def test_removed_snapshots_are_no_loss_in_a_restored_directory(tmp_path):
    url, backup = f"rocksdb://{tmp_path}/old", tmp_path / "backup"
    async with Client(url) as client:
        await pay(client, "--node", url)
    with closing(RocksStorage(claim_existing(tmp_path / "old"))) as storage:
        for partition in range(storage.partition_count):
            list(Scavenge(storage, partition, storage.load(partition).hard.commit, ALWAYS).steps())
    await succeed("backup", backup, "--node", url)
    async with await restored_directory(backup, tmp_path / "new") as client:
        assert await replay(client) == PAYMENTS


async def test_removed_snapshots_are_no_loss_in_a_restored_database(postgres_server, own_url):
    async with Client(own_url, timeout_s=DEADLINE_S) as client:
        await pay(client, "--node", own_url)
    schema = parse_target(own_url).schema
    postgres_server.psql(postgres_server._run("pg_dump", "-c", "-n", schema, postgres_server.dsn))
    async with Client(own_url, timeout_s=DEADLINE_S) as client:
        assert await replay(client) == PAYMENTS


async def test_events_that_a_deletion_after_the_point_has_removed_are_a_loss(site):
    async with running(load_settings(site.old)) as site.nodes, site.nodes.client() as client:
        for _ in range(PAYMENTS):
            await client.append("order", NewEvent.json("T"))
        point = await now(client)
        await client.truncate("order", PAYMENTS)
        site.scavenge()
        await site.backup()
    assert site.restore("--until", point, "--undelete")[0] == 0
    with pytest.raises(EventsDeleted):
        await replay_restored(site)


async def test_a_restore_to_before_a_forced_recovery_keeps_its_doubt(site):
    partition = partition_of("order", PARTITIONS)
    async with running(load_settings(site.old)) as site.nodes, site.nodes.client() as client:
        for _ in range(PAYMENTS):
            await client.append("order", NewEvent.json("T"))
        await client.truncate("order", PAYMENTS)
        point = await now(client)
        await client.append("order", NewEvent.json("T"))
        site.scavenge()
    with closing(RocksStorage(claim_existing(site.old.parent / "n1"))) as storage:
        state = storage.load(partition)
        voters = state.configurations[-1].configuration.voters
        storage.write([forced(state, voters, "a test", history=77, cause=CONTINUED)])
        storage.sync()
    async with running(load_settings(site.old)) as site.nodes:
        await site.backup()
    assert site.restore("--until", point)[0] == 0
    forks = [forks_in(state.configurations)[-1] for state, _ in logs_in(site.new.parent / "n1")]
    assert [p for p, fork in enumerate(forks) if not fork.is_complete] == [partition]
