"""`PostgresEventStreamRepository` against the contract, and against a server that misbehaves."""

import asyncio
import os
import pickle
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from allsource import EventStreamRepository, PostgresEventStreamRepository, open_repository
from allsource.cli.drill.history import ACKNOWLEDGED
from allsource.config.schema import Limits
from allsource.storage.model.answers import StreamAppend
from allsource.storage.model.appends.append import AppendRequest, append_part, check_append
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import (
    DiskFull,
    InvalidRequest,
    MarkRefused,
    NotFound,
    OutcomeUnknown,
    Overloaded,
    StorageFault,
    Unavailable,
    WrongExpectedTag,
    WrongExpectedVersion,
)
from allsource.storage.model.events import BINARY, NewEvent
from allsource.storage.model.expected import Expectation
from allsource.storage.model.partition import partition_of, partition_of_tag
from allsource.storage.postgres.appending import Appending
from allsource.storage.postgres.driver import connect
from allsource.storage.postgres.engine import TRIES
from allsource.storage.postgres.target import parse_target
from tests.seeds import draw_seed
from tests.storage.clock_contract import EmbeddedClockContract
from tests.storage.competing_writers import MANY, ONE, PROCESSES, CompetingWriters
from tests.storage.deletion_contract import DeletionContract
from tests.storage.postgres_server import LossyProxy, PostgresServer
from tests.storage.repository_contract import Clock, RepositoryBackend, RepositoryContract, new
from tests.support import conditional_writers
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.postgres

BUSY_S = 0.5
"""A timeout that a test means to exceed. The other statements take much less, even on a busy machine."""


class PostgresRepositoryBackend:
    """A kill drops every connection immediately."""

    def __init__(self, url: str) -> None:
        self._url = url

    def make(self, *, limits: Limits | None = None, clock: Clock | None = None) -> EventStreamRepository:
        made = PostgresEventStreamRepository(self._url, limits=limits)
        if clock is not None:
            made._engine._clock_us, made._server_us = clock, AsyncMock(side_effect=clock)
        return made

    async def kill(self, events: EventStreamRepository) -> EventStreamRepository | None:
        assert isinstance(events, PostgresEventStreamRepository)
        events._engine._pool.terminate()
        return self.make()

    def reopens(self) -> bool:
        return True


class TestPostgresRepository(RepositoryContract, EmbeddedClockContract):
    @pytest.fixture
    def backend(self, postgres_url: str) -> RepositoryBackend:
        return PostgresRepositoryBackend(postgres_url)


class TestPostgresDeletion(DeletionContract):
    @pytest.fixture
    def backend(self, postgres_url: str) -> RepositoryBackend:
        return PostgresRepositoryBackend(postgres_url)


# -- a server that misbehaves


@pytest.fixture
async def other(own_url: str) -> AsyncIterator[Any]:
    """A separate connection to the same schema, which already exists."""
    async with PostgresEventStreamRepository(own_url):
        pass
    connection = await connect(parse_target(own_url, ""))
    yield connection
    if not connection.is_closed():
        await connection.close()


@asynccontextmanager
async def repository(url: str, **options: Any) -> AsyncIterator[PostgresEventStreamRepository]:
    async with PostgresEventStreamRepository(url, **options) as events:
        yield events


async def hold_partition(connection: Any, stream: str) -> None:
    await connection.execute(
        f"BEGIN; SELECT FROM partitions WHERE partition_id = {partition_of(stream)} FOR NO KEY UPDATE"
    )


