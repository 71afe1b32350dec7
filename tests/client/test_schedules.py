"""The contract "Schedules" of docs/guarantees.md, on a node and on a database."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from random import Random
from zoneinfo import ZoneInfo

import pytest

from allsource import AccessDenied, Client, InvalidRequest, NewEvent, NotFound, Park, StreamDeleted
from allsource.client import schedules
from allsource.client.consuming import consumer, partition_worker
from allsource.client.schedules import Series
from allsource.cluster.consumer_groups import coordinator
from allsource.cluster.protocol.requests import Pong
from allsource.config.schema import StorageSettings
from allsource.node import assembly
from allsource.node.requests.service import Service
from allsource.storage.model.appends.append import deletion_request
from allsource.storage.model.deletion.deleted_parts import DeletedPart, Remembered
from allsource.storage.model.deletion.deletions import Deletion
from allsource.storage.model.events import new_event_id
from allsource.storage.model.times import as_microseconds
from allsource.storage.postgres.engine import PostgresEngine
from allsource.testing.node import MemoryNode
from allsource.typed import EventTypes
from allsource.worker.metrics import WorkerMetrics
from allsource.worker.targets import Job
from tests.node.users import grant, listed, token_of, write_users
from tests.seeds import draw_seed
from tests.support.nodes import Nodes, settings_in
from tests.support.stores import new_store, on_a_node  # noqa: F401
from tests.support.worker_metrics import SCHEDULE_GAUGES

STREAM, HOURLY, BERLIN = "schedule-job", "0 * * * *", "Europe/Berlin"
START = datetime(2100, 3, 26, tzinfo=UTC)
"""Berlin's clocks change on 28 March and on 31 October of that year."""


class Clock:
    """The store's clock, in hours since `START`. The workers' own clocks are decades behind it."""

    hours = 0.1

    def now_us(self):
        return as_microseconds(START + timedelta(hours=self.hours))


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()

    async def server_us(_):
        return clock.now_us()

    monkeypatch.setattr("allsource.testing.clock._program_us", clock.now_us)
    monkeypatch.setattr(assembly, "wall_us", clock.now_us)
    monkeypatch.setattr(PostgresEngine, "_server_us", server_us)
    return clock


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch):
    for name in ("POLL_S", "GRACE_S", "FIRST_S", "MOST_S"):
        monkeypatch.setattr(schedules, name, 0.03)
    monkeypatch.setattr(consumer, "BEAT_S", 0.04)
    monkeypatch.setattr(partition_worker, "MARK_EVERY_S", 0.02)
    monkeypatch.setattr(coordinator, "SETTLING_US", 100_000)


@pytest.fixture
def store(new_store, clock):  # noqa: F811
    with new_store(partitions=2) as store:
        yield store


@pytest.fixture
async def client(store):
    async with store.client(timeout_s=60) as client:
        yield client


async def until(condition):
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


@asynccontextmanager
async def running(job):
    task = asyncio.create_task(job.run())
    try:
        await until(lambda: getattr(job, "_has_started", True) or task.done())
        yield job
    finally:
        job.stop()
        await task


async def worker(client, cron=HOURLY, **options):
    """A worker that acts only when the test calls it."""
    series = Series(client.schedule("job", cron, **{"type": "Due", **options}))
    await series.start()
    await series.append_due()
    return series.append_due


async def dues(client, at_least=0):
    async with asyncio.timeout(60):
        while True:
            events = []
            with suppress(NotFound):
                events = [e async for e in client.stream(STREAM, not_types=["Own"]) if not e.erased]
            if len(events) >= at_least:
                return [datetime.fromisoformat(event.json()["due"]) for event in events]
            await asyncio.sleep(0.02)


async def hours(client, at_least=0):
    return [(due - START) / timedelta(hours=1) for due in await dues(client, at_least)]


async def test_1_each_due_time_gives_one_event_in_order(client, clock):
    workers = [await worker(client) for _ in range(3)]
    for clock.hours in (0.9, 1, 4.5):
        await asyncio.gather(*[each() for each in workers])
        assert await hours(client) == list(range(1, int(clock.hours) + 1))


