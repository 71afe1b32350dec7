"""Tests that freeze or move the time with time-machine or freezegun: see docs/guides/testing.md."""

import asyncio
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta

import freezegun
import pytest
import time_machine

from allsource import InvalidRequest, NewEvent, Timer
from allsource.testing.node import MemoryNode
from allsource.typed import EventTypes, Typed
from tests.support.server_fixtures import node_or_store

PAST, FUTURE = datetime(2020, 3, 1, tzinfo=UTC), datetime(2090, 3, 1, tzinfo=UTC)
DAY, TRIAL = timedelta(days=1), timedelta(days=14)


@contextmanager
def with_time_machine(moment, tick=False):
    with time_machine.travel(moment, tick=tick) as clock:
        yield clock.shift


@contextmanager
def with_freezegun(moment, tick=False):
    with freezegun.freeze_time(moment, tick=tick) as clock:
        yield clock.tick


@pytest.fixture(params=[with_time_machine, with_freezegun])
def frozen(request):
    """A context manager, which gives a function that moves the time forward."""
    return request.param


node = node_or_store(partitions=2)


async def start_trial(client, stream="trial-1", due=TRIAL):
    await client.append(
        stream, NewEvent.json("Started"), timers=[Timer("end", due, NewEvent.json("Ended"))]
    )


@pytest.mark.parametrize("tick", [False, True], ids=["standing", "ticking"])
@pytest.mark.parametrize(
    ("moment", "is_frozen_first"),
    [(PAST, True), (PAST, False), (FUTURE, False)],
    ids=["first", "past", "future"],
)
async def test_timers_and_consumers_follow_the_frozen_date(frozen, moment, is_frozen_first, tick):
    seen = []
    with ExitStack() as stack:
        if is_frozen_first:
            stack.enter_context(frozen(moment, tick))
        node = stack.enter_context(MemoryNode(partitions=2))
        async with node.client(timeout_s=60) as client:
            if not is_frozen_first:
                stack.enter_context(frozen(moment, tick))

            @client.consumer("trials", types=["Ended"], ordered=True)
            async def note(event, context):
                await asyncio.sleep(0.001)
                seen.append((event.stream, (event.timestamp - moment).days, time.time() // 86_400))

            async with node.working(note, timeout_s=60) as app:
                await start_trial(client, "by-date", datetime.now(UTC) + TRIAL)
                await start_trial(client, "by-delay")
                await app.advance(TRIAL - DAY)
                assert seen == []
                await app.advance(DAY)
    today = moment.timestamp() // 86_400
    assert sorted(seen) == [("by-date", 14, today), ("by-delay", 14, today)]


async def test_moving_the_frozen_clock_fires_timers(frozen, node):
    with frozen(PAST) as move:
        async with node.client(timeout_s=60) as client:
            await start_trial(client)
            for step, pending in [(TRIAL - DAY, 1), (DAY, 0)]:
                move(step)
                node.advance(timedelta())
                assert len(await client.timers("trial-1")) == pending


async def test_the_clock_does_not_go_back_behind_stored_events(frozen, node, caplog):
    async with node.client(timeout_s=60) as client:
        await start_trial(client, "before", 3 * TRIAL)
        start = node.now()
        with frozen(PAST):
            await start_trial(client)
            node.advance(TRIAL)
            assert [timer.stream async for timer in client.scan_timers()] == ["before"]
        assert (node.now() - start).days == 14
    assert [record.levelname for record in caplog.records if record.name == "allsource.testing"] == [
        "WARNING"
    ]


async def test_the_node_outlives_a_visit_to_the_future(frozen, node):
    async with node.client(timeout_s=60) as client:
        with frozen(FUTURE):
            await start_trial(client, "first")
        await start_trial(client, "second")
        node.advance(TRIAL)
        assert [timer async for timer in client.scan_timers()] == []


@pytest.mark.parametrize("is_registered_first", [True, False])
async def test_a_typed_event_holds_the_frozen_time(frozen, node, is_registered_first):
    @dataclass(frozen=True)
    class Started:
        at: datetime
        day: date

    types = EventTypes()
    if is_registered_first:
        types.register("Started")(Started)
    with frozen(PAST):
        if not is_registered_first:
            types.register("Started")(Started)
        async with node.client(timeout_s=60) as client:
            await Typed(client, types).append("trial-1", Started(datetime.now(UTC), date.today()))
            assert [types.to_value(event) async for event in client.stream("trial-1")] == [
                Started(PAST, date.today())
            ]


def test_freezegun_still_freezes_the_monotonic_clock_of_others():
    with freezegun.freeze_time(PAST), asyncio.Runner() as runner:
        first, second = MemoryNode(partitions=1).__enter__(), MemoryNode(partitions=1).__enter__()
        first.__exit__(None, None, None)
        try:
            assert time.monotonic() == PAST.timestamp() != runner.get_loop().time()
        finally:
            second.__exit__(None, None, None)
        assert runner.get_loop().time() == PAST.timestamp()


@pytest.mark.parametrize("reason", ["auto_tick_seconds", "monotonic"])
def test_a_clock_that_cannot_work_is_rejected(node, reason, monkeypatch):
    with ExitStack() as stack:
        if reason == "monotonic":
            stack.enter_context(monkeypatch.context()).setattr(time, "monotonic", lambda: 1.0)
        else:
            stack.enter_context(freezegun.freeze_time(PAST, auto_tick_seconds=1))
        with pytest.raises(InvalidRequest, match=reason), MemoryNode():
            pass
        with pytest.raises(InvalidRequest, match=reason):
            node.advance(DAY)


IMPORTS_WHILE_FROZEN = """
import datetime, freezegun
with freezegun.freeze_time("2020-03-01"):
    from allsource import NewEvent, Timer
    from allsource.testing.node import MemoryNode
    with MemoryNode(partitions=2) as node, node.blocking_client(timeout_s=60) as client:
        due = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=1)
        client.append("trial-1", [], timers=[Timer("end", due, NewEvent.json("Ended"))])
        node.advance(datetime.timedelta(days=1))
        print(*(event.timestamp.date() for event in client.stream("trial-1")))
"""


@pytest.mark.process
def test_allsource_can_be_imported_while_time_is_frozen():
    output = subprocess.check_output([sys.executable, "-c", IMPORTS_WHILE_FROZEN], text=True, timeout=100)
    assert output == "2020-03-02\n"
