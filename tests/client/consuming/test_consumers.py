"""Consumer groups on each store: every event is handled, in stream order, while members join, leave and
crash."""

import asyncio
import sqlite3
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from allsource.client import (
    Backoff,
    Client,
    Context,
    Event,
    HandlerFailed,
    InvalidRequest,
    Mark,
    NewEvent,
    OutcomeUnknown,
    PartitionLost,
    SqliteTable,
    Unavailable,
)
from allsource.client.consuming.claim import claim
from allsource.client.consuming.consumer import Consumer, has_start
from allsource.client.consuming.parking import Parking
from allsource.client.consuming.partition_worker import AHEAD, PartitionWorker
from allsource.cluster.consumer_groups import coordinator
from allsource.storage.groups.group_records import read_definition
from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names.groups import PARKED, REPLAYED, parked_stream, stream_of_group
from allsource.testing.node import MemoryNode
from tests.support.consumers import Running, until_parked
from tests.support.server_fixtures import node_or_database
from tests.waiting import until

SOON = Backoff(attempts=3, first_s=0.001, most_s=0.001)


node = node_or_database(partitions=8, beat_s=0.05, settling_us=500_000)


async def append(client: Client, numbers: range, streams: int = 5) -> None:
    for number in numbers:
        await client.append(f"s{number % streams}", NewEvent.json("T", number))


def in_order(handled: list[Event]) -> bool:
    """Whether the first deliveries of each stream's events were in order."""
    newest: Counter[str] = Counter()
    for event in handled:
        if event.version > newest[event.stream] + 1:
            return False
        newest[event.stream] = max(newest[event.stream], event.version)
    return True


async def test_every_event_is_handled_once_and_in_order(client: Client) -> None:
    handled: list[Event] = []

    @client.consumer("g", concurrency=4)
    async def handle(event: Event, context: Context) -> None:
        await asyncio.sleep(0)
        handled.append(event)

    await append(client, range(20))
    async with Running() as running:
        running.start(handle)
        await append(client, range(20, 40))
        await until(lambda: len(handled) == 40)
    assert sorted(event.json() for event in handled) == list(range(40))
    assert in_order(handled)


async def test_handlers_run_up_to_the_concurrency_limit_and_none_starts_after_stop(
    client: Client,
) -> None:
    begun: list[Event] = []
    go_on = asyncio.Event()

    @client.consumer("g", concurrency=3)
    async def handle(event: Event, context: Context) -> None:
        begun.append(event)
        await go_on.wait()

    for number in range(10):
        await client.append(f"{{one partition}}{number}", [NewEvent.json("T"), NewEvent.json("T")])
    async with Running() as running:
        running_one = running.start(handle)
        await until(lambda: bool(begun))
        holding = handle._held[begun[0].partition]
        await until(lambda: len(holding._stream_queues) == 10)
        handle.stop()
        await until(holding._given_up.is_set)
        go_on.set()
        await running_one
        assert len(begun) == 3
        running.start(handle)
        await until(lambda: len({event.id for event in begun}) == 20)
    assert in_order(begun)


async def test_handled_events_are_not_delivered_again(client: Client) -> None:
    handled: list[int] = []

    def consumer() -> Consumer[Any]:
        @client.consumer("g")
        async def handle(event: Event, context: Context) -> None:
            handled.append(event.json())

        return handle

    await append(client, range(10))
    first = consumer()
    running = asyncio.create_task(first.run())
    await until(lambda: len(handled) == 10)
    first.stop()
    await running
    await append(client, range(10, 15))
    async with Running() as others:
        others.start(consumer())
        await until(lambda: len(handled) >= 15)
    assert sorted(handled) == list(range(15))


