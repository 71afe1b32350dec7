"""Tests each sentence of "Failures of a handler" in docs/guarantees.md. test_table_contract.py has the
outages of a read model's database, for each kind of table."""

import asyncio
import sqlite3
from contextlib import closing, suppress
from copy import copy
from functools import partial

import asyncpg
import psycopg
import pytest

from allsource.client import Backoff, HandlerFailed, NewEvent, Park, PartitionLost, RetryAfter, SqliteTable
from allsource.client.consuming import consumer, outages, retry_reports, shared_state
from allsource.client.consuming.database_errors import store_outage_in
from allsource.client.consuming.overload import FREE_REFUSALS, Overload
from allsource.client.dispatch import Dispatcher
from allsource.client.errors import ClientClosed, WaitTimeout
from allsource.cluster.consumer_groups import coordinator
from allsource.storage.model import errors
from allsource.storage.model.appends.append_results import unknown_because
from allsource.storage.model.errors import NoOwner, OutcomeUnknown, Unavailable
from allsource.storage.postgres.target import parse_target
from tests.client.consuming.members import running, until_state
from tests.support.consumers import until_parked
from tests.support.stores import on_a_node
from tests.waiting import DEADLINE_S, until

ONCE = Backoff(1)
NO_LEADER = NoOwner("no leader for stream 'private-1'", partition=7)


@pytest.fixture
def node(new_store, monkeypatch):
    monkeypatch.setattr(consumer, "BEAT_S", 0.05)
    monkeypatch.setattr(coordinator, "SETTLING_US", 50_000)
    monkeypatch.setattr(retry_reports, "QUIET_S", 0.02)
    monkeypatch.setattr(outages, "MOST_S", 0.01)
    monkeypatch.setattr(outages, "FIRST_S", 0.01)
    with new_store(partitions=2) as node:
        yield node


@pytest.fixture
async def client(client):
    await client.append("s", NewEvent.json("T", 0))
    return client


class Handler:
    """Raises `errors` in turn, and then `error` for as long as it is set."""

    def __init__(self, *errors, error=None):
        self.errors, self.error, self.attempts = list(errors), error, []

    def blocking(self, event, context):
        self.attempts.append(context.attempt)
        if (error := self.errors.pop(0) if self.errors else self.error) is not None:
            raise error

    def member(self, client, **options):
        @client.consumer("g", **{"retry": ONCE, "poison": "park", "types": ["T"], **options})
        async def handle(event, context):
            self.blocking(event, context)

        return handle


def caused_by(cause, error=None):
    error = error or RuntimeError("could not reserve")
    error.__cause__ = cause
    return error


async def caught_up(client):
    await client.group("g").caught_up(timeout_s=DEADLINE_S)


def lines(caplog, text):
    return [message for message in caplog.messages if text in message]


# 1. A failure is an attempt, unless the write could not be taken.


async def test_a_handler_that_fails_for_its_own_reason_after_an_outage_uses_its_attempts(client):
    handler = Handler(NO_LEADER, ValueError(), NO_LEADER, NO_LEADER, error=ValueError("own"))
    async with running(handler.member(client, retry=Backoff(2, 0.001))):
        await until_parked(client, 1)
    assert handler.attempts == [1, 1, 2, 2, 2]


@pytest.mark.parametrize(
    "error",
    [
        ClientClosed("closed"),
        unknown_because(ClientClosed("closed")),
        unknown_because(errors.AccessDenied("quota", limit="tag_bytes")),
        OutcomeUnknown("the erasure stopped", cause="access_denied"),
        Unavailable("the read timed out", reason="timeout"),
        WaitTimeout("another group is paused", reason="paused"),
        caused_by(OutcomeUnknown("no response"), errors.WrongExpectedVersion("s", 1, 2)),
        ExceptionGroup("tasks", [ValueError(), ConnectionError("another service")]),
    ],
    ids=repr,
)
def test_an_error_that_waiting_does_not_end_is_not_an_outage(error):
    assert store_outage_in(error) is None


async def test_a_call_on_a_closed_blocking_client_is_an_attempt(node, client):
    with node.blocking_client() as closed:
        pass

    @client.consumer("g", retry=ONCE)
    async def handle(event, context):
        closed.append("t", NewEvent.json("U", 0))

    with pytest.raises(HandlerFailed, match="closed"):
        await asyncio.wait_for(handle.run(), DEADLINE_S)


def test_an_outage_before_the_event_loop_began_does_not_explain_later_failures(node):
    async def main():
        async with node.client() as client:
            await client.append("s", NewEvent.json("T", 0))
            await asyncio.wait_for(
                Handler(ValueError(), KeyError()).member(client, poison="stop").run(), DEADLINE_S
            )

    try:
        raise Unavailable("no node could be reached")
    except Unavailable:
        with pytest.raises(HandlerFailed, match="ValueError"):
            asyncio.run(main())


