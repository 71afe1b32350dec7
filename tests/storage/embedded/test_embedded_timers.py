"""Timers in an embedded store: reopening, and the removal of their data from the files."""

from __future__ import annotations

import asyncio
from datetime import timedelta
from random import Random

import pytest

from allsource import NewEvent, Timer, open_repository
from allsource.storage.model.events import BINARY
from tests.storage.repository_backend import Clock
from tests.storage.timer_contract import NEVER, NOW, after_firing, event, names, timer

pytestmark = pytest.mark.long


async def test_a_timer_that_came_due_while_the_store_was_closed_fires_once(tmp_path):
    clock, tasks = Clock(), asyncio.all_tasks()
    events = open_repository(f"rocksdb://{tmp_path}")
    events._clock_us = clock
    async with events:
        await events.append("a", event(), timers=[timer("hour", timedelta(hours=1)), timer("distant")])
        assert await names(events, "a") == ["hour", "distant"]
    assert asyncio.all_tasks() == tasks
    clock.now += timedelta(hours=1)
    for _ in range(2):
        async with events:
            assert [each.type for each in await after_firing(events, "a", "distant")] == ["Placed", "Due"]


@pytest.mark.parametrize("operation", ["erase", "delete", "erase_by_label"])
async def test_no_file_holds_the_timers_of_a_removed_stream(tmp_path, operation):
    markers = [Random(seed).randbytes(24) for seed in range(4)]
    pending, fired, cancelled, kept = (NewEvent("Due", data, encoding=BINARY) for data in markers)

    def stored():
        content = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
        return [marker in content for marker in markers]

    async with open_repository(f"rocksdb://{tmp_path}") as events:
        timers = [("pending", NEVER, pending), ("fired", NOW, fired), ("cancelled", NEVER, cancelled)]
        await events.append("a{1}", [], timers=[Timer(*fields, ["ada"]) for fields in timers])
        await events.append("b{1}", [], timers=[Timer("kept", NEVER, kept)])
        await events.append("a{1}", [], cancel_timers=["cancelled"])
        await after_firing(events, "a{1}", "pending")
        assert stored() == [True] * 4
        await getattr(events, operation)(["ada"] if operation == "erase_by_label" else "a{1}")
        await events.scavenge()
        assert stored() == [False, False, False, True]