async def somebody_waits(connection: Any) -> None:
    """Wait until an append blocks on a lock that `connection` (or another one) holds."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + 10
    query = (
        "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND pid <> pg_backend_pid()"
    )
    while not await connection.fetchval(query):
        assert loop.time() < deadline
        # Read current statistics, not the transaction's snapshot of them.
        await connection.execute("SELECT pg_stat_clear_snapshot()")


async def fail_inserts(connection: Any, sqlstate: str, times: int) -> None:
    """Make the first `times` inserts of events fail in the server."""
    await connection.execute(
        f"""
        CREATE SEQUENCE fails;
        CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$
        BEGIN
            IF nextval('fails') <= {times} THEN  -- sequences are not rolled back
                RAISE EXCEPTION 'told to' USING ERRCODE = '{sqlstate}';
            END IF;
            RETURN NEW;
        END $$;
        CREATE TRIGGER fail BEFORE INSERT ON events FOR EACH STATEMENT EXECUTE FUNCTION fail();
        """
    )


async def wait_in_commit(connection: Any) -> None:
    """Make appends wait in COMMIT, where deferred triggers run, as long as `connection` holds its lock."""
    await connection.execute(
        """
        CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql AS $$
        BEGIN PERFORM pg_advisory_xact_lock(7); RETURN NULL; END $$;
        CREATE CONSTRAINT TRIGGER wait AFTER INSERT ON events DEFERRABLE INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION wait();
        SELECT pg_advisory_lock(7);
        """
    )


async def test_a_server_that_stops_before_commit_stores_nothing(
    own_url: str, other: Any, postgres_server: PostgresServer
) -> None:
    sent = new(2)
    async with repository(own_url) as events:
        await hold_partition(other, "a")
        append = asyncio.create_task(events.append_to_stream("a", sent))
        await somebody_waits(other)
        postgres_server.restart()
        with pytest.raises(Unavailable, match="nothing happened") as caught:
            await append
        assert caught.value.definite
        assert "released" not in caught.value.message, "what went wrong first is what counts"
        with pytest.raises(NotFound):
            await events.read_stream("a")
        assert not (await events.append_to_stream("a", sent, "no_stream")).duplicate


async def test_a_server_that_stops_during_commit_leaves_the_outcome_unknown(
    own_url: str, other: Any, postgres_server: PostgresServer
) -> None:
    await wait_in_commit(other)
    sent = new()
    async with repository(own_url) as events:
        append = asyncio.create_task(events.append_to_stream("a", sent))
        await somebody_waits(other)
        postgres_server.restart()
        with pytest.raises(OutcomeUnknown, match="same event ids") as caught:
            await append
        assert not caught.value.definite
        # Here the append was not stored, as the retry shows.
        assert not (await events.append_to_stream("a", sent, "no_stream")).duplicate


async def test_a_lost_commit_response_is_an_unknown_outcome_that_a_retry_resolves(
    own_url: str, other: Any
) -> None:
    sent = new(3)
    async with LossyProxy(own_url) as proxy, repository(proxy.url) as events:
        proxy.swallow_answer_to(b"COMMIT")
        with pytest.raises(OutcomeUnknown):
            await events.append_to_stream("a", sent, "no_stream")
        again = await events.append_to_stream("a", sent, "no_stream")
        assert again.duplicate
        assert again.streams[0][1:] == (1, 3)
        assert await events.get_watermark("a") == 3


@pytest.mark.parametrize("sqlstate", ["40001", "40P01"])
async def test_deadlocks_and_serialization_failures_are_retried(
    own_url: str, other: Any, sqlstate: str
) -> None:
    await fail_inserts(other, sqlstate, TRIES - 1)
    async with repository(own_url) as events:
        assert (await events.append_to_stream("a", new())).first_position == 1


async def test_retries_are_bounded(own_url: str, other: Any) -> None:
    await fail_inserts(other, "40001", TRIES)
    async with repository(own_url) as events:
        with pytest.raises(Overloaded, match="rolled back repeatedly"):
            await events.append_to_stream("a", new())
        assert (await events.append_to_stream("a", new())).first_position == 1, "a position was lost"


async def test_a_full_disk_is_reported_and_reads_continue(own_url: str, other: Any) -> None:
    async with repository(own_url) as events:
        await events.append_to_stream("a", new())
        await fail_inserts(other, "53100", 1)
        with pytest.raises(DiskFull) as caught:
            await events.append_to_stream("a", new())
        assert caught.value.definite
        assert len(await events.read_stream("a")) == 1
        assert (await events.append_to_stream("a", new())).first_position == 2


async def test_an_exhausted_pool_rejects_requests(own_url: str) -> None:
    async with repository(own_url, pool_size=1, acquire_timeout_s=BUSY_S) as events:
        async with events._engine._pool.connection():
            with pytest.raises(Overloaded, match="the pool has 1"):
                await events.append_to_stream("a", new())
        with pytest.raises(NotFound):
            await events.read_stream("a")


async def test_a_wait_for_a_lock_leaves_the_only_connection_to_others(own_url: str, other: Any) -> None:
    async with repository(own_url, pool_size=1, acquire_timeout_s=60, statement_timeout_s=600) as events:
        await hold_partition(other, "a")
        first = asyncio.create_task(events.append_to_stream("a", new()))
        await somebody_waits(other)
        await events.append_to_stream("elsewhere", new())
        await other.execute("COMMIT")
        assert (await first).first_position == 1


async def test_a_statement_that_takes_too_long_is_rolled_back(own_url: str, other: Any) -> None:
    async with repository(own_url, statement_timeout_s=BUSY_S) as events:
        await hold_partition(other, "a")
        with pytest.raises(Overloaded):
            await events.append_to_stream("a", new())
        await other.execute("COMMIT")
        assert (await events.append_to_stream("a", new(), "no_stream")).first_position == 1


async def test_while_the_server_is_down_everything_is_rejected(
    own_url: str, other: Any, postgres_server: PostgresServer
) -> None:
    async with repository(own_url) as events:
        await events.append_to_stream("a", new())
        postgres_server.stop()
        try:
            for ask in (events.append_to_stream("a", new()), events.read_stream("a")):
                with pytest.raises(Unavailable, match="cannot be reached"):
                    await ask
        finally:
            postgres_server.start()
        assert len(await events.read_stream("a")) == 1


async def test_a_cancelled_append_leaves_no_lock_behind(own_url: str, other: Any) -> None:
    async with repository(own_url, pool_size=1) as events:
        await hold_partition(other, "a")
        append = asyncio.create_task(events.append_to_stream("a", new()))
        await somebody_waits(other)
        append.cancel()
        with pytest.raises(asyncio.CancelledError):
            await append
        await other.execute("COMMIT")
        assert (await events.append_to_stream("a", new(), "no_stream")).first_position == 1


async def test_a_cached_connection_blocks_no_caller(own_url: str) -> None:
    async with repository(own_url, pool_size=1) as events:
        for _ in range(3):
            await asyncio.gather(*[events.append_to_stream("a", new()) for _ in range(4)])
        assert await events.get_watermark("a") == 12


@pytest.mark.parametrize("fate", ["ended", "old"])
async def test_an_unusable_cached_connection_is_replaced(
    own_url: str, other: Any, fate: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with repository(own_url, pool_size=1) as events:
        await events._engine._firing.close()  # it polls for timers on the same connection
        if fate == "old":
            monkeypatch.setattr("allsource.storage.postgres.pool.IDLE_S", 0)
        pool, ended = events._engine._pool, asyncio.Event()
        before = await pool.fetch("SELECT pg_backend_pid()")
        pool._kept.add_termination_listener(lambda _: ended.set())
        if fate == "ended":
            await other.execute("SELECT pg_terminate_backend($1)", before[0][0])
        await asyncio.wait_for(ended.wait(), DEADLINE_S)
        assert (await events.append_to_stream("a", new())).first_position == 1
        assert await pool.fetch("SELECT pg_backend_pid()") != before


async def test_closing_waits_for_requests_in_flight(own_url: str, other: Any) -> None:
    async with repository(own_url) as events:
        await hold_partition(other, "a")
        append = asyncio.create_task(events.append_to_stream("a", new()))
        await somebody_waits(other)
        closing = asyncio.create_task(events.__aexit__(None, None, None))
        async with asyncio.timeout(DEADLINE_S):
            while events._engine._pool._pool is not None:  # closing first stops the background work
                await other.execute("SELECT 1")
        assert not closing.done()
        await other.execute("COMMIT")
        assert (await append).first_position == 1
        await asyncio.wait_for(closing, DEADLINE_S)
    async with repository(own_url) as events:
        assert await events.get_watermark("a") == 1


async def test_a_connection_cancelled_during_commit_is_not_reused(own_url: str, other: Any) -> None:
    await wait_in_commit(other)
    async with repository(own_url, pool_size=1) as events:
        before = await events._engine._pool.fetch("SELECT pg_backend_pid()")
        append = asyncio.create_task(events.append_to_stream("a", new()))
        await somebody_waits(other)
        append.cancel()
        with pytest.raises(asyncio.CancelledError):
            await append
        assert await events._engine._pool.fetch("SELECT pg_backend_pid()") != before
        await other.execute("SELECT pg_advisory_unlock(7)")
        assert (await events.append_to_stream("a", new())).first_position in (1, 2)


async def test_a_commit_that_takes_too_long_is_rolled_back(own_url: str, other: Any) -> None:
    await wait_in_commit(other)
    async with repository(own_url, pool_size=1, statement_timeout_s=BUSY_S) as events:
        with pytest.raises(Overloaded):
            await events.append_to_stream("a", new())
        await other.execute("SELECT pg_advisory_unlock(7)")
        assert (await events.append_to_stream("a", new(), "no_stream")).first_position == 1


either_way = pytest.mark.parametrize("stream", ["a", "a{t}"], ids=["written first", "decided first"])


@either_way
async def test_a_manually_changed_stream_is_reread(own_url: str, other: Any, stream: str) -> None:
    """The change bypasses the partition's lock, so only the database's own condition detects it."""
    async with repository(own_url) as events:
        await other.execute(
            "BEGIN; INSERT INTO event_streams (stream_id, partition_id, current_version)"
            f" VALUES ('{stream}', {partition_of(stream)}, 7)"
        )
        append = asyncio.create_task(events.append_to_stream(stream, new()))
        await somebody_waits(other)
        await other.execute("COMMIT")
        assert (await append).streams[0].first_version == 8
        assert not await events.verify_gapless(stream)


@either_way
async def test_a_manually_advanced_stream_is_reread(own_url: str, other: Any, stream: str) -> None:
    async with repository(own_url) as events:
        await events.append_to_stream(stream, new())
        await other.execute(
            f"BEGIN; UPDATE event_streams SET current_version = 7 WHERE stream_id = '{stream}'"
        )
        append = asyncio.create_task(events.append_to_stream(stream, new(), "exists"))
        await somebody_waits(other)
        await other.execute("COMMIT")
        assert (await append).streams[0].first_version == 8


async def test_a_manually_taken_tag_number_is_reread(own_url: str, other: Any) -> None:
    """Numbers are assigned under the partition's lock. The index detects a writer that bypassed the
    lock."""
    async with repository(own_url) as events:
        await events.append_to_stream("a{t}", new())
        await other.execute(
            "BEGIN; INSERT INTO events (id, stream_id, version, partition_id, position, tag, tag_number,"
            " event_type, timestamp, encoding, data, metadata_bytes, append_position)"
            f" VALUES (gen_random_uuid(), 'a{{t}}', 9, {partition_of_tag('t')}, 9, 't', 2, 'Other', now(),"
            " 0, '1', '', 9)"
        )
        append = asyncio.create_task(events.append_to_stream("b{t}", new()))
        await somebody_waits(other)
        await other.execute("COMMIT")
        await append
        assert [(e.tag_number, e.type) for e in await events.read_tag("t")] == [
            (1, "Tested"),
            (2, "Other"),
            (3, "Tested"),
        ]


@pytest.mark.parametrize("begins", [False, True])
async def test_a_manually_moved_mark_is_reread(own_url: str, other: Any, begins: bool) -> None:
    async with repository(own_url) as events:
        if not begins:
            await events.move_marks(3, [Mark("m", 1, 1)])
            await other.execute("BEGIN; UPDATE marks SET position = 5")
        else:
            await other.execute("BEGIN; INSERT INTO marks VALUES (3, 'm', 5, 1, 1)")
        move = asyncio.create_task(events.move_marks(3, [Mark("m", 4, 1)]))
        await somebody_waits(other)
        await other.execute("COMMIT")
        with pytest.raises(MarkRefused) as caught:
            await move
        assert caught.value.details["position"] == 5
        assert await events.get_mark(3, "m") == Mark("m", 5, 1)


async def test_each_tag_number_has_one_winner_among_concurrent_writers(postgres_url: str) -> None:
    async def write(events: EventStreamRepository, name: str, wins: int) -> int:
        tries = 0
        while wins:
            newest = await events.read_tag("t", limit=1, backward=True)
            number = newest[0].tag_number if newest else 0
            tries += 1
            try:
                await events.append(
                    StreamAppend(f"{name}{{t}}", new(1 + tries % 2), "any"),
                    expected_tag=number,
                    marks=[Mark("decided", number, 1)] if number else [],
                )
            except WrongExpectedTag, MarkRefused:
                continue
            wins -= 1
        return tries

    async with repository(postgres_url) as one, repository(postgres_url) as other:
        writers = [write((one, other)[n % 2], f"w{n}", 6) for n in range(6)]
        tries = sum(await asyncio.gather(*writers))
        assert tries > 36, "nobody met anybody"
        found = await one.read_tag("t", limit=None)
        assert [event.tag_number for event in found] == list(range(1, len(found) + 1))
        assert [event.position for event in found] == sorted(event.position for event in found)
        decided = await one.get_mark(partition_of_tag("t"), "decided")
        assert decided is not None
        assert 0 < decided.position < len(found)


class Counted:
    """A connection that counts the statements it is given."""

    def __init__(self, connection: Any) -> None:
        self.connection = connection
        self.statements: list[str] = []

    def __getattr__(self, name: str) -> Any:
        def run(statement: str, *arguments: Any) -> Any:
            self.statements.append(statement.split()[0])
            return getattr(self.connection, name)(statement, *arguments)

        return run


async def test_any_append_takes_one_read_and_one_write(own_url: str, other: Any) -> None:
    parts = tuple(append_part(f"{n}{{t}}", new(2), "no_stream") for n in range(3))
    request = AppendRequest(parts, 0, (Mark("m", 1, 1), Mark("n", 1, 1)))
    counted = Counted(other)
    checked = check_append(request, Limits())
    appending = Appending(partition_of_tag("t"), request, checked, lambda: 7)
    await appending.run(counted)
    assert counted.statements == ["SELECT", "WITH"]
    assert (await appending.run(counted)).duplicate
    assert counted.statements[2:] == ["SELECT"] * 3  # the lock, the stored events, and their labels


def appending_to(stream: str, events: list[NewEvent], expected: Expectation = "any") -> Appending:
    request = AppendRequest((append_part(stream, events, expected),))
    return Appending(partition_of(stream), request, check_append(request, Limits()), lambda: 7)


async def rows_of(connection: Any, table: str, counter: str) -> int:
    """How many rows this transaction has written or read, by PostgreSQL's own counters."""
    query = f"SELECT {counter} FROM pg_stat_xact_user_tables WHERE relid = '{table}'::regclass"
    return int(await connection.fetchval(query))