# 2. What does not count as an attempt. 3. The call is repeated without a limit.

TEMPORARY = [
    *(kind("now") for kind in (NoOwner, errors.NoMajority, errors.QueueFull, errors.DiskFull)),
    errors.Overloaded("rate", limit="events_per_s"),
    OutcomeUnknown("no response"),
    unknown_because(NO_LEADER),
    WaitTimeout("no leader", reason="unavailable"),
    caused_by(NO_LEADER),
    caused_by(ExceptionGroup("outer", [ValueError(), ExceptionGroup("inner", [caused_by(NO_LEADER)])])),
    *(kind() for kind in (psycopg.errors.SerializationFailure, psycopg.errors.DiskFull)),
    ExceptionGroup("tasks", [psycopg.errors.DeadlockDetected(), psycopg.errors.LockNotAvailable()]),
]


@pytest.mark.parametrize("options", [{}, {"batch": 9}, {"batch": 9, "ordered": True}, {"concurrency": 4}])
async def test_temporary_errors_do_not_count_as_attempts(client, options):
    handler = Handler(*TEMPORARY)
    async with running(handler.member(client, **options)):
        await caught_up(client)
    assert handler.attempts == [1] * (len(TEMPORARY) + 1)


async def test_a_blocking_handler_is_repeated_beyond_every_bound(node, client, monkeypatch):
    monkeypatch.setattr(outages, "FREE_ATTEMPTS", 1)
    handler = Handler(*[NO_LEADER] * 10)
    with node.blocking_client() as blocking:
        member = blocking.consumer("g", retry=ONCE, poison="park")(handler.blocking)
        task = asyncio.create_task(asyncio.to_thread(member.run))
        try:
            await caught_up(client)
        finally:
            member.stop()
            await task
    assert handler.attempts == [1] * 11


async def test_a_replay_waits_and_is_continued_by_the_next_member(client):
    handler = Handler(ValueError(), error=NO_LEADER)
    async with running(handler.member(client)):
        await until_parked(client, 1)
        await client.group("g").replay()
        await until(lambda: len(handler.attempts) > 5)
    handler.error = None
    async with running(handler.member(client)):
        await until_parked(client)
    assert set(handler.attempts) == {1}


async def test_a_member_stops_while_it_waits_and_the_next_continues_the_attempts(client):
    handler, retry = Handler(ValueError(), ValueError(), error=NO_LEADER), Backoff(5, 0.001)
    async with running(handler.member(client, retry=retry)):
        await until(lambda: len(handler.attempts) > 8)
    successor = Handler()
    async with running(successor.member(client, retry=retry)):
        await caught_up(client)
    assert successor.attempts == [3]


@on_a_node
async def test_a_test_still_gets_the_unknown_outcome_that_it_has_injected(node, client):
    @client.consumer("g", types=["T"])
    async def handle(event, context):
        if not injected:
            injected.append(node.leave_next_append_unknown(stored=True))
            await client.append("t", NewEvent.json("U", 0), timeout_s=0.5)

    injected = []
    with pytest.raises(OutcomeUnknown):
        async with node.working(handle) as app:
            await app.settle()


# 4. The state and the log name the reason.


async def test_the_state_and_the_log_name_the_reason(client, caplog, monkeypatch):
    handler = Handler(error=caused_by(NO_LEADER))
    async with running(handler.member(client)):
        (retry,) = (await until_state(client, lambda state: state.retries)).retries
        assert (retry.stream, retry.error) == ("s", "the handler waits for the store: NoOwner, partition 7")
        await until(lambda: len(handler.attempts) > 5)
        (line,) = lines(caplog, "waits for the store")
        assert "no leader" in line
        monkeypatch.setattr(outages, "REMIND_S", 0)
        await until(lambda: len(lines(caplog, "waits for the store")) > 1)
        handler.error = None
        await until_state(client, lambda state: not state.retries)


# 5. A partition without progress is logged.


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("stuck", ["the claim is not complete", "a call has not returned"])
async def test_a_partition_without_progress_is_logged(client, caplog, monkeypatch, ordered, stuck):
    monkeypatch.setattr(shared_state, "TICK_S", 0.02)
    monkeypatch.setattr(shared_state, "REMINDER_TICKS", 4)
    may_end = asyncio.Event()

    class SlowTable(SqliteTable):
        async def claim(self, *arguments):
            if "claim" in stuck:
                await may_end.wait()
            return await super().claim(*arguments)

    with closing(sqlite3.connect(":memory:")) as db:

        @client.consumer("g", table=SlowTable(db), ordered=ordered)
        async def handle(event, context):
            await may_end.wait()

        async with running(handle):
            try:
                await until(lambda: len(lines(caplog, stuck)) > 1)
            finally:
                may_end.set()


