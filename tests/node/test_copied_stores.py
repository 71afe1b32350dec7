"""A store that is put back from a copy rejects the positions that it lacks, and one that was moved none."""

import asyncio
import shutil
import subprocess
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from pathlib import Path

import msgspec
import pytest

from allsource import NewEvent, RetentionPolicy, StorageFault, Timer, open_repository
from allsource.cli.app import run
from allsource.repository.api import feed_of
from allsource.storage.model.history import CONTINUED, Fork
from allsource.storage.model.log import PartitionState
from allsource.storage.model.reads.subscriptions import EventSource
from allsource.storage.model.recovery import copies, restores
from allsource.storage.model.recovery.copies import SUSPENDING_HISTORY, next_start
from allsource.storage.model.recovery.restores import Facts, Site
from tests.support.cursors import check_cursors, cursors, follow, write
from tests.support.nodes import Nodes, settings_in

pytestmark = pytest.mark.long


@pytest.fixture(params=[0, 1, 3], ids=["embedded", "one node", "three nodes"])
def opened(request, tmp_path):
    """Opens a store whose files are all in the directory `data`."""
    (data := tmp_path / "data").mkdir()
    if not request.param:
        return lambda: open_repository(f"rocksdb://{data}")
    settings = settings_in(data, request.param, partitions=1)

    @asynccontextmanager
    async def cluster():
        async with Nodes(settings) as nodes, nodes.client() as client:
            yield client

    return cluster


def move(directory):
    """Replace the files with copies, as a move to another disk does."""
    shutil.copytree(directory, copy := directory.with_name("moving"))
    shutil.rmtree(directory)
    copy.rename(directory)


@pytest.fixture
def reboot(monkeypatch):
    """A function after which the machine has started again. All files look like the same ones."""
    boots = []
    monkeypatch.setattr("allsource.storage.rocksdb.storage.site_of", lambda _: Site("", str(len(boots))))
    return lambda: boots.append(None)


def timeout(hours):
    return [Timer("timeout", timedelta(hours=hours), NewEvent.json("TimedOut"))]


async def fires(store, stream):
    await store.append(stream, [], timers=timeout(0))
    async with asyncio.timeout(60), store.subscribe(stream=stream) as events:
        return (await anext(aiter(events))).type == "TimedOut"


async def until(condition):
    async with asyncio.timeout(60):
        while not await condition():  # noqa: ASYNC110
            await asyncio.sleep(0.02)


alone = pytest.mark.parametrize("opened", [0, 1], ids=["embedded", "one node"], indirect=True)


@pytest.mark.parametrize("how", ["files", "disk snapshot"])
async def test_a_cursor_raises_only_if_the_copy_lacks_its_events(opened, tmp_path, request, how):
    data, saved = tmp_path / "data", tmp_path / "saved"
    reboot = request.getfixturevalue("reboot") if how == "disk snapshot" else None
    async with opened() as store:
        await write(store.append, "old", 2)
        kept = await cursors(store)
    shutil.copytree(data, saved)
    async with opened() as store:
        await write(store.append, "lost", 2)
        lost = await cursors(store)
    shutil.rmtree(data)
    shutil.copytree(saved, data)
    if reboot:
        reboot()
        forget_starts(data)
    async with opened() as store:
        await write(store.append, "new", 3)
        await check_cursors(store, kept, lost)


async def test_a_moved_store_keeps_its_cursors_and_reports_no_loss_of_other_streams(opened, tmp_path):
    async with opened() as store:
        await store.append("other", [NewEvent.json("T"), NewEvent.json("T")])
        await store.truncate("other", 3)
        await write(store.append, "old", 1)
        kept = await cursors(store)
    move(tmp_path / "data")
    async with opened() as store:
        await write(store.append, "new", 1)
        assert (await follow(store, {}, after=kept[0]))[0] == ["new"]
        assert (await follow(store, {"prefix": "order-"}, on_deleted="raise"))[0] == ["old", "new"]


@pytest.mark.parametrize("has_work", [True, False])
async def test_a_copy_suspends_timers_and_retention_once(opened, tmp_path, has_work):
    async with opened() as store:
        await store.append("order-1", NewEvent.json("Placed"), timers=timeout(1) if has_work else [])
    move(tmp_path / "data")
    async with opened() as store:
        if has_work:
            await until(store.is_retention_suspended)
            await store.resume_retention()
        assert await fires(store, "order-2")
    async with opened() as store:
        assert await fires(store, "order-3")
        assert not await store.is_retention_suspended()