async def test_1_a_starting_worker_skips_nothing_that_a_delayed_one_owes(client, clock, monkeypatch):
    delayed, sleep = await worker(client), asyncio.sleep
    clock.hours = 1
    await delayed()
    clock.hours = 4
    monkeypatch.setattr(asyncio, "sleep", lambda wait_s: delayed() if wait_s == 777 else sleep(wait_s))
    starting = Series(client.schedule("job", HOURLY, type="Due"))
    await starting.start(777)
    await starting.append_due()
    assert await hours(client) == [1, 2, 3, 4]


async def test_2_only_the_newest_missed_time_is_appended(client, clock, caplog):
    first = await worker(client)
    assert await hours(client) == []
    clock.hours = 1
    await first()
    await client.append(STREAM, [NewEvent.json("Own", number) for number in range(40)])
    for clock.hours in (2.5, 9000.5, 9000.7):
        await worker(client)
    assert await hours(client) == [1, 2, 9000]
    assert caplog.text.count("skips the due times") == 1


async def test_3_a_daily_job_runs_once_when_the_clocks_change(client, clock):
    first = await worker(client, "30 2 * * *", zone=BERLIN)
    clock.hours = 1.6
    await first()
    for day in (2, 219):
        for hour in (0.6, 1.1, 1.6, 2.6):
            clock.hours = 24 * day + hour
            await worker(client, "30 2 * * *", zone=BERLIN)
    assert [f"{due:%m-%d %H:%M%z}" for due in await dues(client)] == [
        *("03-26 02:30+0100", "03-27 02:30+0100", "03-28 03:00+0200", "10-31 02:30+0200")
    ]


async def test_4_handlers_do_not_affect_it_and_it_ends_with_its_workers(client, clock):
    seen = []

    @client.consumer("g", poison="park")
    async def handle(event, context):
        seen.append(event.version)
        raise Park("no") if len(seen) > 1 else ValueError()

    async with running(client.schedule("job", HOURLY, type="Due")), running(handle):
        clock.hours = 1
        await until(lambda: seen == [1, 1])
        clock.hours = 3
        assert await hours(client, 3) == [1, 2, 3]
    clock.hours = 9
    assert await client.timers(STREAM) == []
    assert await hours(client) == [1, 2, 3]


async def test_4_a_skipped_event_does_not_affect_later_due_times(client, clock):
    append_due, seen = await worker(client), {}

    @client.consumer("g", poison="wait")
    async def handle(event, context):
        seen[event.version] = event
        if event.version == 1:
            raise ValueError

    async with running(handle):
        clock.hours = 1
        await append_due()
        await until(lambda: seen)
        await client.group("g").skip(seen[1].partition, seen[1].position)
        clock.hours = 3
        await append_due()
        await until(lambda: 3 in seen)
    assert list(seen) == await hours(client) == [1, 2, 3]


async def test_5_workers_that_disagree_repeat_no_due_time(client, clock):
    old, new = await worker(client, "0 */2 * * *"), await worker(client, "0 */3 * * *", type="Other")
    for clock.hours in range(1, 7):
        await asyncio.gather(old(), new())
    clock.hours = 9
    await new()
    await old()
    assert await hours(client) == [2, 3, 4, 6, 9]


@pytest.mark.parametrize("how", ["truncate", "delete", "erase"])
async def test_6_removed_events_are_not_repeated(client, clock, how, monkeypatch):
    weekly = "0 0 * * FRI"
    active, stalled = await worker(client, weekly), await worker(client, weekly)
    clock.hours = 2 * 168
    await active()
    await getattr(client, how)(STREAM, *[3] * (how == "truncate"))
    clock.hours += 100
    with monkeypatch.context() as patches:  # as if the deduplication window had passed
        patches.setattr(schedules, "id_of", lambda name, due_s: due_s.to_bytes(16))
        await stalled()
        await worker(client, weekly)
    assert await hours(client) == []
    clock.hours = 3 * 168 + 1
    await (active() if how == "delete" else worker(client, weekly))
    assert await hours(client) == [3 * 168]


