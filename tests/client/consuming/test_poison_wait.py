"""With `poison="wait"`, an event that keeps failing holds back only its partition."""

import asyncio

import pytest

from allsource.client import Backoff, HandlerFailed, NewEvent, Park
from allsource.common.groups.stuck import stuck_in
from allsource.storage.model.partition import partition_of
from tests.client.consuming.members import running, until_state
from tests.support.consumers import until_parked
from tests.support.server_fixtures import node_or_database
from tests.waiting import DEADLINE_S, until

HERE, ELSEWHERE = (next(f"s-{n}" for n in range(99) if partition_of(f"s-{n}", 2) == p) for p in range(2))
HOURLY = Backoff(2, 0.001, 3600)


node = node_or_database(partitions=2, beat_s=0.05, settling_us=50_000, quiet_s=0.02)


class Handler:
    """Fails at the event "bad" until `error` is None."""

    def __init__(self, error=ValueError):
        self.error, self.handled, self.attempts = error, [], []

    async def handle(self, given, context):
        values = [event.json() for event in (given if isinstance(given, list) else [given])]
        if values == ["bad"]:
            self.attempts.append(context.attempt)
        if "bad" in values and self.error:
            raise self.error
        self.handled += values

    def member(self, client, **options):
        return client.consumer("g", **{"poison": "wait", "retry": HOURLY, **options})(self.handle)


async def append(client, stream, *values):
    return await client.append(stream, [NewEvent.json("T", value) for value in values])


@pytest.mark.parametrize(
    "options", [{}, {"batch": 10}, {"concurrency": 4}, {"ordered": True, "batch": 10}], ids=str
)
async def test_the_group_is_stuck_at_the_event_until_a_skip(client, options):
    handler, group = Handler(), client.group("g")
    before = await append(client, HERE, "before")
    await append(client, HERE, "bad", "after")
    async with running(handler.member(client, **options)):
        state = await until_state(client, lambda state: state.failures and state.retries)
        assert [each.kind for each in stuck_in([state])] == ["failed"]
        await group.wait_for(before, timeout_s=DEADLINE_S)
        other = await append(client, ELSEWHERE, "other")
        if not options.get("ordered"):
            await group.wait_for(other, timeout_s=DEADLINE_S)
        assert handler.handled == (["before"] if options.get("ordered") else ["before", "other"])
        await group.skip(state.failures[0].partition, state.failures[0].position)
        await group.caught_up(timeout_s=DEADLINE_S)
        assert not list(stuck_in([await group.state()]))
    assert sorted(handler.handled) == ["after", "before", "other"]
    assert handler.attempts == [1, 2]


async def test_other_streams_do_not_run_ahead_of_the_event(client):
    """Each new member would repeat their events."""
    handler = Handler()
    neighbour = next(f"n-{n}" for n in range(99) if partition_of(f"n-{n}", 2) == 0)
    await append(client, HERE, "bad")
    async with running(handler.member(client, retry=Backoff(1, 0.001, 0.001), concurrency=4)):
        await until(lambda: len(handler.attempts) >= 2)
        await append(client, neighbour, "ahead")
        before = len(handler.attempts)
        await client.group("g").wait_for(await append(client, ELSEWHERE, "other"), timeout_s=DEADLINE_S)
        await until(lambda: len(handler.attempts) >= before + 3)
        handler.error = None
        await client.group("g").caught_up(timeout_s=DEADLINE_S)
    assert handler.handled == ["other", "bad", "ahead"]


async def test_the_event_is_attempted_until_it_succeeds(client):
    handler = Handler()
    await append(client, HERE, "bad", "after")
    async with running(handler.member(client, retry=Backoff(2, 0.001, 0.001))):
        await until(lambda: len(handler.attempts) >= 4)
        handler.error = None
        await client.group("g").caught_up(timeout_s=DEADLINE_S)
    assert (handler.attempts[:4], handler.handled) == ([1, 2, 3, 4], ["bad", "after"])
    assert not (await client.group("g").state()).failures


async def test_each_new_member_attempts_the_event_at_once(client):
    handler = Handler()
    await append(client, HERE, "bad")
    for attempt in (2, 3):
        async with running(handler.member(client)):
            await until_state(client, lambda state, n=attempt: [r.attempt for r in state.retries] == [n])
    assert handler.attempts == [1, 2, 3]


async def test_a_handler_can_still_park_its_event(client):
    await append(client, HERE, "bad", "after")
    async with running(Handler(Park("never")).member(client)):
        await until_parked(client, 1, 2)


async def test_a_member_that_stops_names_the_other_policies(client):
    await append(client, HERE, "bad")
    with pytest.raises(HandlerFailed, match=r'poison="wait".*poison="park"'):
        await asyncio.wait_for(Handler().member(client, poison="stop").run(), DEADLINE_S)
