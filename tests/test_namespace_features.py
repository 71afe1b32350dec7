"""A namespace's user needs no further grant for any feature inside it, and can use none outside it."""

import asyncio
import sqlite3
from contextlib import ExitStack, closing, nullcontext
from dataclasses import dataclass
from datetime import timedelta

import pytest
from eventsourcing import domain
from eventsourcing.application import Application
from eventsourcing.system import ProcessApplication

from allsource import AccessDenied, Condition, Mark, Match, NewEvent, Park, SqliteTable, Timer
from allsource.cli.transfer.destination import Destination
from allsource.outbox import Relay
from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names.import_marks import STREAM_MARKS, stream_digest
from allsource.typed import Aggregate, EventTypes, Typed
from tests.node.users import token_of
from tests.outbox.shop import Shop
from tests.support.http_workers import call
from tests.support.teams import Teams, started
from tests.waiting import DEADLINE_S


@pytest.fixture
def teams(tmp_path, capsys):
    with ExitStack() as stack:
        yield Teams(stack, tmp_path, capsys)


def event():
    return NewEvent.json("T", 1)


@dataclass(frozen=True)
class Count:
    total: int = 0


async def commands_and_snapshots(teams, client, prefix):
    types = EventTypes()
    types.register("Added")(Count)
    counts = Aggregate(
        Typed(client, types), Count, lambda was, one: Count(was.total + one.total), schema_version=1
    )
    for stream in (f"{prefix}1", f"{{{prefix}7}}/cart"):
        await counts.update(stream, lambda _: Count(2), key="request", fingerprint="2")
        for decided in (None, Count(3)):
            assert await counts.update(stream, lambda _, d=decided: d, key="without effect") is None
        assert await counts.take(stream) == await counts.load(stream) == (Count(2), 1)
    for start in ("snapshots-", "snapshots-("):
        (snapshots,) = await client.list_streams(prefix=start + prefix)
        await client.delete(snapshots.stream)


async def conditions_and_tags(teams, client, prefix):
    unique = Condition([Match(labels=["email:a"])])
    await client.append(f"{prefix}user-{{{prefix}users}}-7", event(), labels=["email:a"], fail_if=unique)
    assert (await client.read_tag(f"{prefix}users")).last_number == 1


async def marks(teams, client, prefix):
    await client.move_marks(0, [Mark(f"{prefix}mailer", 5, 0)])
    assert (await client.read_mark(0, f"{prefix}mailer")).position == 5


async def timers(teams, client, prefix):
    await client.append(f"{prefix}1", [], timers=[Timer(name, timedelta(1), event()) for name in "ab"])
    await client.append(f"{prefix}1", [], cancel_timers=["a"])
    assert [timer.name for timer in await client.timers(f"{prefix}1")] == ["b"]


async def schedules(teams, client, prefix):
    schedule = client.schedule(f"{prefix}ticks", "* * * * * *", type="Tick")
    async with started(schedule), client.subscribe(prefix=schedule.stream) as events:
        assert (await anext(aiter(events))).type == "Tick"


async def subscriptions(teams, client, prefix):
    await asyncio.to_thread(teams.add, f"{prefix}1", 1)
    for ordered in (False, True):
        async with client.subscribe(prefix=prefix, ordered=ordered) as events:
            assert (await anext(aiter(events))).stream == f"{prefix}1"


async def groups(teams, client, prefix, ordered=False):
    await asyncio.to_thread(teams.add, f"{prefix}1", 1)
    calls, group = asyncio.Queue(), client.group(f"{prefix}g")
    errors = [Park("not yet")]

    @client.consumer(group.name, prefix=prefix, ordered=ordered)
    async def handle(one, context):
        calls.put_nowait(one)
        if errors:
            raise errors.pop()

    await group.resume()
    async with started(handle):
        while not await group.parked():  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await group.replay()
        await calls.get(), await calls.get()
    await group.reset()
    assert (await group.state()).lag
    await group.delete()


async def ordered_groups(teams, client, prefix):
    await groups(teams, client, prefix, ordered=True)


async def read_models(teams, client, prefix):
    await asyncio.to_thread(teams.add, f"{prefix}1", 1)
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute("CREATE TABLE seen (stream)")

        @client.read_model(f"{prefix}model", table=SqliteTable(database), prefix=prefix)
        async def model(one, connection):
            connection.execute("INSERT INTO seen VALUES (?)", [one.stream])

        def clear(connection):
            connection.execute("DELETE FROM seen")

        await model.rebuild(clear)
        async with started(model):
            await client.group(f"{prefix}model").caught_up()
        assert database.execute("SELECT * FROM seen").fetchall() == [(f"{prefix}1",)]


async def http_workers(teams, client, prefix):
    await asyncio.to_thread(teams.add, f"{prefix}1", 1)
    async with teams.http() as http:
        path = f"/v1/groups/{prefix}g/members"
        path += "/" + (await call(http, "POST", path, {"prefixes": [prefix]}))["member"]
        while not (batch := (await call(http, "POST", f"{path}/fetch"))["batch"]):
            pass
        await call(http, "POST", f"{path}/ack", {"batch": batch})
        await call(http, "DELETE", path)


