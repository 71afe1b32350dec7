"""Races between members of a consumer group: concurrent claims and partition assignment."""

import asyncio
import random
import subprocess
import sys
from collections.abc import Iterator

import pytest

from allsource.client import (
    Backoff,
    Client,
    Context,
    Event,
    HandlerFailed,
    Mark,
    MarkRefused,
    NewEvent,
    Unavailable,
)
from allsource.client.consuming import consumer
from allsource.client.consuming import parking as parking_module
from allsource.client.consuming import partition_worker as holding_module
from allsource.client.consuming.claim import Claim, claim
from allsource.client.consuming.parking import Parking
from allsource.cluster.protocol.requests import AppendResult, MemberShare
from allsource.storage.groups.group_records import links_that_count
from allsource.storage.model.partition import partition_of
from allsource.storage.model.reads.pages import TYPES_MAX
from allsource.storage.model.stream_names.groups import mark_of_group, parked_stream
from allsource.testing.node import MemoryNode
from tests.support.stores import on_a_server
from tests.waiting import until

pytestmark = pytest.mark.long

BAD = partition_of("bad", 8)


@pytest.fixture
def node(new_store, request) -> Iterator[MemoryNode]:
    with new_store(partitions=getattr(request, "param", 8)) as node:
        yield node


async def beginning() -> int:
    return 0


@pytest.mark.parametrize("is_new", [True, False])
async def test_only_one_of_two_concurrent_claims_succeeds(client: Client, is_new: bool) -> None:
    if not is_new:
        await claim(client, "g", 3, None, beginning)
    both = [claim(client, "g", 3, None, beginning) for _ in range(2)]
    found = await asyncio.gather(*both, return_exceptions=True)
    assert sorted(isinstance(one, MarkRefused) for one in found) == [False, True], found


async def test_a_reset_between_two_moves_of_marks_only_takes_the_partition(client, monkeypatch) -> None:
    """The last move is refused because the position is stored already, and is repeated without it."""
    move_marks, refused = client.move_marks, []

    @client.consumer("g")
    async def member(event, context):
        monkeypatch.setattr(client, "move_marks", reset_after_refusal)
        member.stop()

    async def reset_after_refusal(partition, marks):
        if partition != BAD or refused or len(marks) < 2:
            return await move_marks(partition, marks)
        refused.append(marks[-1])
        await client.group("g").reset()
        raise MarkRefused(*marks[-1])

    monkeypatch.setattr(holding_module, "MARK_EVERY_S", 600)
    monkeypatch.setattr(holding_module, "LAST_MARK_S", 600)
    monkeypatch.setattr("allsource.client.consuming.shared_state.EARLY_SAVES_BURST", 0)
    await client.append("bad", [NewEvent.json("E") for _ in range(2)])
    await member.run()
    assert [mark.name for mark in refused] == [mark_of_group("g")]


async def test_members_that_seed_the_random_module_alike_do_not_share_a_claim(client: Client) -> None:
    await claim(client, "g", 3, None, beginning)
    tokens, state = set(), random.getstate()
    for _ in range(2):
        random.seed(0)
        tokens.add((await claim(client, "g", 3, None, beginning)).parking.position)
    random.setstate(state)
    assert len(tokens) == 2


FORKS = """
import asyncio, os, sys
from allsource.client import Client

client = Client(sys.argv[1], secret=sys.argv[2], timeout_s=60)

@client.consumer("g")
async def handle(event, context): ...

async def main():
    async with client:
        running = asyncio.create_task(handle.run())
        await asyncio.to_thread(sys.stdin.read)
        handle.stop()
        await running

child = os.fork()
asyncio.run(main())
if child:
    os.wait()
"""