def test_a_stall_is_logged_once_a_minute_and_progress_never(caplog):
    log, step = shared_state.StallLog("g"), shared_state.REMINDER_TICKS // 2
    for tick in range(step, 9 * step, step):
        log.check(tick, {0: shared_state.Backlog(tick, "busy"), 1: shared_state.Backlog(5, "stuck")})
    assert [line.partition("at least ")[2] for line in caplog.messages] == [
        f"{seconds} s. Partitions [1]: stuck" for seconds in (60, 120, 180)
    ]


# 6. `Park` and `RetryAfter` decide, also from a `TaskGroup`.


async def in_tasks(*raised):
    async def fail(error):
        if isinstance(error, tuple):
            await in_tasks(*error)
        raise error

    async with asyncio.TaskGroup() as tasks:
        for error in raised:
            tasks.create_task(fail(error))


@pytest.mark.parametrize(
    "raised",
    [
        [Park("gone")],
        [(Park("gone"),)],
        [RetryAfter(0), NO_LEADER, Park("gone")],
        [caused_by(NO_LEADER, Park("gone"))],
    ],
)
async def test_park_works_from_a_task_group(client, raised):
    @client.consumer("g", retry=Backoff(3, 3600, 3600))
    async def handle(event, context):
        await in_tasks(*raised)

    async with running(handle):
        await until_parked(client, 1)
    assert [(each.error, each.attempts) for each in await client.group("g").parked()] == [("gone", 1)]


async def test_retry_after_and_a_lost_partition_work_from_a_task_group(client, caplog):
    steps = [[PartitionLost("taken"), Park("no")], [RetryAfter(0), KeyError("too")]]
    steps += [[RetryAfter(0), RetryAfter(3600)]]

    @client.consumer("g", retry=Backoff(3, 3600, 3600))
    async def handle(event, context):
        await in_tasks(*steps.pop(0))

    async with running(handle):
        state = await until_state(client, lambda state: [each.attempt for each in state.retries] == [2])
    assert state.retries[0].error == "RetryAfter(3600)"
    assert "KeyError" in caplog.text


@pytest.mark.parametrize("options", [{}, {"ordered": True}, {"concurrency": 2}])
@pytest.mark.parametrize(("error", "calls"), [(Park("no"), [1]), (KeyError(), [1, 2])])
async def test_a_task_group_may_fail_after_one_whose_failure_was_caught(client, options, error, calls):
    attempts = []

    @client.consumer("g", retry=Backoff(2, 0.01, 0.01), poison="park", **options)
    async def handle(event, context):
        attempts.append(context.attempt)
        with suppress(ExceptionGroup):
            await in_tasks(ValueError())
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(in_tasks(error))
            await asyncio.Event().wait()

    async with running(handle):
        await until_parked(client, 1)
    assert attempts == calls


@pytest.mark.parametrize("options", [{}, {"ordered": True}, {"concurrency": 2}])
@pytest.mark.parametrize("error", [asyncio.CancelledError, TimeoutError, KeyError])
async def test_cancelling_the_run_does_not_count_as_an_attempt_whatever_the_handler_raises(
    client, options, error, caplog
):
    waits = asyncio.Event()

    @client.consumer("g", retry=ONCE, poison="park", **options)
    async def handle(event, context):
        with suppress(ExceptionGroup):
            await in_tasks(ValueError())
        waits.set()
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        raise error

    task = asyncio.create_task(handle.run())
    await until(waits.is_set)
    task.cancel()
    await until(task.done)
    assert task.cancelled()
    assert await client.group("g").parked() == []
    assert "attempt 1" not in caplog.text


async def test_a_second_cancellation_reaches_a_handler_that_hangs_in_its_cleanup(client):
    steps = asyncio.Queue()

    async def hang():
        steps.put_nowait(None)
        await asyncio.Event().wait()

    @client.consumer("g")
    async def handle(event, context):
        try:
            await hang()
        finally:
            await hang()

    task = asyncio.create_task(handle.run())
    for _ in range(2):
        await asyncio.wait_for(steps.get(), DEADLINE_S)
        task.cancel()
    await asyncio.wait([task], timeout=DEADLINE_S)
    assert task.cancelled()


# 7. A handler that overloads the store succeeds, or uses up its attempts.

RATE_LIMIT = errors.Overloaded("rate", limit="events_per_s")
NO_RESPONSE = OutcomeUnknown("no response")
OVERLOADS = [
    RATE_LIMIT,
    errors.QueueFull("now"),
    NO_RESPONSE,
    Unavailable("a read had no response", reason="no_response"),
]


@pytest.mark.parametrize("has_table", [False, True])
async def test_repeated_refusals_of_a_store_that_accepts_writes_are_attempts(client, model, has_table):
    handler = Handler(*OVERLOADS, error=caused_by(OVERLOADS[0]))
    table = model.table if has_table else None
    async with running(handler.member(client, retry=Backoff(2, 0.001), table=table)):
        await until_parked(client, 1)
    assert handler.attempts == [1] * FREE_REFUSALS + [1, 2]


