"""An ordered group has one active member, which handles every cause before its effects."""

import asyncio
import threading
from types import SimpleNamespace

import pytest

from allsource.client import (
    Backoff,
    EventsDeleted,
    HandlerFailed,
    InvalidRequest,
    Mark,
    Notice,
    PartitionLost,
    Unavailable,
)
from allsource.client.consuming import ordered_worker, partition_worker
from allsource.client.feed import ClientFeed
from allsource.storage.model.appends.append import MARKS_MAX
from allsource.storage.model.partition import partition_of
from allsource.storage.model.reads.pages import ReadPartition
from allsource.storage.model.reads.subscriptions import EventSource
from allsource.storage.model.stream_names.groups import claim_mark, mark_of_group
from tests.client.consuming.members import caught_up, running, until_state
from tests.support.consumers import Running
from tests.support.read_model import names_of, write_chains
from tests.support.server_fixtures import node_or_database
from tests.support.stores import on_a_node
from tests.waiting import DEADLINE_S, until

PARTITIONS = 4


node = node_or_database(partitions=PARTITIONS, beat_s=0.02, mark_every_s=0.02, settling_us=100_000)


def listing(client, handled, **options):
    """A member without a table."""

    @client.consumer("g", **{"ordered": True, **options})
    async def handle(event, context):
        handled.append(event.stream)

    return handle


async def streams_by_time(client):
    events = [event async for event in client.scan() if not event.stream.startswith("$")]
    return [event.stream for event in sorted(events, key=lambda event: event.timestamp_us)]


@pytest.mark.parametrize("batch", [0, 7])
async def test_foreign_keys_hold_in_a_replay_live_and_after_a_takeover(client, model, batch):
    await write_chains(client, range(20))
    first, second = (model.member(client, batch=batch) for _ in range(2))
    async with asyncio.TaskGroup() as tasks:
        active = tasks.create_task(first.run())
        await until(lambda: first.partitions)
        async with running(second):
            await write_chains(client, range(20, 30))
            state = await caught_up(client)
            assert (state.ordered, state.members, second.partitions) == (True, (first.member,), ())
            writing = tasks.create_task(write_chains(client, range(30, 50)))
            await until(lambda: len(model.names) > 100)
            active.cancel()
            await writing
            await until(lambda: model.names == names_of(range(50)))
            assert (await caught_up(client)).members == (second.member,)
    assert max(map(len, model.calls)) == max(batch, 1)
    assert any(len({event.partition for event in call}) > 1 for call in model.calls) == bool(batch)


async def test_no_replica_stands_in_for_a_missing_leader(client, model, monkeypatch):
    """A replica may lack a cause."""
    await write_chains(client, range(5))
    poll, refused = ClientFeed._poll, []

    async def without_a_leader(self, partition, read):
        if isinstance(read, ReadPartition) and partition == 2 and not read.waits and len(refused) < 3:
            refused.append(read.local)
            raise Unavailable("this partition has no leader")
        return await poll(self, partition, read)

    monkeypatch.setattr(ClientFeed, "_poll", without_a_leader)
    async with running(model.member(client)):
        await until(lambda: model.names == names_of(range(5)))
    assert refused == [False] * 3


async def test_a_member_says_which_partition_it_cannot_claim(client, monkeypatch, caplog):
    await write_chains(client, range(2))
    handled, move = [], client.move_marks

    async def moves_elsewhere(partition, marks):
        if partition == 3 and "waits for" not in caplog.text:
            assert not handled
            raise Unavailable("this partition has no leader")
        return await move(partition, marks)

    monkeypatch.setattr(client, "move_marks", moves_elsewhere)
    monkeypatch.setattr(ordered_worker, "CLAIMS_LATE_S", 0.2)
    async with running(listing(client, handled)):
        await until(lambda: len(handled) == 6)
    assert "3]" in caplog.text


async def test_a_replaced_member_cannot_commit(client, model):
    await write_chains(client, range(5))
    release, handle, begun = asyncio.Event(), model.handle, []

    async def stalls_once(event, context):
        if event.stream == "order-2" and not begun:
            begun.append(context)
            await release.wait()
        await handle(event, context)

    model.handle = stalls_once
    async with running(model.member(client)):
        await until(lambda: begun)
        for partition in range(PARTITIONS):  # as the claims of a successor do
            await model.table.claim("g", partition, 50)
        release.set()
        await until(lambda: model.names == names_of(range(5)))
    assert len(model.calls) == 15