async def test_members_share_the_partitions_and_take_over(client: Client) -> None:
    handled: list[Event] = []

    def member() -> Consumer[Any]:
        @client.consumer("g")
        async def handle(event: Event, context: Context) -> None:
            handled.append(event)

        return handle

    one, two = member(), member()
    async with Running() as running:
        running.start(one)
        await until(lambda: len(one.partitions) == 8)
        other = running.start(two)
        await until(lambda: (len(one.partitions), len(two.partitions)) == (4, 4))
        assert not set(one.partitions) & set(two.partitions)
        await append(client, range(30), streams=30)
        await until(lambda: len(handled) == 30)
        state = await client.group("g").state()
        assert {state.members, (state.paused,)} == {tuple(sorted((one.member, two.member))), (False,)}
        two.stop()
        await other
        await until(lambda: len(one.partitions) == 8)
        await append(client, range(30, 60), streams=30)
        await until(lambda: len(handled) == 60)
    assert sorted(event.json() for event in handled) == list(range(60)), "a rebalance repeats nothing"
    assert in_order(handled)


async def test_a_member_that_dies_is_replaced(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(coordinator, "SESSION_US", 500_000)
    handled: list[int] = []

    async def nobody(self: Any) -> None:
        """A killed process sends no final message."""

    def member(*, dies: bool) -> Consumer[Any]:
        @client.consumer("g")
        async def handle(event: Event, context: Context) -> None:
            if dies:
                await asyncio.sleep(3600)
            handled.append(event.json())

        return handle

    victim = member(dies=True)
    monkeypatch.setattr(victim, "_leave", lambda: nobody(victim))
    task = asyncio.create_task(victim.run())
    await until(lambda: len(victim.partitions) == 8)
    await append(client, range(10))
    task.cancel()
    with suppress(asyncio.CancelledError):
        await task
    async with Running() as running:
        running.start(member(dies=False))
        await until(lambda: len(handled) == 10)
    assert sorted(handled) == list(range(10))


async def test_a_failing_handler_is_retried_and_then_stops_the_consumer(client: Client) -> None:
    attempts: list[int] = []

    @client.consumer("g", retry=SOON)
    async def handle(event: Event, context: Context) -> None:
        attempts.append(context.attempt)
        if event.json() or context.attempt < 3:
            raise ValueError("not today")

    await client.append("s", [NewEvent.json("T", 0), NewEvent.json("T", 1)])
    with pytest.raises(HandlerFailed, match="event 2 of stream 's': ValueError") as failed:
        await handle.run()
    assert isinstance(failed.value.__cause__, ValueError)
    assert attempts == [1, 2, 3, 1, 2, 3]
    where = failed.value.details
    here = (await client.group("g").state()).partitions[where["partition"]]
    assert (here.position, here.newest, here.lag) == (where["position"] - 1, where["position"], 1)
    await client.group("g").skip(where["partition"], where["position"])
    assert (await client.group("g").state()).partitions[where["partition"]].lag == 0


async def test_a_handler_failure_does_not_count_as_a_crash(client: Client) -> None:
    """However often the consumer stops at an event, the next one calls the handler again."""
    calls = 0

    @client.consumer("g", retry=Backoff(1))
    async def handle(event: Event, context: Context) -> None:
        nonlocal calls
        calls += 1
        raise ValueError("not today")

    await client.append("s", NewEvent.json("T", 0))
    for expected in range(1, 5):
        with pytest.raises(HandlerFailed, match="not today"):
            await handle.run()
        assert calls == expected


async def test_a_failing_event_is_parked_with_the_rest_of_its_stream_and_replayed(client: Client) -> None:
    handled: list[tuple[str, int]] = []
    broken = True

    @client.consumer("g", retry=SOON, poison="park", concurrency=3)
    async def handle(event: Event, context: Context) -> None:
        if broken and (event.stream, event.version) == ("s1", 2):
            raise ValueError("not today")
        handled.append((event.stream, event.version))

    group = client.group("g")
    async with Running() as running:
        running.start(handle)
        await append(client, range(16), streams=4)
        await until(lambda: len(handled) == 13)
        parked = await until_parked(client, 2, 3, 4)
        assert [(one.stream, one.version, one.attempts) for one in parked] == [
            ("s1", 2, 3),
            ("s1", 3, 0),
            ("s1", 4, 0),
        ]
        assert "not today" in parked[0].error
        broken = False
        assert await group.replay() == 3
        await until(lambda: len(handled) == 16)
        await until_parked(client)
        await client.append("s1", NewEvent.json("T", 99))
        await until(lambda: len(handled) == 17)
    assert [version for stream, version in handled if stream == "s1"] == [1, 2, 3, 4, 5]


async def test_a_replay_delivers_the_parked_event_even_if_the_filter_has_changed(
    client: Client,
) -> None:
    handled: list[str] = []

    @client.consumer("g", prefix="{t}", retry=Backoff(1), poison="park")
    async def fail(event: Event, context: Context) -> None:
        raise ValueError("not today")

    @client.consumer("g", prefix="{t}b", poison="park")
    async def handle(event: Event, context: Context) -> None:
        handled.append(event.stream)

    await client.append("{t}a", NewEvent.json("T"))
    await client.append("{t}b", NewEvent.json("T"))
    async with Running() as running:
        running_one = running.start(fail)
        await until_parked(client, 1, 1)
        fail.stop()
        await running_one
        running.start(handle)
        assert await client.group("g").replay("{t}a") == 1
        (left,) = await until_parked(client, 1)
    assert (handled, left.stream) == (["{t}a"], "{t}b")


async def test_a_replay_requested_without_members_is_done_by_the_next_member(
    client: Client,
) -> None:
    """The next member also finishes a partial replay, unless the replay crashed the process."""
    handled: list[int] = []
    died = asyncio.Event()
    how = "fails"

    @client.consumer("g", retry=Backoff(1), poison="park")
    async def handle(event: Event, context: Context) -> None:
        if how == "fails":
            raise ValueError("not today")
        if how == "dies" and event.json() == 1:
            died.set()
            await asyncio.sleep(3600)
        handled.append(event.json())
        if how == "stops":
            handle.stop()

    async def replay_requested() -> list[str]:
        parking = Parking(client, parked_stream("g", parked[0].partition, 8), Mark("none", 0, 0))
        await parking.load()
        return parking.replay_requested

    group = client.group("g")
    await client.append("s", [NewEvent.json("T", number) for number in range(4)])
    async with Running() as running:
        running.start(handle)
        parked = await until_parked(client, 1, 2, 3, 4)
    how = "dies"
    assert (await group.replay(), await replay_requested()) == (4, ["s"])
    async with Running() as running:
        running.start(handle)
        await died.wait()
    assert (handled, await replay_requested()) == ([0], [])
    how = "stops"
    assert await group.replay() == 3
    while len(handled) < 4:
        await handle.run()
    assert (handled, await group.parked()) == ([0, 1, 2, 3], [])


@pytest.mark.long
async def test_an_event_that_crashes_its_process_is_identified_and_parked(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each member crashes on the event without saving its position; its successor isolates the event."""

    async def nothing(self: PartitionWorker) -> None:
        """Simulate a killed process."""

    monkeypatch.setattr(PartitionWorker, "_save_final_position", nothing)
    handled: list[int] = []
    died = asyncio.Event()

    @client.consumer("g", retry=SOON, poison="park")
    async def handle(event: Event, context: Context) -> None:
        if event.json() == 2:
            died.set()
            await asyncio.sleep(3600)
        handled.append(event.json())

    await client.append("s", [NewEvent.json("T", number) for number in range(3)])
    for _ in range(1 + SOON.attempts):  # the first attempt starts after the two handled events
        task = asyncio.create_task(handle.run())
        await died.wait()
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task
        died.clear()
    async with Running() as running:
        running.start(handle)
        (parked,) = await until_parked(client, 3)
        await client.append("other", NewEvent.json("T", 3))
        await until(lambda: 3 in handled)
    assert (parked.attempts, died.is_set()) == (SOON.attempts, False)
    assert "members crashed" in parked.error
    assert handled == [0, 1, 0, 1, 3], "what the first one had not marked comes again, and no more"


async def test_a_consumer_stops_although_failing_events_fill_its_capacity(client: Client) -> None:
    tried = asyncio.Event()

    @client.consumer("g", concurrency=2, retry=Backoff(attempts=1000, first_s=30, most_s=30))
    async def handle(event: Event, context: Context) -> None:
        tried.set()
        raise ValueError("the mail server is away")

    await append(client, range(2 * AHEAD + 2), streams=1)
    async with Running() as running:
        running_one = running.start(handle)
        await tried.wait()
        holding = handle._held[partition_of("s0", client._feed.partition_count)]
        await until(lambda: holding._is_queue_full)
        handle.stop()
        async with asyncio.timeout(20):
            await running_one


@pytest.mark.long
@pytest.mark.parametrize("stage", ["before it runs", "before it is a member", "at work", "set aside"])
async def test_a_consumer_stops_while_the_cluster_is_unreachable(stage: str) -> None:
    """Events whose outcome it could not store are delivered to the next member."""
    begun, may_go_on, handled = asyncio.Event(), asyncio.Event(), list[int]()
    with MemoryNode() as node:
        async with node.client(timeout_s=60) as patient, node.client(timeout_s=60) as client:
            client._timeout_s = 0.5  # only now, because connecting may take longer

            @client.consumer("g", poison="park", retry=Backoff(attempts=1))
            async def handle(event: Event, context: Context) -> None:
                begun.set()
                await may_go_on.wait()
                if stage == "set aside" and not handled:
                    handled.append(-1)
                    raise ValueError("not today")
                handled.append(event.json())

            await append(patient, range(2), streams=1)
            if stage in ("at work", "set aside"):
                running = asyncio.create_task(handle.run())
                await begun.wait()
            with node.away():
                if stage == "before it is a member":
                    running = asyncio.create_task(handle.run())
                    await asyncio.sleep(0.1)
                elif stage == "before it runs":
                    running = asyncio.create_task(handle.run())
                handle.stop()
                may_go_on.set()
                async with asyncio.timeout(60):
                    await running
            assert handled[:1] == {"at work": [0], "set aside": [-1]}.get(stage, [])
            running = asyncio.create_task(handle.run())
            async with asyncio.timeout(60):
                while handled[-2:] != [0, 1]:
                    await patient.group("g").replay()  # a final write may have succeeded
                    await asyncio.sleep(0.01)
            handle.stop()
            await running


@pytest.mark.long
async def test_a_consumer_stops_during_a_replay_while_the_cluster_is_unreachable(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Handlers that run concurrently with the replay finish."""
    replaying, beside, may_go_on, replay_ended = [asyncio.Event() for _ in range(4)]
    finished: list[str] = []
    replayed = Parking.replayed

    async def seen(parking: Parking, stream: str, position: int) -> None:
        try:
            await replayed(parking, stream, position)
        finally:
            replay_ended.set()

    monkeypatch.setattr(Parking, "replayed", seen)
    with MemoryNode(partitions=1) as node:
        async with node.client(timeout_s=60) as patient, node.client(timeout_s=60) as client:
            client._timeout_s = 0.5  # only now, because connecting may take longer

            @client.consumer("g", poison="park", retry=Backoff(attempts=1), concurrency=2)
            async def handle(event: Event, context: Context) -> None:
                if event.stream == "bad" and not finished:
                    finished.append("set aside")
                    raise ValueError("not today")
                (replaying if event.stream == "bad" else beside).set()
                await may_go_on.wait()
                if event.stream == "good":
                    await replay_ended.wait()
                finished.append(event.stream)

            await patient.append("bad", NewEvent.json("T"))
            running = asyncio.create_task(handle.run())
            await until_parked(patient, 1)
            await patient.group("g").replay()
            await replaying.wait()
            await patient.append("good", NewEvent.json("T"))
            await beside.wait()
            with node.away():
                handle.stop()
                may_go_on.set()
                async with asyncio.timeout(60):
                    await running
            assert finished == ["set aside", "bad", "good"]


@pytest.mark.parametrize("concurrency", [1, 4])
async def test_a_cancellation_inside_a_handler_is_a_handler_failure(
    client: Client, concurrency: int
) -> None:
    handled: list[int] = []

    @client.consumer("g", concurrency=concurrency, retry=SOON)
    async def handle(event: Event, context: Context) -> None:
        if context.attempt == 1:
            query = asyncio.get_running_loop().create_future()
            query.cancel()
            await query
        handled.append(event.json())

    await append(client, range(4), streams=1)
    async with Running() as running:
        running.start(handle)
        await until(lambda: handled == [0, 1, 2, 3])


async def test_a_new_group_starts_once_although_its_first_claim_has_an_unknown_outcome(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    handled: list[int] = []
    move_marks, doubtful = client.move_marks, set[int]()

    async def in_doubt(partition: int, marks: Iterable[tuple[str, int, int]]) -> Any:
        moved = await move_marks(partition, marks)
        if partition not in doubtful:
            doubtful.add(partition)
            raise OutcomeUnknown("it was moved, and nobody said so")
        return moved

    monkeypatch.setattr(client, "move_marks", in_doubt)

    @client.consumer("g", start="end")
    async def handle(event: Event, context: Context) -> None:
        handled.append(event.json())

    await append(client, range(5))
    async with Running() as running:
        running.start(handle)
        await until(lambda: len(handle._held) == client._feed.partition_count)
        await until(lambda: all(hasattr(one, "_claim") for one in handle._held.values()))
        await append(client, range(5, 10))
        await until(lambda: len(handled) >= 5)
    assert sorted(handled) == list(range(5, 10))


async def test_the_end_is_stored_before_a_member_joins(client: Client) -> None:
    handled: list[int] = []

    @client.consumer("g", start="end")
    async def handle(event: Event, context: Context) -> None:
        handled.append(event.json())

    await append(client, range(5))
    async with Running() as running:
        running.start(handle)
        await until(lambda: handle.partitions)
        marks = [client.read_mark(each, "group/g") for each in range(client._feed.partition_count)]
        assert all(mark.generation >= 2 for mark in await asyncio.gather(*marks))
        await append(client, range(5, 10))
        await until(lambda: len(handled) >= 5)
    assert sorted(handled) == list(range(5, 10))


async def test_the_end_is_stored_before_a_member_joins_a_deleted_group_that_has_members(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("allsource.client.consuming.consumer._START_CHECK_S", None)
    handled: list[int] = []

    async def handle(event: Event, context: Context) -> None:
        handled.append(event.json())

    first, second = (client.consumer("g", start="end")(handle) for _ in range(2))
    group = client.group("g")
    async with Running() as running:
        running.start(first)
        await until(lambda: first.partitions)
        await group.pause()
        await until(lambda: not first.partitions)
        await group.delete()
        await group.pause()
        async with client.subscribe(stream=stream_of_group("g")) as changes:
            async for _ in changes:  # until the member creates the group again
                if (await read_definition(client, "g")).filter is not None:
                    break
        running.start(second)
        await until(lambda: has_start(second))
        await append(client, range(20))
        await group.resume()
        await until(lambda: len(set(handled)) == 20)


async def test_with_a_table_no_event_is_skipped_between_two_members(client: Client) -> None:
    """The first member handles nothing, but its start position is still stored."""
    handled: list[int] = []
    db = sqlite3.connect(":memory:")
    table = SqliteTable(db)

    @client.consumer("g", start="end", table=table)
    async def handle(event: Event, context: Context) -> None:
        with db:
            table.advance(context)
        handled.append(event.json())

    await append(client, range(5))
    first = asyncio.create_task(handle.run())
    await until(lambda: len(handle._held) == client._feed.partition_count)
    await until(lambda: all(hasattr(one, "_claim") for one in handle._held.values()))
    handle.stop()
    await first
    await append(client, range(5, 10))
    async with Running() as running:
        running.start(handle)
        await until(lambda: len(handled) == 5)
    assert sorted(handled) == list(range(5, 10))
    db.close()


@pytest.mark.parametrize("is_paused", [False, True])
async def test_a_consumer_stops_when_its_client_closes(node, is_paused: bool) -> None:
    began = asyncio.Event()
    async with node.client(timeout_s=60) as client:

        @client.consumer("g")
        async def handle(event: Event, context: Context) -> None:
            began.set()

        await append(client, range(1))
        running = asyncio.create_task(handle.run())
        await began.wait()
        if is_paused:
            await client.group("g").pause()
            await until(lambda: not handle.partitions)
    with pytest.raises(Unavailable):
        async with asyncio.timeout(20):
            await running


async def test_skip_moves_neither_past_the_end_nor_backwards(client: Client) -> None:
    await append(client, range(5), streams=1)
    partition = partition_of("s0", client._feed.partition_count)
    group = client.group("g")
    with pytest.raises(InvalidRequest, match="at position 5"):
        await group.skip(partition, 6)
    for position in (4, 2):
        await group.skip(partition, position)
        assert (await group.state()).partitions[partition].position == 4


async def test_after_a_reset_only_parked_events_and_their_successors_are_blocked(client: Client) -> None:
    handled: list[int] = []

    @client.consumer("g", retry=SOON, poison="park")
    async def handle(event: Event, context: Context) -> None:
        if event.json() == 2:
            raise ValueError("two")
        handled.append(event.json())

    await append(client, range(4), streams=1)
    async with Running() as running:
        running.start(handle)
        await until_parked(client, 3, 4)
        await client.group("g").reset()
        await until(lambda: handled == [0, 1, 0, 1])
        await until_parked(client, 3, 4)


async def test_pause_reset_and_delete(client: Client) -> None:
    handled: list[int] = []

    @client.consumer("g")
    async def handle(event: Event, context: Context) -> None:
        handled.append(event.json())

    group = client.group("g")
    async with Running() as running:
        running.start(handle)
        await append(client, range(5))
        await until(lambda: len(handled) == 5)
        await group.pause()
        await until(lambda: handle.partitions == ())
        assert (await group.state()).paused
        await append(client, range(5, 8))
        await group.resume()
        await until(lambda: len(handled) == 8)
        await group.reset()
        await until(lambda: len(handled) == 16)
        await group.delete()
        await until(lambda: len(handled) == 24)
    assert Counter(handled) == dict.fromkeys(range(8), 3)


@pytest.mark.long
async def test_effects_in_sqlite_are_applied_exactly_once(client: Client, tmp_path: Path) -> None:
    database = sqlite3.connect(tmp_path / "totals.db")
    database.execute("create table seen (number integer)")
    table = SqliteTable(database)
    begun = 0

    def member() -> Consumer[Any]:
        @client.consumer("totals", table=table, batch=3, retry=SOON)
        async def total(events: list[Event], context: Context) -> None:
            nonlocal begun
            begun += 1
            with database:
                database.executemany("insert into seen values (?)", [(event.json(),) for event in events])
                table.advance(context)
            if begun % 3 == 0:
                raise ValueError("after the transaction: the events come again")

        return total

    async with Running() as running:
        for _ in range(3):
            running.start(member())
        await append(client, range(60), streams=20)
        await until(lambda: database.execute("select count(*) from seen").fetchone()[0] >= 60)
        await append(client, range(60, 70), streams=20)
        await until(lambda: database.execute("select count(*) from seen").fetchone()[0] >= 70)
    assert [row[0] for row in database.execute("select number from seen order by number")] == list(
        range(70)
    )
    database.close()


async def test_a_member_that_lost_a_partition_parks_nothing(client: Client) -> None:
    """Parking would block a stream that the next member is handling."""

    async def begin() -> int:
        return 0

    await client.append("s", NewEvent.json("T", 0))
    (event,) = (await client.read_stream("s")).events
    partition, links = event.partition, parked_stream("g", event.partition, 8)
    before = await claim(client, "g", partition, None, begin)
    after = await claim(client, "g", partition, None, begin)
    with pytest.raises(PartitionLost):
        await Parking(client, links, before.parking).park(event, "not today", 5)
    parking = Parking(client, links, after.parking)
    await parking.park(event, "not today", 5)
    await parking.replayed("s", event.position)
    assert [link.type for link in (await client.read_stream(links)).events] == [PARKED, REPLAYED]