async def test_a_typical_append_is_one_statement_and_its_retry_or_rival_writes_nothing(other: Any) -> None:
    counted, appending = Counted(other), appending_to("a", new(2))
    async with other.transaction():
        await appending.run(counted)
        assert counted.statements == ["WITH"]
        assert (await appending.run(other)).duplicate
        with pytest.raises(WrongExpectedVersion):
            await appending_to("a", new(), 1).run(other)
        assert await rows_of(other, "events", "n_tup_ins") == 2


async def test_a_typical_append_writes_the_same_rows_as_any_other(other: Any) -> None:
    first = [
        NewEvent.json("Placed", {"total": 5}, {"tenant_id": "t"}),
        NewEvent("Seen", b"\xff", b"", BINARY),
    ]
    appends = [appending_to("a", first), replace(appending_to("a", new(3), 2), clock_us=lambda: 9)]
    left = []
    for way in (Appending._write_then_decide, Appending._decide_then_write):
        await other.execute("BEGIN")
        results = [await way(appending, other) for appending in appends]
        tables = ("events", "event_streams", "partitions")
        left.append((results, [await other.fetch(f"SELECT * FROM {name} ORDER BY 1") for name in tables]))
        await other.execute("ROLLBACK")
    assert left[0] == left[1]


@pytest.mark.parametrize("is_retry", [False, True])
async def test_an_append_sees_what_was_stored_while_it_waited_for_its_lock(
    own_url: str, other: Any, is_retry: bool
) -> None:
    sent = new(2)
    async with repository(own_url) as events:
        async with other.transaction():
            await appending_to("a", sent).run(other)
            append = asyncio.create_task(
                events.append_to_stream("a", sent if is_retry else new(), "no_stream")
            )
            await somebody_waits(other)
        if is_retry:
            assert (await append).duplicate
        else:
            with pytest.raises(WrongExpectedVersion):
                await append
        assert (await events.append_to_stream("a", new(), 2)).first_position == 3


