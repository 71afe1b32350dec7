"""`caught_up`: a wait until a group has handled everything that is stored."""

import asyncio

import pytest

from allsource.client import (
    AccessDenied,
    Backoff,
    Client,
    EventNotHandled,
    InvalidRequest,
    NewEvent,
    Unavailable,
    WaitTimeout,
)
from allsource.client.consuming import consumer, partition_worker
from allsource.cluster.consumer_groups import coordinator
from allsource.storage.model.deletion.stored_errors import CRASHED
from allsource.storage.model.partition import partition_of
from allsource.testing.node import MemoryNode
from tests.client.consuming.members import running, until_state
from tests.node.users import grant, listed, token_of, write_users
from tests.support.consumers import until_parked
from tests.support.server_fixtures import node_or_database
from tests.support.stores import on_a_node
from tests.waiting import DEADLINE_S, until


@pytest.fixture(autouse=True)
def _quick_members(monkeypatch):
    monkeypatch.setattr(consumer, "BEAT_S", 0.05)
    monkeypatch.setattr(coordinator, "SETTLING_US", 50_000)


node = node_or_database(partitions=2)


class Member:
    """Handles the events of type T while `gate` is set, and fails at the values in `failing`."""

    def __init__(self, client, **options):
        self.handled, self.failing, self.gate = [], set(), asyncio.Event()
        self.gate.set()
        self.consumer = client.consumer("g", types=["T"], retry=Backoff(1), **options)(self.handle)

    async def handle(self, event, context):
        await self.gate.wait()
        if event.json() in self.failing:
            raise ValueError("no")
        self.handled.append(event.json())


def caught_up(client):
    return client.group("g").caught_up(timeout_s=DEADLINE_S)


async def obstacle(client):
    """The reason of a wait that times out, once a wait has had enough time to find one."""
    while True:
        with pytest.raises(WaitTimeout) as raised:
            await client.group("g").caught_up(timeout_s=0.1)
        if raised.value.details["reason"] != "unavailable":
            return raised.value.details["reason"]


async def write(client, values, stream="s{}"):
    for value in values:
        await client.append(stream.format(value), NewEvent.json("T", value))


@pytest.mark.parametrize("options", [{}, {"ordered": True}, {"concurrency": 4}])
async def test_it_waits_for_a_new_group_and_needs_no_periodic_save(client, monkeypatch, options):
    monkeypatch.setattr(partition_worker, "MARK_EVERY_S", 3600)
    await write(client, range(6))
    assert await obstacle(client) == "no_group"
    waiting, member = asyncio.create_task(caught_up(client)), Member(client, **options)
    async with running(member.consumer):
        await waiting
        assert sorted(member.handled) == list(range(6))


async def test_it_returns_although_the_group_always_has_a_lag(client):
    @client.consumer("g")
    async def count_on(event, context):
        await client.append("s", NewEvent.json("T"))
        handled.append(event.version)

    handled = []
    await client.append("s", [NewEvent.json("T") for _ in range(5)])
    async with running(count_on):
        await caught_up(client)
        assert handled[:5] == [1, 2, 3, 4, 5]


async def test_only_events_that_the_handler_would_get_need_a_member(client):
    async with running(Member(client).consumer):
        await caught_up(client)
    await client.append("other", NewEvent.json("Other"))
    await caught_up(client)
    await write(client, [1])
    assert await obstacle(client) == "behind"
    await client.delete("s1")
    await caught_up(client)
    await client.group("g").pause()
    assert await obstacle(client) == "paused"
    with pytest.raises(InvalidRequest):
        await client.group("g").caught_up(timeout_s=0)


@pytest.mark.parametrize("removal", ["deletion", "truncation"])
async def test_a_group_without_a_table_has_no_gap_before_its_first_claim(client, monkeypatch, removal):
    """A truncation is a gap for a new read model, so a claim of another partition must show the kind."""
    unclaimed = {0, 1} if removal == "deletion" else {partition_of("s", 2)}
    claim, claims = partition_worker.claim, []

    async def claim_others(marks, group, partition, *arguments, **options):
        if partition in unclaimed:
            raise Unavailable("the partition has no leader")
        claims.append(await claim(marks, group, partition, *arguments, **options))
        return claims[-1]

    monkeypatch.setattr(partition_worker, "claim", claim_others)
    async with running(Member(client).consumer):
        await caught_up(client)
        await until(lambda: len(claims) + len(unclaimed) == 2)
    await write(client, [1], "s")
    await (client.delete("s") if removal == "deletion" else client.truncate("s", 2))
    await caught_up(client)


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("dies", [False, True])
async def test_an_interrupted_replay_gets_an_outcome(client, ordered, dies):
    group, is_replaying = client.group("g"), asyncio.Event()

    @client.consumer("g", retry=Backoff(1), poison="park", ordered=ordered)
    async def first(event, context):
        if await group.parked():
            is_replaying.set()
            await (asyncio.Event().wait() if dies else until(is_stopping))
        raise ValueError("the first error")

    def is_stopping():
        """The member has released the other partition, or has asked its only worker to."""
        return first._stop.is_set() and not first._wakeup.is_set()

    await write(client, [1])
    task = asyncio.create_task(first.run())
    with pytest.raises(EventNotHandled):
        await caught_up(client)
    await group.replay()
    await asyncio.wait_for(is_replaying.wait(), DEADLINE_S)
    task.cancel() if dies else first.stop()
    await asyncio.wait([task])

    second = Member(client, poison="park", ordered=ordered)
    async with running(second.consumer):
        if dies:
            with pytest.raises(EventNotHandled, match="the first error"):
                await caught_up(client)
            await group.replay()
        await caught_up(client)
    assert second.handled == [1]


