"""The snapshots, idempotency keys, contexts and causes that a release stored (`programs/bank.py`)."""

import asyncio
import json
from contextlib import asynccontextmanager

import pytest

from allsource import Client, open_repository
from allsource.cli.app import run
from tests.releases.builds import WITH_COMMANDS, WITH_DATABASE, WITH_NAMESPACES
from tests.releases.programs import bank
from tests.releases.stores import BRANCH_TOKEN, config_with_users, reach, running, unpack
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.long
each_release = pytest.mark.parametrize("commit", WITH_COMMANDS)

TOTAL, VERSION = sum(bank.AMOUNTS), len(bank.AMOUNTS)


def recorded_in(commit, name, directory):
    return json.loads(unpack(commit, f"{name}.json", directory).read_text())


@asynccontextmanager
async def node_of(commit, directory):
    """Today's node on the release's data. Yields its repository, its address and its client secret."""
    async with running(config_with_users(unpack(commit, "node-commands", directory))) as (nodes, _):
        url, address, secret = reach(nodes.settings)
        async with open_repository(url) as store:
            yield store, address, secret


@pytest.fixture(
    params=[
        *((commit, name) for commit in WITH_COMMANDS for name in ("commands", "node-commands")),
        *(
            pytest.param((commit, "postgres-commands"), marks=pytest.mark.postgres)
            for commit in WITH_COMMANDS
        ),
        *(pytest.param((commit, "database"), marks=pytest.mark.postgres) for commit in WITH_DATABASE),
    ],
    ids="-".join,
)
def place(request):
    """A release, the name of a store in its archive, and `load_dump` if the store needs it."""
    is_dump = request.node.get_closest_marker("postgres")
    return *request.param, request.getfixturevalue("load_dump") if is_dump else None


@pytest.fixture
async def released(place, tmp_path):
    """The open store, what the release has read from it, and by account the store of its user."""
    commit, name, load_dump = place
    recorded = recorded_in(commit, name, tmp_path)
    if name == "node-commands":
        async with (
            node_of(commit, tmp_path) as (store, address, _),
            Client(address, secret=BRANCH_TOKEN, timeout_s=60) as branch,
        ):
            yield store, recorded, {**dict.fromkeys(bank.ACCOUNTS, store), bank.SCOPED_ACCOUNT: branch}
        return
    if name == "database":
        opening = Client(f"{await load_dump(commit, name)}&schema=bank", timeout_s=60)
    elif load_dump:
        opening = open_repository(f"{await load_dump(commit, name)}&schema=commands")
    else:
        opening = open_repository(f"rocksdb://{unpack(commit, name, tmp_path)}")
    async with opening as store:
        yield store, recorded, dict.fromkeys(bank.ACCOUNTS, store)


async def without_snapshots(store):
    """Even a duplicate command loads the state, and so may take a snapshot."""
    return {name: held for name, held in (await bank.contents(store)).items() if "snapshots-" not in name}


async def check_that_an_append_in_a_context_is_a_retry_in_any_context(store, recorded, commit):
    for actor in ("ada", "grace"):
        result = await bank.place_order(store, actor)
        assert (result.duplicate, bank.summary(result)) == (True, recorded["order"])
    assert await bank.contents(store) == recorded["contents"]
    assert [(event.type, json.loads(event.metadata)) async for event in store.find(["actor:ada"])] == [
        ("Placed", {"actor": "ada"}),
        ("Noted", {"actor": "ada", "source": "shop"}),
        ("Due", {"actor": "ada"}),
    ]
    (timer,) = await store.timers("order-1")
    of_append = {"customer:7"} if commit in WITH_NAMESPACES else set()  # since 0.13
    assert (timer.name, set(timer.labels)) == ("pending", {"urgent", "actor:ada", *of_append})
    assert json.loads(timer.event.metadata) == {"actor": "ada"}


async def check_that_a_wrong_snapshot_changes_no_state(store):
    statement, version = await bank.aggregate(store, bank.Statement).load("statement-1")
    assert (statement.lines, statement.total, version) == (VERSION, TOTAL, VERSION)