@on_a_node
@pytest.mark.parametrize(("hours_later", "missed"), [(5, []), (100, []), (173, [3 * 168])])
async def test_6_expired_events_are_not_repeated_after_a_move(client, clock, hours_later, missed):
    """The import dates the two expired events like an older event of their partition. It has their ids only
    within the deduplication window."""
    older_us, clock.hours = clock.now_us(), 2 * 168
    last = DeletedPart(2, 1, schedules.id_of("job", clock.now_us() // 10**6), ("Due",))
    clock.hours += hours_later
    ids = Remembered(parts=(last,), from_us=clock.now_us()) if hours_later < 24 else None
    gap = deletion_request(Deletion("truncate", STREAM, before=3, skip_to=2), new_event_id(), 2)
    await client._append_reserved(gap._replace(timestamp_us=older_us, remembered=ids), None)
    append_due = await worker(client, "0 0 * * FRI")
    assert await hours(client) == missed
    clock.hours = 4 * 168
    await append_due()
    assert await hours(client) == [3 * 168, 4 * 168]


async def test_6_a_workers_clock_does_not_matter(client, clock, time_machine):
    time_machine.move_to(START + timedelta(days=400))
    ahead = await worker(client)
    clock.hours = 1
    await ahead()
    time_machine.move_to(START - timedelta(days=400))
    clock.hours = 2
    await worker(client)
    assert await hours(client) == [1, 2]


@pytest.fixture
def _reversible_clock(clock, monkeypatch):
    """The clock of a `MemoryNode` never goes back, unlike that of a machine."""
    monkeypatch.setattr(Series, "_now_us", lambda _: asyncio.sleep(0, clock.now_us()))


@pytest.mark.usefixtures("_reversible_clock")
async def test_a_worker_reports_the_next_due_time_and_a_clock_that_was_ahead(client, clock, caplog):
    job, metrics = client.schedule("job", HOURLY, type="Due"), WorkerMetrics()
    metrics.watch([Job("job", job)])

    def shows(hour, *, ahead):
        samples = [each for family in metrics.collect() for each in family.samples]
        assert {each.name: set(each.labels) for each in samples} == SCHEDULE_GAUGES
        return [each.value for each in samples] == [START.timestamp() + 3600 * hour, ahead]

    async with running(job):
        clock.hours = 3.5
        await until(lambda: shows(4, ahead=False))
        assert "new name" not in caplog.text
        clock.hours = 0.5
        await until(lambda: shows(4, ahead=True))
        clock.hours = 4
        await until(lambda: shows(5, ahead=False))
    assert caplog.text.count("new name") == 1
    assert await hours(client) == [1, 2, 3, 4]


@pytest.mark.usefixtures("_reversible_clock")
async def test_a_due_time_whose_early_event_was_deleted_is_reported(client, clock, caplog):
    early = await worker(client)
    clock.hours = 2
    await early()
    clock.hours = 0.5
    await client.delete(STREAM)
    restarted = await worker(client)
    clock.hours = 3
    await restarted()
    assert caplog.text.count("new name") == 2
    assert await hours(client) == [3]


async def test_a_blocking_schedule_runs_on_the_real_clock(new_store):  # noqa: F811
    with new_store(partitions=2) as store, store.blocking_client(timeout_s=60) as blocking:
        job = blocking.schedule("job", "* * * * * *", type="Due")
        job.stop()
        job.run()
        task, before = asyncio.create_task(asyncio.to_thread(job.run)), datetime.now(UTC)
        try:
            async with store.client(timeout_s=60) as client:
                assert before < (await dues(client, 1))[0] <= datetime.now(UTC)
        finally:
            job.stop()
            await task


@on_a_node
@pytest.mark.pure
async def test_it_waits_for_an_absent_node_and_for_an_unchecked_clock(store, clock, monkeypatch):
    async with store.client(timeout_s=60) as hasty, store.client(timeout_s=60) as client:
        hasty._timeout_s = 0.5  # not for connecting, which can be slow
        job = hasty.schedule("job", HOURLY, type="Due")
        async with running(job):
            with monkeypatch.context() as patches:
                patches.setattr(Service, "_about_node", lambda *_: Pong())
                await until(lambda: "clock" in str(job.last_error))
            await until(lambda: job.last_error is None)
            store.leave_next_append_unknown(stored=True)
            with store.away():
                await until(lambda: job.last_error)
                clock.hours = 3
            assert await hours(client, 3) == [1, 2, 3]


async def test_it_needs_only_its_stream_and_raises_what_cannot_pass(tmp_path, clock):
    grants = [grant(role, streams=STREAM) for role in ("read", "append")]
    with MemoryNode(partitions=2, users_file=write_users(tmp_path / "users", listed("w", grants))) as node:
        async with Client(node.address, secret=token_of("w").text, timeout_s=60) as client:
            good, bad = await worker(client), await worker(client, type=None, event=str)
            clock.hours = 1
            with pytest.raises(InvalidRequest, match="NewEvent"):
                await bad()
            await good()
            assert await hours(client) == [1]
            with pytest.raises(AccessDenied):
                await client.schedule("other", HOURLY, type="Due").run()
        async with node.client(timeout_s=60) as client:
            await client.delete(STREAM, forever=True)
            with pytest.raises(StreamDeleted):
                await client.schedule("job", HOURLY, type="Due").run()


@dataclass
class ReportDue:
    due: datetime


@on_a_node
@pytest.mark.parametrize("kind", ["client", "blocking_client"])
def test_working_advances_from_one_typed_event_to_the_next(store, kind):
    types, seen = EventTypes(), []
    types.register("ReportDue")(ReportDue)
    job = getattr(store, kind)(timeout_s=60).schedule(
        "job", "30 2 * * *", zone=BERLIN, event=lambda due: types.to_event(ReportDue(due))
    )

    @store.client(timeout_s=60).consumer("g")
    async def handle(event, context):
        seen.append((types.to_value(event).due.day, store.now().day))

    with store.working([job, handle]) as app:
        app.advance(timedelta(days=3))
        assert seen == [(26, 26), (27, 27), (28, 28)]


@pytest.mark.long
async def test_four_workers_through_kills_a_failover_and_both_changes_of_the_clocks(tmp_path, clock):
    random, cron = Random(draw_seed()), "30 2 26-31 3,10 *"
    settings = settings_in(tmp_path, 3, partitions=2)
    nodes, workers = Nodes(replace(settings, storage=StorageSettings(backend="memory"))), []
    days = [(month, day) for month in (3, 10) for day in range(26, 32)]
    wanted = [datetime(2100, *day, 2, 30, tzinfo=ZoneInfo(BERLIN)).astimezone(UTC) for day in days]
    wanted[2] = datetime(2100, 3, 28, 1, tzinfo=UTC)

    async def start():
        job = (await stack.enter_async_context(nodes.client())).schedule("job", cron, zone=BERLIN, type="D")
        workers.append(task := asyncio.create_task(job.run()))
        stack.callback(task.cancel)
        await until(lambda: job._has_started)

    async with AsyncExitStack() as stack:
        stack.push_async_callback(nodes.stop)
        await nodes.start()
        await nodes.ready()
        client = await stack.enter_async_context(nodes.client())
        await asyncio.gather(*[start() for _ in range(4)])
        for count, due in enumerate(wanted, 1):
            if count == 3:
                partition = (await client.stream_info(STREAM)).partition
                leader = (await client.cluster())["partitions"][partition]["owner"]
            clock.hours = (due - START) / timedelta(hours=1) + 0.01
            if count == 3:
                await nodes.stop(leader)  # without a handover
            await asyncio.sleep(random.random() * schedules.POLL_S)
            assert workers.pop(random.randrange(4)).cancel()
            await start()
            await dues(client, count)
        clock.hours += 1  # 02:30 again
        await worker(client, cron, zone=BERLIN)
        assert await dues(client) == wanted
        assert not any(task.done() for task in workers)