async def test_a_successor_repeats_no_cause_without_its_effects(client, monkeypatch):
    """The member dies when only some partitions' marks have moved."""
    await write_chains(client, range(10))
    order, handled, move = await streams_by_time(client), [], client.move_marks

    async def moves_in_odd_partitions(partition, marks):
        if partition % 2 == 0 and any(mark.name == mark_of_group("g") and mark.position for mark in marks):
            if len(marks) > 1:  # an attempt, without which no event is handled
                return await move(partition, [mark for mark in marks if mark.name != mark_of_group("g")])
            raise Unavailable("this partition has no leader")
        return await move(partition, marks)

    with monkeypatch.context() as patch:
        patch.setattr(client, "move_marks", moves_in_odd_partitions)
        patch.setattr(partition_worker, "LAST_MARK_S", 0.01)
        async with Running() as members:
            members.start(listing(client, handled))
            await until_state(client, lambda state: [bool(p.lag) for p in state.partitions] == [1, 0, 1, 0])
    repeated = []
    async with running(listing(client, repeated)):
        await caught_up(client)
    assert handled == order[: len(handled)]
    assert repeated == order[len(order) - len(repeated) :]
    assert len(handled) + len(repeated) >= len(order)


async def test_a_graceful_stop_repeats_nothing_and_a_reset_repeats_all_in_order(client):
    await write_chains(client, range(10))
    order, handled = await streams_by_time(client), []

    @client.consumer("g", ordered=True)
    async def stops(event, context):
        handled.append(event.stream)
        if len(handled) == 11:
            stops.stop()
            await until(lambda: not stops.partitions or stops._held[0]._given_up.is_set())

    await stops.run()
    async with running(listing(client, handled)):
        await caught_up(client)
        assert handled == order
        await client.group("g").reset()
        await until(lambda: len(handled) == 2 * len(order))
        assert not (await caught_up(client)).paused
    assert handled == order * 2


@pytest.mark.parametrize("batch", [0, 5])
async def test_a_failure_stops_the_group_before_the_effects(client, model, batch):
    await write_chains(client, range(4))
    model.failing = {"order-2"}
    with pytest.raises(HandlerFailed) as failure:
        await model.member(client, batch=batch).run()
    assert model.names == names_of(range(2)) | {"customer-2"}
    assert failure.value.details["stream"] == "order-2"
    assert [each.stream for each in (await client.group("g").state()).failures] == ["order-2"]
    model.failing = set()
    async with running(model.member(client, batch=batch)):
        await until(lambda: model.names == names_of(range(4)))


@pytest.mark.parametrize("is_running", [True, False])
async def test_parked_causes_are_replayed_before_their_parked_effects(client, model, is_running):
    await write_chains(client, range(8))
    model.failing, group = {f"customer-{number}" for number in range(6)}, client.group("g")
    async with running(model.member(client, poison="park", batch=4)):
        await caught_up(client)
        assert {each.stream for each in await group.parked()} == names_of(range(6))
        model.failing = set()
        if is_running:
            await group.replay()
            await until(lambda: model.names == names_of(range(8)))
    await group.replay()
    async with running(model.member(client, poison="park")), asyncio.timeout(DEADLINE_S):
        while await group.parked():  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    assert model.names == names_of(range(8))


async def test_a_replay_tries_each_parked_event_once(client):
    await write_chains(client, range(4))
    calls = []

    @client.consumer("g", ordered=True, poison="park", retry=Backoff(1))
    async def fails(event, context):
        calls.append(event.stream)
        raise ValueError

    async with running(fails):
        await caught_up(client)
        await client.group("g").replay()
        await until(lambda: len(calls) >= 24)
        await client.group("g").replay("order-1")
        await until(lambda: len(calls) >= 25)
    assert calls == [*await streams_by_time(client) * 2, "order-1"]


async def test_an_event_that_crashes_members_is_found_and_parked(client, monkeypatch):
    async def nothing(self):
        """A killed process saves nothing."""

    monkeypatch.setattr(partition_worker.PartitionWorker, "_save_final_position", nothing)
    await write_chains(client, range(4))
    handled = set()

    @client.consumer("g", ordered=True, batch=5, poison="park", retry=Backoff(2))
    async def handle(events, context):
        if any(event.stream == "order-2" for event in events):
            process.cancel()
            await asyncio.Event().wait()
        handled.update(event.stream for event in events)
        if "payment-3" in handled:
            handle.stop()

    async with asyncio.timeout(DEADLINE_S):
        while "payment-3" not in handled:
            await asyncio.wait([process := asyncio.create_task(handle.run())])
    assert handled == names_of(range(4)) - {"order-2"}
    assert [each.stream for each in await client.group("g").parked()] == ["order-2"]