@pytest.mark.parametrize("analyzed_at", [None, 0, 1, 5])
async def test_a_typical_append_planned_for_empty_tables_does_not_scan_full_ones(
    other: Any, analyzed_at: int | None
) -> None:
    if analyzed_at is not None:
        for number in range(analyzed_at):
            await appending_to(f"early-{number}", new()).run(other)
        await other.execute("VACUUM ANALYZE events, event_streams")
    async with other.transaction():
        for number in range(50):
            await appending_to("a", new(), number).run(other)
            await appending_to(f"new-{number}", new(), 0).run(other)
        for table in ("events", "event_streams"):
            assert await rows_of(other, table, "seq_tup_read + idx_tup_fetch") <= 5 * 100, table


async def test_the_newest_tag_number_takes_one_index_lookup(own_url: str, other: Any) -> None:
    async with open_repository(own_url) as events:  # on an empty table, every plan is cheap
        await events.append("a-{t}", [NewEvent.json("T") for _ in range(500)])
    await other.execute("ANALYZE events")
    plan = await other.fetch("EXPLAIN SELECT max(tag_number) FROM events WHERE tag = 't'")
    assert "Backward using events_by_tag" in " ".join(row[0] for row in plan)


# -- several processes


@pytest.mark.parametrize("streams", [ONE, MANY], ids=["one stream", "many streams"])
async def test_each_version_has_one_winner_among_four_processes(
    postgres_url: str, streams: tuple[str, ...]
) -> None:
    pipe = asyncio.subprocess.PIPE
    processes = [
        await asyncio.create_subprocess_exec(
            sys.executable, "-m", "tests.storage.competing_writers", postgres_url, str(number), *streams,
            stdin=pipe, stdout=pipe,
        )
        for number in range(PROCESSES)
    ]  # fmt: skip
    for process in processes:
        assert process.stdout is not None
        assert await process.stdout.readline() == b"ready\n"
    answers = await asyncio.gather(*[process.communicate(b"go\n") for process in processes])
    attempts = [attempt for out, _ in answers for attempt in pickle.loads(bytes.fromhex(out.decode()))]
    async with open_repository(postgres_url) as events:
        writers = CompetingWriters(events, streams)
        for attempt in sorted(attempts, key=lambda attempt: attempt.ended):
            writers.history.add(attempt)
        await writers.check()
    winners = {a.writer.rpartition("-")[0] for a in attempts if a.outcome == ACKNOWLEDGED}
    assert len(winners) == PROCESSES, "each process has won something"