@pytest.mark.parametrize("ordered", [False, True])
async def test_a_failed_replay_of_an_event_that_has_crashed_members_gets_an_outcome(client, ordered):
    errors = [f"3 {CRASHED}", "an ordinary error"]

    @client.consumer("g", retry=Backoff(1), poison="park", ordered=ordered)
    async def member(event, context):
        raise ValueError(errors.pop(0))

    await write(client, [1])
    async with running(member):
        for replays in (True, False):
            with pytest.raises(EventNotHandled, match=CRASHED):
                await caught_up(client)
            if replays:
                await client.group("g").replay()
    assert not errors


@pytest.mark.parametrize("ordered", [False, True])
async def test_parked_events_raise_unless_they_are_being_replayed(client, ordered):
    member, group = Member(client, poison="park", ordered=ordered), client.group("g")
    member.failing = {1, 3}
    await write(client, range(4), "s")
    async with running(member.consumer):
        with pytest.raises(EventNotHandled) as raised:
            await caught_up(client)
        assert (raised.value.details["version"], raised.value.details["count"]) == (2, 3)

        member.failing = {3}
        member.gate.clear()
        await group.replay()
        try:
            assert await obstacle(client) in ("replaying", "behind")
        finally:
            member.gate.set()
        with pytest.raises(EventNotHandled) as raised:
            await caught_up(client)
        assert (raised.value.details["version"], member.handled) == (4, [0, 1, 2])

        await group.discard("s")
        await caught_up(client)


@pytest.mark.parametrize("ordered", [False, True])
async def test_dropping_a_truncated_event_is_not_a_replay(client, ordered):
    member = Member(client, poison="park", ordered=ordered)
    member.failing = {1}
    await write(client, [1, 2], "s")
    async with running(member.consumer):
        await until_parked(client, 1, 2)
        await client.truncate("s", before=2)
        await write(client, [3], "s")
        await until_parked(client, 2, 3)
        with pytest.raises(EventNotHandled):
            await caught_up(client)


async def test_a_replay_continues_after_its_failing_event_was_dropped(client):
    gate, calls = asyncio.Event(), []

    @client.consumer("g", types=["T"], retry=Backoff(1), poison="park", concurrency=2)
    async def handle(event, context):
        calls.append(event.version)
        if calls == [1, 1]:
            await gate.wait()
        assert event.version > 1

    await write(client, [1, 2], "s")
    async with running(handle):
        await until_parked(client, 1, 2)
        await client.group("g").replay()
        try:
            await until(lambda: calls == [1, 1])
            await client.truncate("s", before=2)
            await write(client, [3], "s")
            await until_parked(client, 2, 3)
        finally:
            gate.set()
        await caught_up(client)
    assert calls == [1, 1, 2, 3]


async def test_a_reset_of_a_partition_that_had_caught_up_is_waited_for(client):
    member, group = Member(client), client.group("g")
    async with running(member.consumer):
        await write(client, range(6))
        await caught_up(client)
    late = await client.append("s0", NewEvent.json("T", 6))
    waiting = asyncio.create_task(caught_up(client))
    assert await obstacle(client) == "behind"
    await group.reset(partition=1 - late.partition)
    await group.skip(late.partition, late.last_position)
    assert (await obstacle(client), waiting.done()) == ("behind", False)
    async with running(member.consumer):
        await waiting
        assert len(member.handled) > 6


@on_a_node
async def test_it_waits_through_an_outage(node):
    async with node.client(timeout_s=60) as client, node.client(timeout_s=0.05) as impatient:
        await write(client, [1])
        member = Member(client)
        with node.away():
            waiting = asyncio.create_task(caught_up(impatient))
            with pytest.raises(WaitTimeout) as raised:
                await impatient.group("g").caught_up(timeout_s=0.2)
            assert raised.value.details["reason"] == "unavailable"
        async with running(member.consumer):
            await waiting
            assert member.handled == [1]


async def test_a_user_who_may_not_read_the_events_can_wait(tmp_path):
    users = write_users(
        tmp_path / "users.yaml",
        listed("gate", [grant("consume", groups="g")]),
        listed("stranger", [grant("consume", groups="other")]),
    )
    with MemoryNode(users_file=users, partitions=2) as node:
        async with (
            node.client(timeout_s=60) as client,
            Client(node.address, secret=token_of("gate").text, timeout_s=60) as gate,
            Client(node.address, secret=token_of("stranger").text, timeout_s=60) as stranger,
        ):
            member = Member(client)
            async with running(member.consumer):
                await until_state(client, lambda state: state.members)
                await write(client, [1])
                await client.append("s1", NewEvent.json("Other"))
                await caught_up(gate)
                assert member.handled == [1]
                with pytest.raises(AccessDenied):
                    await caught_up(stranger)
