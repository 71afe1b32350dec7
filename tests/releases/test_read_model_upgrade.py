"""Workers of the previous release and of today share a group with a table, and replace each other in both
directions. Today's also continue the groups that 0.12 has left."""

import asyncio
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing
from itertools import count

import pytest

from allsource import NewEvent
from allsource.cluster.consumer_groups import coordinator
from allsource.common.groups.erasure_progress import erasure_progress
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.partition import partition_of
from allsource.testing.node import MemoryNode
from tests.releases.builds import PREVIOUS, PROGRAMS, RELEASE_0_12, build_of
from tests.waiting import DEADLINE_S, until

pytestmark = [pytest.mark.process, pytest.mark.long]


async def test_each_event_takes_effect_once_through_a_rolling_change_and_kills(tmp_path, monkeypatch):
    monkeypatch.setattr(coordinator, "SESSION_US", 3_000_000)
    pythons = {"consumer": build_of(PREVIOUS).python, "read_model": [sys.executable]}
    appended, is_done = [], asyncio.Event()

    def start(style):
        arguments = [PROGRAMS / "count_events.py", style, node.address, node.secret, tmp_path / "db"]
        process = stack.enter_context(subprocess.Popen([*pythons[style], *arguments]))
        stack.callback(process.kill)
        return process

    async def until_applied_by(style):
        query = "SELECT count(*) FROM applied WHERE style = ?"
        (before,) = db.execute(query, [style]).fetchone()
        await until(lambda: db.execute(query, [style]).fetchone()[0] > before + 10, pause_s=0.05)

    async def load(client):
        while not is_done.is_set():
            appended.append(number := len(appended))
            await client.append(f"s-{number % 16}", NewEvent.json("T", number))
            await asyncio.sleep(0.02)

    with ExitStack() as stack:
        node = stack.enter_context(MemoryNode(partitions=2))
        db = stack.enter_context(closing(sqlite3.connect(tmp_path / "db", timeout=60)))
        db.executescript("PRAGMA journal_mode = WAL; CREATE TABLE applied (number, style)")
        async with node.client(timeout_s=60) as client, asyncio.TaskGroup() as tasks:
            loading, worker = tasks.create_task(load(client)), start("consumer")
            await until_applied_by("consumer")
            for style, end in (("read_model", "terminate"), ("consumer", "kill"), ("read_model", "kill")):
                former, worker = worker, start(style)
                await until_applied_by(style)
                getattr(former, end)()
                await asyncio.to_thread(former.wait, DEADLINE_S)
            is_done.set()
            await loading
            await client.group("g").caught_up(timeout_s=DEADLINE_S)
        assert sorted(number for (number,) in db.execute("SELECT number FROM applied")) == appended


async def test_a_worker_handles_the_erasures_that_release_0_12_has_passed_over(tmp_path):
    pythons = {"read_model": build_of(RELEASE_0_12).python, "forgetting": [sys.executable]}
    numbers, appended = count(), set()

    def start(style):
        arguments = [PROGRAMS / "count_events.py", style, node.address, node.secret, tmp_path / "db"]
        process = stack.enter_context(subprocess.Popen([*pythons[style], *arguments]))
        stack.callback(process.kill)
        return process

    async def stop(process):
        process.terminate()
        await asyncio.to_thread(process.wait, DEADLINE_S)

    def applied():
        return dict(db.execute("SELECT number, style FROM applied"))

    async def handle_one_in_each_partition():
        """The style that has handled each new event, by its number."""
        new = [next(n for n in numbers if partition_of(f"s-{n}", 2) == partition) for partition in (0, 1)]
        appended.update(new)
        for number in new:
            await client.append(f"s-{number}", NewEvent.json("T", number))
        await client.group("g").caught_up(timeout_s=DEADLINE_S)
        return {number: applied()[number] for number in new}

    async def progress():
        return await erasure_progress(client, "g", 2, (0, 1), NUMBER_MAX)

    async def erase_under_an_old_worker():
        erased = await handle_one_in_each_partition()
        assert set(erased.values()) == {"read_model"}
        for number in erased:
            await client.erase(f"s-{number}")
        await handle_one_in_each_partition()
        assert await progress() == "unaware"
        return erased.keys()

    with ExitStack() as stack:
        node = stack.enter_context(MemoryNode(partitions=2))
        db = stack.enter_context(closing(sqlite3.connect(tmp_path / "db", timeout=60)))
        db.executescript("PRAGMA journal_mode = WAL; CREATE TABLE applied (number, style)")
        async with node.client(timeout_s=60) as client:
            old = start("read_model")
            erased = await erase_under_an_old_worker()
            await stop(old)
            start("forgetting")
            await handle_one_in_each_partition()
            assert await progress() == "clear"
        left = sorted(number for (number,) in db.execute("SELECT number FROM applied"))
        assert left == sorted(appended - erased)