async def test_a_replay_confirms_the_conditions_of_four_processes(postgres_url: str) -> None:
    pipe, seed, each = asyncio.subprocess.PIPE, draw_seed(), conditional_writers.WRITERS // PROCESSES
    command = (sys.executable, "-m", conditional_writers.__name__, postgres_url, str(seed))
    processes = [
        await asyncio.create_subprocess_exec(
            *command, str(n * each), str(each), "10", stdin=pipe, stdout=pipe
        )
        for n in range(PROCESSES)
    ]
    for process in processes:
        assert await process.stdout.readline() == b"ready\n"
    record = conditional_writers.Record()
    for out, _ in await asyncio.gather(*[process.communicate(b"go\n") for process in processes]):
        record.add(conditional_writers.Record(**pickle.loads(bytes.fromhex(out.decode()))))
    async with open_repository(postgres_url) as events:
        stored = await events.read_tag(conditional_writers.TAG, limit=None)
    assert list(conditional_writers.complaints(record, stored)) == []
    assert record.rejected


# -- in SQL


async def test_stored_events_can_be_queried_in_sql(postgres_url: str) -> None:
    async with open_repository(postgres_url) as events:
        await events.append_to_stream(
            "order-1", [NewEvent.json("Placed", {"total": 5}, {"tenant_id": "t"})]
        )
        await events.append_to_stream("order-1", [NewEvent("Seen", b"\x00\xff", b"", BINARY)], 1)
        await events.append_to_stream("order-2", [NewEvent("Odd", b'"\\u0000"')])
    connection = await connect(parse_target(postgres_url, ""))
    try:
        rows = await connection.fetch(
            "SELECT event_type, payload ->> 'total', tenant_id, data FROM events"
            " WHERE stream_id = 'order-1' ORDER BY version"
        )
        assert [tuple(row) for row in rows] == [
            ("Placed", "5", "t", b'{"total":5}'),
            ("Seen", None, "default", b"\x00\xff"),
        ]
        health = await connection.fetch("SELECT stream_id, health_status FROM stream_health ORDER BY 1")
        assert [tuple(row) for row in health] == [("order-1", "HEALTHY"), ("order-2", "HEALTHY")]
        expected = "SELECT expected_version FROM event_streams ORDER BY stream_id"
        assert [row[0] for row in await connection.fetch(expected)] == [1, None]
        assert await connection.fetchval("SELECT sum(total_events) FROM partition_stats") == 3
    finally:
        await connection.close()


