"""The timers, labels and deletions that a release stored keep their state, and so do its application's
outbox and read model."""

import asyncio
import json
import subprocess
import sys

import pytest

from allsource import NewEvent, StreamDeleted, TimerFired, open_repository
from allsource.cli.control.cluster import write_config
from tests.releases.builds import PROGRAMS, WITH_DATABASE, WITH_TABLES, alternating
from tests.releases.stores import CLUSTERS, SETTINGS, running, unpack

pytestmark = pytest.mark.process


async def check_timers(store):
    assert [event.data async for event in store.find(["customer:1"])] == [b'"fired"']
    (pending,) = await store.timers("order-1")
    assert (pending.name, pending.due.year, pending.labels) == ("pending", 3000, ("customer:1",))
    with pytest.raises(TimerFired):
        await store.append("order-1", NewEvent.json("Paid"), cancel_timers=["fired"])
    await store.append("order-1", NewEvent.json("Paid"), cancel_timers=["cancelled", "pending"])
    assert await store.timers("order-1") == []


async def test_a_timer_stays_fired_cancelled_or_pending(case):
    address = f"rocksdb://{case('0.4-repository')}"  # `programs/write_timers.py` wrote it
    async with open_repository(address) as store:
        await check_timers(store)


@pytest.mark.parametrize("backend", ["rocksdb", "postgres"])
@pytest.mark.parametrize("commit", WITH_TABLES)
async def test_timers_and_deletions_of_log_format_5_are_kept(commit, backend, load_dump, tmp_path):
    if backend == "rocksdb":
        address = f"rocksdb://{unpack(commit, 'features', tmp_path)}"
    else:
        address = f"{await load_dump(commit, 'postgres-features')}&schema=features"
    async with open_repository(address) as store:
        await check_timers(store)
        left = [event async for event in store.read_all() if event.type == "Noted"]
        found = sorted((one.stream, one.version, None if one.erased else one.json()) for one in left)
        erased = [("erased", version, None if version % 2 else version) for version in range(1, 2002)]
        assert found == [*erased, ("truncated", 3, 3)]
        assert (await store.append("deleted", NewEvent.json("Later"))).streams[0].last_version == 4
        with pytest.raises(StreamDeleted):
            await store.append("closed", NewEvent.json("Later"))


@pytest.mark.parametrize(
    ("commit", "name"), alternating(WITH_TABLES, "application", "postgres-application")
)
async def test_an_application_continues_with_its_outbox_and_its_read_model(
    commit, name, load_dump, tmp_path
):
    directory = unpack(commit, name, tmp_path)
    url = (
        await load_dump(commit, f"{name}/shop") if "postgres" in name else f"sqlite:///{directory}/shop.db"
    )
    async with running(write_config(directory, CLUSTERS[1], **SETTINGS)) as (nodes, _):
        (node,), secret = nodes.settings.nodes, nodes.settings.client_secret
        await finish_application(url, secret, f"{node.host}:{node.port}")


@pytest.mark.parametrize("commit", WITH_DATABASE)
async def test_an_application_continues_on_one_database(commit, load_dump):
    url = await load_dump(commit, "database")
    await finish_application(url, "", url)


async def finish_application(url, secret, address):
    line = [sys.executable, PROGRAMS / "use_tables.py", "finish", url, secret, address]
    done = await asyncio.to_thread(subprocess.run, line, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == {
        "total": 511,
        "rows": 0,
        "held": [["order-held", "wrong_expected_version", 1]],
        "amounts": {
            "order-counted": [1, 2, 32, 64],
            "order-held": [8, 16],
            "order-parked": [4],
            "order-ready": [128, 256],
        },
        "labelled": ["order-ready"],
        "timers": {"order-stored": 0, "order-ready": 1},
    }