@pytest.mark.parametrize("node", [32], indirect=True)  # as a database has in another process
@on_a_server
async def test_forked_processes_share_the_partitions(node: MemoryNode, client: Client) -> None:
    """The consumer is created before the fork."""
    command = (sys.executable, "-c", FORKS, node.address, node.secret)
    workers = await asyncio.create_subprocess_exec(*command, stdin=subprocess.PIPE)
    assert workers.stdin is not None
    try:
        async with asyncio.timeout(60):
            shares: list[int] = []
            while shares != [16, 16]:
                await asyncio.sleep(0.1)
                state = await client.group("g").state()
                holders = [one.member for one in state.partitions]
                shares = [holders.count(member) for member in state.members]
    finally:
        workers.stdin.close()
        await workers.wait()


async def test_a_member_stopping_with_a_slow_handler_releases_its_other_partitions(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(consumer, "BEAT_S", 0.05)
    begun, go_on = asyncio.Event(), asyncio.Event()

    async def handle(event: Event, context: Context) -> None:
        begun.set()
        await go_on.wait()

    one, two = client.consumer("g")(handle), client.consumer("g")(handle)
    await client.append("s", NewEvent.json("T"))
    running = [asyncio.create_task(one.run())]
    await begun.wait()
    one.stop()
    running.append(asyncio.create_task(two.run()))
    try:
        await until(lambda: len(two.partitions) == 7)
        assert len(one.partitions) == 1
    finally:
        go_on.set()
        two.stop()
        await asyncio.gather(*running)


async def test_a_member_reclaims_a_lost_partition_only_when_it_is_assigned_again(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The member cannot reach the coordinator, and another member has taken over the partition."""
    monkeypatch.setattr(consumer, "BEAT_S", 0.01)

    @client.consumer("g")
    async def handle(event: Event, context: Context) -> None: ...

    async def away(*arguments: object, **options: object) -> MemberShare:
        raise Unavailable("cut off")

    running = asyncio.create_task(handle.run())
    await until(lambda: len(handle.partitions) == 8)
    monkeypatch.setattr(handle, "_access", handle._access._replace(beat=away))
    partition = (await client.append("s", NewEvent.json("T"))).partition
    holding = handle._held[partition]
    await until(lambda: hasattr(holding, "_claim"))
    taken = await claim(client, "g", partition, None, beginning)
    await client.append("s", NewEvent.json("T"))  # the member cannot mark this event as handled
    await until(lambda: handle._held.get(partition) is not holding)
    assert partition not in handle.partitions
    assert (await client.read_mark(partition, mark_of_group("g"))).generation == taken.generation
    handle.stop()
    await running


async def test_a_deleted_group_has_no_parked_events(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(consumer, "BEAT_S", 0.05)
    handled: list[int] = []
    is_broken = True

    @client.consumer("g", retry=Backoff(2, 0.001), poison="park")
    async def handle(event: Event, context: Context) -> None:
        if is_broken and event.json() == 1:
            raise ValueError("not today")
        handled.append(event.json())

    group = client.group("g")
    await client.append("s", [NewEvent.json("T", number) for number in range(3)])
    running = asyncio.create_task(handle.run())
    async with asyncio.timeout(60):
        while len(await group.parked()) < 2:
            pass
    is_broken = False
    await group.delete()
    await until(lambda: handled == [0, 0, 1, 2])
    assert await group.parked() == []
    handle.stop()
    await running


async def test_a_reset_does_not_resume_a_group_that_is_paused_concurrently(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    group, other = client.group("g"), client.group("g")
    look = group._beat

    async def then_paused(name: str) -> MemberShare:
        share = await look(name)
        await other.pause()
        return share

    monkeypatch.setattr(group, "_beat", then_paused)
    await group.reset()
    assert (await other.state()).paused


async def test_after_a_reset_a_failure_before_a_parked_event_also_blocks_its_stream(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(consumer, "BEAT_S", 0.05)
    handled: list[int] = []
    broken = 3

    @client.consumer("g", retry=Backoff(2, 0.001), poison="park")
    async def handle(event: Event, context: Context) -> None:
        if event.json() == broken:
            raise ValueError("not today")
        handled.append(event.json())

    async def until_aside(*numbers: int) -> None:
        async with asyncio.timeout(60):
            while [one.version - 1 for one in await group.parked()] != list(numbers):
                pass

    group = client.group("g")
    await client.append("s", [NewEvent.json("T", number) for number in range(5)])
    running = asyncio.create_task(handle.run())
    await until_aside(3, 4)
    broken = 1
    await group.reset()
    await until_aside(1, 2, 3, 4)
    broken = -1
    await group.replay()
    await until_aside()
    assert handled == [0, 1, 2, 0, 1, 2, 3, 4]
    handle.stop()
    await running


async def test_nothing_is_parked_after_an_event_that_was_replayed_concurrently(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The events of a batch are parked one at a time, and the replay runs between two of them."""
    handled: list[int] = []
    is_broken = True
    park = Parking.park

    async def then_replayed(parking: Parking, event: Event, reason: str, attempts: int) -> None:
        nonlocal is_broken
        await park(parking, event, reason, attempts)
        if event.json() == 1:
            is_broken = False
            await group.replay()
            await until(lambda: not parking.by_stream)

    monkeypatch.setattr(Parking, "park", then_replayed)

    @client.consumer("g", batch=10, retry=Backoff(1), poison="park")
    async def handle(events: list[Event], context: Context) -> None:
        if is_broken:
            raise ValueError("not today")
        handled.extend(event.json() for event in events)

    group = client.group("g")
    await client.append("s", NewEvent.json("T", 0))
    running = asyncio.create_task(handle.run())
    async with asyncio.timeout(60):
        while not await group.parked():
            pass
    await client.append("s", [NewEvent.json("T", 1), NewEvent.json("T", 2)])
    await until(lambda: handled == [0, 1, 2])
    assert await group.parked() == []
    handle.stop()
    await running


@pytest.mark.parametrize(
    "good", ["{bad}good", next(name for name in "abcdef" if partition_of(name, 8) != BAD)]
)
async def test_a_failing_handler_interrupts_no_other_handler(client: Client, good: str) -> None:
    """This holds for handlers in the same partition and in other partitions."""
    begun, go_on, finished = asyncio.Event(), asyncio.Event(), list[str]()

    @client.consumer("g", concurrency=2, retry=Backoff(1))
    async def handle(event: Event, context: Context) -> None:
        if event.stream == "bad":
            await begun.wait()
            raise ValueError("not today")
        begun.set()
        await go_on.wait()
        finished.append(event.stream)

    appended = await client.append(good, NewEvent.json("T"))
    await client.append("bad", NewEvent.json("T"))
    running = asyncio.create_task(handle.run())

    def has_failed() -> bool:
        stopping = getattr(handle._held.get(BAD), "stopping", None)
        return handle._stop.is_set() or bool(stopping and stopping._pending)

    await until(has_failed)
    go_on.set()
    with pytest.raises(HandlerFailed, match="of stream 'bad'"):
        await running
    assert finished == [good]
    mark = await client.read_mark(appended.partition, mark_of_group("g"))
    assert mark.position == appended.last_position


async def test_a_reset_does_not_count_as_a_member_crash(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither does the member's final mark update, which is rejected because of the reset."""
    monkeypatch.setattr(consumer, "BEAT_S", 0.05)
    monkeypatch.setattr(holding_module, "MARK_EVERY_S", 3600)
    monkeypatch.setattr("allsource.client.consuming.shared_state.EARLY_SAVES_BURST", 0)
    handled: list[int] = []

    @client.consumer("g", retry=Backoff(1), poison="park")
    async def handle(event: Event, context: Context) -> None:
        handled.append(event.json())

    await client.append("s", [NewEvent.json("T", number) for number in range(3)])
    running = asyncio.create_task(handle.run())
    await until(lambda: handled == [0, 1, 2])
    await client.group("g").reset()
    handle.stop()
    await running
    running = asyncio.create_task(handle.run())
    await until(lambda: handled == [0, 1, 2, 0, 1, 2])
    handle.stop()
    await running


@pytest.mark.parametrize("act", ["reset", "delete", "skip"])
async def test_a_concurrent_claim_undoes_no_reset_delete_or_skip(
    client: Client, monkeypatch: pytest.MonkeyPatch, act: str
) -> None:
    """A claim reads the partition's mark and then writes back the position that it read."""
    at = (await client.append("s", [NewEvent.json("T", number) for number in range(9)])).partition
    group, mark = client.group("g"), mark_of_group("g")
    first = await claim(client, "g", at, None, beginning)
    await client.move_marks(at, [Mark(mark, 5, first.generation)])
    move = client.move_marks

    async def then_changed(partition: int, marks: list[Mark]) -> AppendResult:
        monkeypatch.undo()
        await {"reset": group.reset, "delete": group.delete, "skip": lambda: group.skip(at, 8)}[act]()
        return await move(partition, marks)

    monkeypatch.setattr(client, "move_marks", then_changed)
    with pytest.raises(MarkRefused):
        await claim(client, "g", at, None, beginning)
    assert (await client.read_mark(at, mark)).position == (8 if act == "skip" else 0)


async def test_a_member_that_claims_a_partition_during_a_reset_is_notified(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    at = (await client.append("s", [NewEvent.json("T", number) for number in range(9)])).partition
    move, claims = client.move_marks, list[Claim]()

    async def then_moved(partition: int, marks: list[Mark]) -> AppendResult:
        monkeypatch.undo()
        claims.append(await claim(client, "g", at, None, beginning))
        return await move(partition, marks)

    await claim(client, "g", at, None, beginning)
    monkeypatch.setattr(client, "move_marks", then_moved)
    await client.group("g").skip(at, 8)
    mark = await client.read_mark(at, mark_of_group("g"))
    assert mark.position == 8
    assert mark.generation > claims[0].generation, "or it would handle what was to be passed over"


async def test_a_consumer_may_ask_for_more_types_than_a_node_filters_by(client: Client) -> None:
    handled: list[int] = []

    @client.consumer("g", types=[f"T{number}" for number in range(TYPES_MAX + 1)])
    async def handle(event: Event, context: Context) -> None:
        handled.append(event.json())

    types = ("T0", "Other", f"T{TYPES_MAX}", "Other")
    appended = await client.append("s", [NewEvent.json(one, at) for at, one in enumerate(types)])
    running = asyncio.create_task(handle.run())
    await until(lambda: handled == [0, 2])
    handle.stop()
    await running
    mark = await client.read_mark(appended.partition, mark_of_group("g"))
    assert mark.position == appended.last_position


async def test_a_claim_reads_only_the_currently_parked_events(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(parking_module, "STALE_LINKS_MAX", 10)
    await client.append("s", [NewEvent.json("T", number) for number in range(9)])
    events = (await client.read_stream("s")).events
    links = parked_stream("g", events[0].partition, 8)

    async def claimed() -> Parking:
        mark = (await claim(client, "g", events[0].partition, None, beginning)).parking
        parking = Parking(client, links, mark)
        assert await parking.load() == (await client.stream_info(links)).current_version
        return parking

    parking = Parking(
        client, links, (await claim(client, "g", events[0].partition, None, beginning)).parking
    )
    for event in events:
        await parking.park(event, "not today", 1)
    for event in events[:6]:
        await parking.replay_begins(event)
        await parking.replayed("s", event.position)
    left = await client.group("g").parked()
    await claimed()
    count = len([link async for link in links_that_count(client, links)])
    assert count == 5, "forgotten, the three that are left, a replay"
    parking = await claimed()
    assert parking.by_stream == {"s": dict.fromkeys(event.position for event in events[6:])}
    assert parking.replay_requested == ["s"], "it was under way"
    assert await client.group("g").parked() == left
    assert [one.version for one in left] == [7, 8, 9]
