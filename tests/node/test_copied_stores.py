"""A store that is put back from a copy rejects the positions that it lacks, and one that was moved none."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import asynccontextmanager
from datetime import timedelta

import pytest

from allsource import NewEvent, RetentionPolicy, StorageFault, Timer, open_repository
from allsource.storage.embedded.stream_repository import feed_of
from allsource.storage.model.history import CONTINUED, Fork
from allsource.storage.model.log import PartitionState
from allsource.storage.model.reads.subscriptions import EventSource
from allsource.storage.model.recovery import copies
from allsource.storage.model.recovery.copies import Site, next_start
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
        nodes = Nodes(settings)
        await nodes.start()
        try:
            await nodes.ready()
            async with nodes.client() as client:
                yield client
        finally:
            await nodes.stop()

    return cluster


def move(directory):
    """Replace the files with copies, as a move to another disk does."""
    shutil.copytree(directory, copy := directory.with_name("moving"))
    shutil.rmtree(directory)
    copy.rename(directory)


@pytest.mark.parametrize("how", ["files", "disk snapshot"])
async def test_a_cursor_raises_only_if_the_copy_lacks_its_events(opened, tmp_path, monkeypatch, how):
    data, saved, boot = tmp_path / "data", tmp_path / "saved", tmp_path / "boot"
    if how == "disk snapshot":  # the files look the same, and the machine has started again
        monkeypatch.setattr(
            "allsource.storage.rocksdb.storage.site_of", lambda _: Site("", boot.read_text())
        )
        boot.write_text("first")
    async with opened() as store:
        await write(store.append, "old", 2)
        kept = await cursors(store)
    shutil.copytree(data, saved)
    async with opened() as store:
        await write(store.append, "lost", 2)
        lost = await cursors(store)
    shutil.rmtree(data)
    shutil.copytree(saved, data)
    boot.write_text("second")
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
    def timeout(hours):
        return [Timer("timeout", timedelta(hours=hours), NewEvent.json("TimedOut"))]

    async def fires(store, stream):
        await store.append(stream, [], timers=timeout(0))
        async with asyncio.timeout(60), store.subscribe(stream=stream) as events:
            return (await anext(aiter(events))).type == "TimedOut"

    async with opened() as store:
        await store.append("order-1", NewEvent.json("Placed"), timers=timeout(1) if has_work else [])
    move(tmp_path / "data")
    async with opened() as store:
        if has_work:
            async with asyncio.timeout(60):
                while not await store.is_retention_suspended():  # noqa: ASYNC110
                    await asyncio.sleep(0.02)
            await store.resume_retention()
        assert await fires(store, "order-2")
    async with opened() as store:
        assert await fires(store, "order-3")
        assert not await store.is_retention_suspended()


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
            assert not events._has_inherited_policies()


async def test_a_missing_store_is_not_restored(tmp_path):
    with pytest.raises(StorageFault, match="no checkpoint to restore"):
        await open_repository(f"rocksdb://{tmp_path}/mistyped?restore=true").__aenter__()
    assert not any(tmp_path.iterdir())


def test_a_fork_stays_due_until_the_log_grows():
    def start(last, files, last_index):
        return next_start(last, "r", Site(files, ""), {0: PartitionState(0, last_index=last_index)}, 7)

    copied = start(start(None, "original", 5), "copy", 5)
    assert copied.forks == start(copied, "copy", 5).forks == {0: Fork(5, 7, CONTINUED, is_intact=True)}
    assert not start(copied, "copy", 6).forks


def test_a_long_lineage_gets_a_fork_for_a_copy_but_not_for_a_restart(monkeypatch):
    monkeypatch.setattr(copies, "RESTART_FORKS_MAX", 0)
    states = {0: PartitionState(0, last_index=5)}
    first = next_start(None, "r", Site("files", "boot"), states, 7)
    assert not next_start(first, "r", Site("files", "next boot"), states, 7).forks
    assert next_start(first, "r", Site("copy", "boot"), states, 7).forks
