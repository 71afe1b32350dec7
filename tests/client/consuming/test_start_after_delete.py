"""Where members with `start="end"` continue after their group was deleted."""

import asyncio

import pytest

from allsource.client import NewEvent
from allsource.client.consuming import consumer
from tests.client.consuming.members import caught_up, running, until_state
from tests.support.server_fixtures import node_or_database
from tests.support.stores import embedded_in_ci  # noqa: F401
from tests.waiting import DEADLINE_S, until

pytestmark = pytest.mark.parametrize("ordered", [False, True])


node = node_or_database(partitions=4, beat_s=0.05)


def member(client, handled, ordered):
    @client.consumer("g", prefix="s-", start="end", ordered=ordered)
    async def handle(event, context):
        handled.add(event.json())

    return handle


async def append(client, numbers):
    for number in numbers:
        await client.append(f"s-{number}", NewEvent.json("T", number))


def gate_heartbeats(member):
    """The member notices nothing while the returned event is clear."""
    is_open, beat = asyncio.Event(), member._beat

    async def gated(check, **options):
        await is_open.wait()
        return await beat(check, **options)

    member._beat = gated
    is_open.set()
    return is_open


async def test_a_running_member_gets_exactly_the_events_after_each_deletion(client, ordered):
    handled, group = set(), client.group("g")
    async with running(member(client, handled, ordered)) as first:
        is_open = gate_heartbeats(first)
        for at in (0, 20):
            await caught_up(client)
            await group.pause()
            await until_state(client, lambda state: not state.members)
            await append(client, range(at, at + 10))
            is_open.clear()
            await group.delete()
            await append(client, range(at + 10, at + 20))
            is_open.set()
            await caught_up(client)
            assert handled == set(range(at + 10, at + 20))
            handled.clear()


@pytest.mark.parametrize("is_paused", [False, True])
async def test_a_new_member_skips_nothing_for_a_running_one(client, ordered, is_paused, monkeypatch):
    monkeypatch.setattr(consumer, "NOTICE_BEATS", DEADLINE_S / consumer.BEAT_S)
    handled, group = set(), client.group("g")
    async with running(member(client, handled, ordered)) as first:
        is_open = gate_heartbeats(first)
        await caught_up(client)
        if is_paused:
            await group.pause()
            await until_state(client, lambda state: not state.members)
        is_open.clear()
        await group.delete()
        await append(client, range(10))
        second = member(client, handled, ordered)
        async with running(second):
            await asyncio.sleep(0.2)  # lets it get ahead; the outcome must not depend on that
            is_open.set()
            await until(lambda: consumer.has_start(second))
            await caught_up(client)
    assert handled == set(range(10))


async def test_a_group_that_was_deleted_without_members_starts_at_the_later_end(client, ordered):
    handled = set()
    async with running(member(client, handled, ordered)):
        await caught_up(client)
    await client.group("g").delete()
    await append(client, range(10))
    async with running(member(client, handled, ordered)) as later:
        await until(lambda: later.partitions)
        await append(client, range(10, 20))
        await caught_up(client)
    assert handled == set(range(10, 20))