@on_a_node
async def test_calls_that_overload_the_store_only_together_succeed(client):
    streams, calls, active, refused = ["s", "a", "b", "c"], [], set(), set()
    for stream in streams[1:]:
        await client.append(stream, NewEvent.json("T", 0))

    @client.consumer("g", retry=ONCE, concurrency=len(streams))
    async def handle(event, context):
        calls.append(event.stream)
        active.add(event.stream)
        if len(active) > 1:
            refused.update(active)
        await until(lambda: set(calls) == set(streams))
        await asyncio.sleep(0.05)  # the duration of the load
        active.remove(event.stream)
        if event.stream in refused:
            refused.remove(event.stream)
            raise OVERLOADS[0]

    async with running(handle):
        await caught_up(client)
    assert len(calls) > len(streams)


@pytest.fixture
def probes(monkeypatch):
    """The outcome of each probe of the store."""
    outcomes, probe = [], Overload.probe

    async def recording(*arguments):
        outcomes.append(await probe(*arguments))
        return outcomes[-1]

    monkeypatch.setattr(Overload, "probe", recording)
    return outcomes


@on_a_node
@pytest.mark.parametrize("error", [NO_LEADER, OutcomeUnknown("no response")], ids=repr)
async def test_refusals_do_not_count_while_a_partition_accepts_no_writes(
    client, monkeypatch, probes, error
):
    handler, move_marks = Handler(error=OutcomeUnknown("no response")), type(client).move_marks

    async def move_or_fail(client, partition, marks):
        if handler.attempts and handler.error and partition == 1:
            raise error
        return await move_marks(client, partition, marks)

    monkeypatch.setattr(type(client), "move_marks", move_or_fail)
    async with running(handler.member(client)):
        await until(lambda: len(probes) > 2 * FREE_REFUSALS)
        handler.error = None
        await caught_up(client)
    assert set(handler.attempts) == {1}


@pytest.mark.postgres
@pytest.mark.parametrize("new_store", ["database"], indirect=True)
@pytest.mark.parametrize("table", ["events", "event_streams", "partitions"])
async def test_the_probe_notices_a_lock_that_blocks_appends(node, client, table):
    target = parse_target(node.address)
    async with node.client() as impatient:
        access = impatient.group("g")._access
        assert await Overload("g").probe(access) is None
        impatient._timeout_s = 0.3
        locker = await asyncpg.connect(target.dsn)
        try:
            await locker.execute(f'BEGIN; LOCK "{target.schema}".{table} IN SHARE MODE')
            assert await Overload("g").probe(access) is not None
        finally:
            await locker.close()


def refuse_appends(monkeypatch, stream, error):
    """Nodes answer each append to the stream with this error."""
    send = Dispatcher._send

    def send_or_refuse(dispatcher, call):
        if call.writes and any(part.stream == stream for part in call.request.parts):
            dispatcher._settle(call, copy(error))
        else:
            send(dispatcher, call)

    monkeypatch.setattr(Dispatcher, "_send", send_or_refuse)


@on_a_node
@pytest.mark.parametrize(
    ("writer", "error", "first_step", "counts"),
    [
        ("own", RATE_LIMIT, None, False),
        ("own", RATE_LIMIT, "read", True),
        ("own", NO_RESPONSE, None, True),
        ("other", RATE_LIMIT, "own append", False),
        ("other", RATE_LIMIT, "append", True),
        ("other", NO_RESPONSE, "read", False),
        ("other", NO_RESPONSE, "append", True),
        ("blocking", NO_RESPONSE, None, False),
    ],
    ids=str,
)
async def test_a_refusal_counts_only_if_its_client_has_had_a_success(
    node, client, monkeypatch, writer, error, first_step, counts
):
    refuse_appends(monkeypatch, "refused", error)
    calls = []

    @client.consumer("g", prefix="s", retry=ONCE, poison="park")
    async def handle(event, context):
        calls.append(event)
        if len(calls) > 2 * FREE_REFUSALS:
            return
        store = client if writer == "own" else other
        if first_step == "read":
            await store.read_stream("s")
        elif first_step:
            await (client if first_step == "own append" else store).append("out", NewEvent.json("T"))
        append = partial(asyncio.to_thread, blocking.append) if writer == "blocking" else store.append
        await append("refused", NewEvent.json("T"))

    with closing(node.blocking_client(timeout_s=60)) as blocking:
        async with node.client(timeout_s=60) as other, running(handle):
            await (until_parked(client, 1) if counts else caught_up(client))
    assert len(calls) == (FREE_REFUSALS if counts else 2 * FREE_REFUSALS) + 1
