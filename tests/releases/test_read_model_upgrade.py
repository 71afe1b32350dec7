"""A group changes from a consumer of 0.12 to `read_model` and back, under load, as workers are killed."""

import asyncio
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing

import pytest

from allsource import NewEvent
from allsource.cluster.consumer_groups import coordinator
from allsource.testing.node import MemoryNode
from tests.releases.builds import PREVIOUS, PROGRAMS, build_of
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