@alone
async def test_a_copy_over_the_files_suspends_and_a_change_of_their_mode_does_not(opened, tmp_path):
    def shell(line):
        subprocess.run(line.split(), cwd=tmp_path, check=True)

    async with opened() as store:
        await store.append("order-1", NewEvent.json("Placed"), timers=timeout(1))
    shell("cp -a data saved")
    shell("chmod -R u+rw data")
    async with opened() as store:
        assert await fires(store, "order-2")
    shell("cp -a saved/. data")
    async with opened() as store:
        await until(store.is_retention_suspended)


def overwrite(saved, data):
    """Like `rsync -a --inplace`, which skips a file with the same size and time."""
    for file in saved.rglob("*"):
        target = data / file.relative_to(saved)
        if file.is_file() and not (target.exists() and stamp(file) == stamp(target)):
            shutil.copy2(file, target)


def stamp(file):
    return file.stat().st_size, file.stat().st_mtime_ns


def forget_starts(directory):
    """Release 0.13 had no such file."""
    for file in directory.rglob("STARTED"):
        file.unlink()


@alone
@pytest.mark.parametrize("taken", ["in the last run", "by 0.13", "by 0.13, which ran again", "and cp -r"])
async def test_a_copy_without_a_marker_of_its_own_suspends(opened, tmp_path, monkeypatch, taken):
    data, saved = tmp_path / "data", tmp_path / "saved"
    async with opened() as store:
        await store.append("order-1", NewEvent.json("Placed"), timers=timeout(1))
        if taken == "in the last run":
            copy_running(data, saved)
            await store.append("order-1", NewEvent.json("Paid"), cancel_timers=["timeout"])
    if taken != "in the last run":
        forget_starts(data)
        shutil.copytree(data, saved)
        async with opened() as store:
            await store.append("order-1", NewEvent.json("Paid"), cancel_timers=["timeout"])
    if taken == "by 0.13":
        monkeypatch.setattr("allsource.storage.files.site._has_later_start", lambda _: False)
    elif taken != "in the last run":
        forget_starts(data)
    if taken == "and cp -r":  # which sets no times
        for file in filter(Path.is_file, saved.rglob("*")):
            shutil.copyfile(file, data / file.relative_to(saved))
    else:
        overwrite(saved, data)
    async with opened() as store:
        await store.append("order-2", [], timers=timeout(1))
        await until(store.is_retention_suspended)


def copy_running(data, saved):
    """Copy again until no file has changed meanwhile."""
    while True:
        shutil.rmtree(saved, ignore_errors=True)
        with suppress(OSError):
            before = {file: stamp(file) for file in data.rglob("*")}
            shutil.copytree(data, saved)
            if before == {file: stamp(file) for file in data.rglob("*")}:
                return


@alone
async def test_a_copy_over_a_crashed_store_refuses_the_cursors_that_it_lacks(opened, tmp_path, monkeypatch):
    data, saved = tmp_path / "data", tmp_path / "saved"
    async with opened() as store:
        await write(store.append, "old", 2)
        kept = await cursors(store)
        copy_running(data, saved)
        await write(store.append, "lost", 2)
        lost = await cursors(store)
        monkeypatch.setattr(
            "allsource.storage.rocksdb.storage.renew_marker", lambda *_: None
        )  # as in a crash
    overwrite(saved, data)
    async with opened() as store:
        await write(store.append, "new", 3)
        await check_cursors(store, kept, lost)


async def test_a_crash_in_a_start_with_a_change_of_mode_and_a_rename_suspends_nothing(tmp_path):
    async with open_repository(f"rocksdb://{tmp_path}/old") as store:
        await store.append("order-1", NewEvent.json("Placed"), timers=timeout(1))
    data = (tmp_path / "old").rename(tmp_path / "data")
    (data / "db" / "MANIFEST-000999").touch()
    for _ in range(2):
        (data / "SYNCED").chmod(0o600)
        async with open_repository(f"rocksdb://{data}") as store:
            assert not await store.is_retention_suspended()


@alone
async def test_the_command_suspends_a_disk_snapshot(opened, tmp_path):
    async with opened() as store:
        await store.append("order-1", NewEvent.json("Placed"), timers=timeout(1))
        (directory,) = [str(file.parent) for file in tmp_path.rglob("FORMAT")]
        assert await asyncio.to_thread(run, ["retention", "suspend", directory]) != 0
    assert await asyncio.to_thread(run, ["retention", "suspend", directory]) == 0
    async with opened() as store:
        await until(store.is_retention_suspended)
        await store.resume_retention()
    async with opened() as store:
        assert await fires(store, "order-2")