async def idempotency_keys(teams, client, prefix):
    async with teams.http(**{"Idempotency-Key": "k"}) as http:
        path, body = f"/v1/streams/{prefix}1", {"events": [{"type": "T", "data": 1}]}
        assert [(await call(http, "POST", f"{path}/events", body))["last_version"] for _ in "ab"] == [1, 1]
        assert await call(http, "DELETE", path) == await call(http, "DELETE", path)


FEATURES = [
    *(commands_and_snapshots, conditions_and_tags, marks, timers, schedules, subscriptions),
    *(groups, ordered_groups, read_models, http_workers, idempotency_keys),
]


@pytest.mark.parametrize("use", FEATURES)
async def test_a_feature_works_inside_and_not_outside(teams, use):
    async with teams.client() as client, asyncio.timeout(DEADLINE_S):
        await use(teams, client, "shop-")
        with pytest.raises(AccessDenied, match="Use a name that begins with 'shop-'"):
            await use(teams, client, "bank-")


async def test_a_relay_has_its_marks_in_the_namespace(teams, tmp_path):
    outbox = Shop(f"sqlite:///{tmp_path}/shop.db")
    async with teams.client() as shop, teams.client("bank") as bank, teams.node.client() as operator:
        for client in (shop, operator, shop):
            outbox.append("shop-1", "Placed")
            await Relay(client, outbox.url, once=True).run()
        assert (await shop.stream_info("shop-1")).current_version == 3
        assert outbox.sql("SELECT substr(outbox, 1, 12) FROM allsource_outbox_relay") == [("shop-outbox:",)]
        with pytest.raises(AccessDenied, match="outside the user's namespace"):
            await Relay(bank, outbox.url, once=True).run()


class Account(domain.Aggregate):
    pass


@pytest.mark.parametrize("prefix", ["shop-", "bank-"])
def test_the_eventsourcing_library(teams, prefix):
    class Bank(Application):
        name, is_snapshotting_enabled = f"{prefix}Bank", True

    class Audit(ProcessApplication):
        name = f"{prefix}Audit"

        def policy(self, domain_event, processing_event):
            processing_event.collect_events(Account())

    env = {
        "PERSISTENCE_MODULE": "allsource.eventsourcing",
        "ALLSOURCE_URL": f"allsource://{teams.node.address}",
        "ALLSOURCE_SECRET": token_of("shop").text,
    }
    outcome = nullcontext() if prefix == "shop-" else pytest.raises(Exception, match="begins with 'shop-'")
    with closing(Bank(env)) as bank, closing(Audit(env)) as audit, outcome:
        bank.save(account := Account())
        bank.take_snapshot(account.id)
        assert bank.repository.get(account.id) == account
        audit.follow(bank.name, bank.notification_log)
        audit.pull_and_process(bank.name)
        assert audit.recorder.max_tracking_id(bank.name) == 1


def test_why(teams):
    for stream, status in (("shop-1", 0), ("bank-1", 1)):
        teams.add(stream, 1)
        assert teams.run("why", stream, 1)[0] == status


def test_export_and_import(teams, tmp_path, capsys):
    for stream in ("shop-1", "shop-2", "{shop-3}/cart", "bank-1"):
        teams.add(stream, 1, 2)
    teams.db.append("shop-1", [], timers=[Timer("a", timedelta(1), event())])
    teams.db.truncate("shop-2", before=2)
    assert teams.run("export", tmp_path / "other", "--prefix", "bank-")[0] == 1
    teams.export("--prefix", "shop-", "--prefix", "{shop-")
    with ExitStack() as stack:
        target = Teams(stack, tmp_path, capsys)
        target.add("shop-2", 0)
        assert "5 events imported" in target.load("--behind", "--new-times")
        assert "0 events" in target.load("--behind", "--new-times")
        assert [list(target.data(each).values()) for each in ("shop-1", "shop-2")] == [[1, 2], [0, 2]]
        assert len(target.db.timers("shop-1")) == 1
        kept = target.db.read_mark(partition_of("shop-2", 2), f"import:kept/{stream_digest('shop-2')}")
        assert kept.position == 1
        target.user = "bank"
        target.load("--new-times", status=1)
    teams.db.delete("{shop-3}/cart")
    teams.load("--undelete", "--new-times")
    assert teams.data("{shop-3}/cart") == {3: 1, 4: 2}


@pytest.mark.parametrize("kind", STREAM_MARKS)
async def test_a_team_shares_the_import_marks_of_its_streams_only_with_operators(teams, kind):
    name, partition = kind + stream_digest("shop-1"), partition_of("shop-1", 2)
    own = next(each for n in range(99) if partition_of(each := f"bank-{n}", 2) == partition)
    async with teams.client() as shop, teams.client("bank") as bank, teams.node.client() as operator:
        await Destination(shop, 2).move_marks(partition, (Mark(name, 3, 1),), "shop-1")
        for stream in ("", "shop-1", own):
            with pytest.raises(AccessDenied):
                await Destination(bank, 2).move_marks(partition, (Mark(name, 0, 2),), stream)
            with pytest.raises(AccessDenied):
                await Destination(bank, 2).mark(partition, name, stream)
        for client in (shop, operator):
            assert (await Destination(client, 2).mark(partition, name, "shop-1")).position == 3