async def test_deleted_events_are_reported_and_notices_keep_their_place(client):
    await write_chains(client, range(2))
    await client.delete("order-0")
    await write_chains(client, [2])
    handled = []

    @client.consumer("g", ordered=True, notices=True, on_deleted="raise")
    async def handle(event, context):
        notice = Notice.of(event)
        handled.append(event.stream if notice is None else f"-{notice.stream}")

    with pytest.raises(EventsDeleted) as error:
        await handle.run()
    assert (error.value.details["partition"], "payment-0" in handled) == (partition_of("order-0", 4), False)
    await client.group("g").skip(error.value.details["partition"], error.value.details["last"])
    async with running(handle):
        await caught_up(client)
    assert handled[-5:] == ["payment-1", "-order-0", "customer-2", "order-2", "payment-2"]
    assert sorted(handled) == sorted({*names_of(range(3)), "-order-0"} - {"order-0"})


async def test_members_cannot_disagree_about_the_order(client):
    async def conflicts(**options):
        with pytest.raises(InvalidRequest) as error:
            await listing(client, [], **options).run()
        return error.value.details["reason"] == "order_conflict"

    async with running(listing(client, [], ordered=False)):
        await caught_up(client)
        assert await conflicts()
    async with running(listing(client, [])):
        assert (await caught_up(client)).ordered
        assert await conflicts(ordered=False)
    assert await conflicts(ordered=False)
    await client.group("g").reset_filter()
    async with running(listing(client, [], ordered=False)):
        assert not (await caught_up(client)).ordered


@pytest.mark.parametrize("options", [{}, {"ordered": False, "prefix": ["a", "b"]}])
@on_a_node
async def test_a_member_that_does_not_read_the_definition_gets_no_partitions(client, options):
    """Release 0.3 sends such heartbeats."""
    async with running(listing(client, [], **options)):
        await caught_up(client)
    assert (await client._beat("g", "old")).partitions == ()
    await client.group("g").reset_filter()
    assert len((await client._beat("g", "old")).partitions) == PARTITIONS


@pytest.mark.parametrize("options", [{"ordered": True, "concurrency": 2}, {"ordered": "yes"}])
async def test_invalid_options_are_rejected(client, options):
    with pytest.raises(InvalidRequest):
        client.consumer("g", **options)


async def test_a_blocking_member_is_ordered(node, client):
    await write_chains(client, range(10))
    handled = []
    with node.blocking_client(timeout_s=60) as blocking:
        member = blocking.consumer("g", ordered=True)(lambda event, context: handled.append(event.stream))
        thread = threading.Thread(target=member.run)
        thread.start()
        try:
            await until(lambda: len(handled) == 30)
        finally:
            member.stop()
            await asyncio.to_thread(thread.join)
    assert handled == await streams_by_time(client)


def claimed_cut(client, count, generation):
    """The cut of a member that has claimed `count` partitions, and their progress. The node has fewer, so
    its partition 0 holds all marks."""
    partitions = [
        SimpleNamespace(
            source=EventSource("partition", number),
            lineage=(),
            generation=generation,
            progress=partition_worker.HandledPositions(0),
        )
        for number in range(count)
    ]
    store = SimpleNamespace(
        read_mark=lambda _, name: client.read_mark(0, name), move_marks=client.move_marks
    )
    return ordered_worker.StoredCut(store, "g", partitions), [each.progress for each in partitions]


async def move_all(cut, progress, position):
    for each in progress:
        each.reach(position)
    await cut.save(0, position)


async def test_a_replaced_member_cannot_store_a_cut_of_the_most_partitions(client):
    old, progress = claimed_cut(client, MARKS_MAX, 1)
    await move_all(old, progress, 5)
    new, loaded = claimed_cut(client, MARKS_MAX, 2)
    await client.move_marks(0, [Mark(claim_mark("g"), 0, 2)])
    await new.load(asyncio.Event())
    assert {each.position for each in loaded} == {5}
    with pytest.raises(PartitionLost):
        await move_all(old, progress, 9)


async def test_a_successor_does_not_mix_two_cuts(client):
    old, progress = claimed_cut(client, 2, 1)
    await move_all(old, progress, 5)
    is_first, moved = True, asyncio.Event()

    async def read_mark(partition, name):
        """The old member stores a cut between the reads of the two positions."""
        nonlocal is_first
        if not is_first:
            await moved.wait()
        is_first = False
        mark = await client.read_mark(partition, name)
        await move_all(old, progress, 9)
        moved.set()
        return mark

    new, loaded = claimed_cut(SimpleNamespace(read_mark=read_mark, move_marks=client.move_marks), 2, 2)
    await new.load(asyncio.Event())
    assert [each.position for each in loaded] == [9, 9]