@alone
@pytest.mark.parametrize("end", ["time", "new policy"])
async def test_after_a_reboot_timers_fire_and_retention_waits_for_a_while(opened, reboot, monkeypatch, end):
    monkeypatch.setattr("allsource.storage.upkeep.scheduler.INTERVAL_S", 0.01)
    monkeypatch.setattr("allsource.node.retention.service.PAUSE_US", 10_000)
    monkeypatch.setattr("allsource.node.retention.service.ROUND_INTERVAL_US", 10_000)
    refusals = []

    def waits(since, now_s):
        refusals.append(since)
        return restores.retention_waits(since, now_s)

    async def has_waited():
        return len(refusals) > 3

    async def has_expired():
        return len([event async for event in store.stream("log")]) == 1

    monkeypatch.setattr("allsource.storage.copies.retention_waits", waits)
    async with opened() as store:
        await store.set_retention([RetentionPolicy("log", max_count=1)])
    reboot()
    async with opened() as store:
        await store.append("log", [NewEvent.json("T") for _ in range(50)])
        assert await fires(store, "order-1")
        refusals.clear()
        await until(has_waited)
        assert not await has_expired()
        if end == "time":
            monkeypatch.setattr(restores, "RETENTION_WAIT_S", 0)
        else:
            await store.set_retention([RetentionPolicy(each, max_count=1) for each in ("log", "other")])
        await until(has_expired)


async def test_a_moved_node_that_has_followed_its_peers_suspends_nothing_later(tmp_path):
    nodes = Nodes(settings_in(tmp_path, 3, partitions=2))

    async def is_no_copy():
        return not nodes.running["n3"].parts.storage.get_meta(SUSPENDING_HISTORY)

    async with nodes:
        async with nodes.client("n1", "n2") as client:
            await client.append("order-1", NewEvent.json("Placed"), timers=timeout(1))
            await nodes.stop("n3")
            move(tmp_path / "n3")
            await nodes.ready()
            await nodes.start("n3")
            await until(is_no_copy)
        await nodes.stop()
        await nodes.start("n3", "n2")
        await nodes.ready()
        assert await is_no_copy()
        async with nodes.client("n2", "n3") as client:
            assert await fires(client, "order-2")
            assert not await client.is_retention_suspended()


async def test_a_repository_starts_a_history_only_in_a_copy_and_keeps_its_policies(tmp_path):
    data, source = tmp_path / "data", EventSource("partition", 0)
    for _ in range(2):
        async with open_repository(f"rocksdb://{data}") as events:
            await events.set_retention([RetentionPolicy("old-", max_count=1)])
            assert len(await feed_of(events).lineage(source)) == 1
    move(data)
    for _ in range(2):
        async with open_repository(f"rocksdb://{data}") as events:
            assert len(await feed_of(events).lineage(source)) == 2
            assert not events._engine.has_inherited_policies()


async def test_a_missing_store_is_not_restored(tmp_path):
    with pytest.raises(StorageFault, match="no checkpoint to restore"):
        await open_repository(f"rocksdb://{tmp_path}/mistyped?restore=true").__aenter__()
    assert not any(tmp_path.iterdir())


def test_a_fork_stays_due_until_the_log_grows():
    def start(last, files, last_index):
        states = {0: PartitionState(0, last_index=last_index)}
        return next_start(last, "r", Facts(Site(files, "")), states, 7)[0]

    copied = start(start(None, "original", 5), "copy", 5)
    assert copied.forks == start(copied, "copy", 5).forks == {0: Fork(5, 7, CONTINUED, is_intact=True)}
    assert not start(copied, "copy", 6).forks
    assert msgspec.to_builtins(copied)["forks"] == {0: (5, 7, CONTINUED, True)}, "as 0.13 reads it"


def test_a_long_lineage_gets_a_fork_for_a_copy_but_not_for_a_restart(monkeypatch):
    monkeypatch.setattr(copies, "RESTART_FORKS_MAX", 0)
    states = {0: PartitionState(0, last_index=5)}

    def start(last, *site):
        return next_start(last, "r", Facts(Site(*site)), states, 7)[0]

    first = start(None, "files", "boot")
    assert not start(first, "files", "next boot").forks
    assert start(first, "copy", "boot").forks