async def check_that_snapshots_are_events(store, recorded, users):
    for stream, user in users.items():
        await bank.aggregate(user).load(stream)
        name = recorded["accounts"][stream]["snapshots"]
        assert name.startswith(f"{stream}~" if stream == bank.SCOPED_ACCOUNT else "snapshots-")
        assert [
            (event.type, event.json(), json.loads(event.metadata)["version"])
            for event in await bank.events_of(store, name)
        ] == [("Snapshot", {"balance": 15}, 4), ("Snapshot", {"balance": TOTAL}, VERSION)]


@pytest.mark.usefixtures("keeping_superseded_snapshots")
async def test_the_store_opens_whole_with_its_contexts_and_snapshots(released, place):
    """The checks share a store, because none changes what a later one reads."""
    store, recorded, users = released
    assert await bank.contents(store) == recorded["contents"]
    await check_that_an_append_in_a_context_is_a_retry_in_any_context(store, recorded, place[0])
    await check_that_snapshots_are_events(store, recorded, users)
    await check_that_a_wrong_snapshot_changes_no_state(store)


@pytest.mark.parametrize("name", ["commands", "node-commands/a"])
@each_release
def test_the_files_are_intact(commit, name, tmp_path):
    assert run(["verify", "--data-dir", str(unpack(commit, name, tmp_path))]) == 0


async def test_a_load_gives_the_state_that_the_events_fold_to(released):
    _, _, users = released
    for stream, user in users.items():
        accounts = bank.aggregate(user)
        assert await accounts.load(stream) == (bank.Account(TOTAL), VERSION)
        await accounts.update(stream, lambda account: bank.Booked(account.balance), key="a new key")
        assert await accounts.load(stream) == (bank.Account(2 * TOTAL), VERSION + 1)


async def test_an_erasure_deletes_the_snapshots_of_the_release(released, monkeypatch):
    monkeypatch.setattr("allsource.node.retention.rounds.PAUSE_US", 50_000)
    store, recorded, users = released
    for stream in users:
        name = recorded["accounts"][stream]["snapshots"]
        assert await bank.events_of(store, name)
        await store.erase(stream)
        async with asyncio.timeout(DEADLINE_S):
            while await bank.events_of(store, name):  # noqa: ASYNC110
                await asyncio.sleep(0.05)


async def test_a_new_snapshot_supersedes_those_of_the_release(released):
    store, _, users = released
    for stream, user in users.items():
        accounts = bank.aggregate(user)
        await accounts.update(stream, lambda account: bank.Booked(1), key="a new key")
        await accounts.take(stream)
        async with asyncio.timeout(DEADLINE_S):
            while len(await bank.events_of(store, accounts.stream_of(stream))) > 1:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        assert await accounts.load(stream) == (bank.Account(TOTAL + 1), VERSION + 1)


async def test_a_command_with_a_stored_key_is_a_duplicate(released):
    store, recorded, users = released
    before = await without_snapshots(store)
    for stream, user in users.items():
        results = await bank.run_commands(user, stream)
        assert [result.duplicate for result in results] == [True] * 4
        assert list(map(bank.summary, results)) == recorded["accounts"][stream]["results"]
    assert await without_snapshots(store) == before


@each_release
@pytest.mark.usefixtures("keeping_superseded_snapshots")
async def test_a_handler_with_causation_repeats_nothing_that_the_release_stored(commit, tmp_path):
    recorded = recorded_in(commit, "node-commands", tmp_path)
    async with node_of(commit, tmp_path) as (store, address, secret):
        (result,) = await asyncio.wait_for(bank.bill(address, secret, "billing-again"), 120)
        assert (result.duplicate, bank.summary(result)) == (True, recorded["invoice"])
        assert await bank.contents(store) == recorded["contents"]
        cause = str((await store.read_stream("order-1"))[0].uuid)
        (billed,) = [event async for event in store.find([f"correlation:{cause}"])]
        (timer,) = await store.timers("invoice-1")
    assert (billed.type, timer.name) == ("Billed", "expire")
    for event in (billed, timer.event):
        assert json.loads(event.metadata) == {
            "causation_id": cause,
            "causation_stream": "order-1",
            "causation_version": 1,
            "correlation_id": cause,
        }