async def test_tags_and_marks_can_be_queried_in_sql(postgres_url: str) -> None:
    async with open_repository(postgres_url) as events:
        first = await events.append(
            StreamAppend("a{t}", new(2)), StreamAppend("b{t}", new()), marks=[Mark("m", 7, 1)]
        )
        await events.append_to_stream("plain", new())
        await events.append_to_stream("b{t}", new())
        await events.move_marks(first.partition, [Mark("n", 3, 2)])
    connection = await connect(parse_target(postgres_url, ""))
    try:
        rows = await connection.fetch(
            "SELECT tag_number, stream_id, version FROM events WHERE tag = 't' ORDER BY tag_number"
        )
        assert [tuple(row) for row in rows] == [
            (1, "a{t}", 1),
            (2, "a{t}", 2),
            (3, "b{t}", 1),
            (4, "b{t}", 2),
        ]
        plain = "SELECT tag, tag_number FROM events WHERE stream_id = 'plain'"
        assert tuple(await connection.fetchrow(plain)) == (None, None)
        marks = "SELECT partition_id, name, position, generation, append_position FROM marks ORDER BY name"
        assert [tuple(row) for row in await connection.fetch(marks)] == [
            (first.partition, "m", 7, 1, 1),
            (first.partition, "n", 3, 2, 5),
        ]
    finally:
        await connection.close()


async def test_a_missing_driver_error_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "asyncpg", None)
    events = open_repository("postgresql://me@localhost/shop")
    with pytest.raises(StorageFault, match=r"^[^\n]*pip install asyncpg$"):
        await events.__aenter__()


def test_an_unreadable_address_does_not_print_its_password() -> None:
    with pytest.raises(InvalidRequest) as caught:
        open_repository("postgre://me:hunter2@localhost/shop")
    assert "hunter2" not in str(caught.value)


async def test_a_forked_child_and_another_loop_do_not_use_the_connections(
    postgres_schemas: Iterator[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_repository(next(postgres_schemas)) as events:
        await events.append("s", NewEvent.json("T"))
        parent = os.getpid()
        with monkeypatch.context() as child:
            child.setattr(os, "getpid", lambda: parent + 1)
            with pytest.raises(StorageFault, match="forked"):
                await events.append("s", NewEvent.json("T"))
        with pytest.raises(InvalidRequest, match="another event loop"):
            await asyncio.to_thread(asyncio.run, events.append("s", NewEvent.json("T")))
        assert len(await events.read_stream("s")) == 1
