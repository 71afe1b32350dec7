"""Events that a batch handler appends are stored once, regardless of batch boundaries."""

import random
from datetime import timedelta
from uuid import NAMESPACE_OID, uuid5

import pytest

from allsource.client import Backoff, EventIdConflict, NewEvent, Timer, WrongExpectedVersion
from allsource.common.appending.outputs import batch_handler
from allsource.storage.model.appends.append import STREAMS_MAX
from tests.support.consumers import Running
from tests.support.server_fixtures import node_or_database
from tests.waiting import until

node = node_or_database(partitions=4)


def outputs(numbers):
    return [NewEvent.json("Out", number, id=uuid5(NAMESPACE_OID, str(number))) for number in numbers]


async def stored(client, stream="out"):
    return [event.json() async for event in client.stream(stream)]


async def test_overlapping_appends_store_each_event_once(client):
    seed = random.randrange(2**32)
    print("seed", seed)
    dice, end = random.Random(seed), 0
    with batch_handler():
        for _ in range(40):
            first = dice.randint(max(0, end - 15), end)
            last = first + dice.randint(1, 12)
            result = await client.append("out", outputs(range(first, last)))
            assert result.streams[0][1:] == (first + 1, last)
            assert (result.first_position, result.last_position) == (first + 1, last)
            assert result.duplicate == (last <= end)
            end = max(end, last)
    assert await stored(client) == list(range(end))


async def test_more_events_than_an_append_has_parts(client):
    with batch_handler():
        await client.append("out", outputs(range(STREAMS_MAX + 5)))
        await client.append("out", outputs(range(STREAMS_MAX + 3, STREAMS_MAX + 9)))
    assert await stored(client) == list(range(STREAMS_MAX + 9))


async def test_expectations_apply_to_the_missing_events(client):
    with batch_handler():
        await client.append("out{t}", outputs(range(3)), "no_stream", expected_tag=0)
        await client.append("out{t}", outputs(range(5)), "no_stream", expected_tag=0)
        result = await client.append("out{t}", outputs(range(2, 7)), 5, expected_tag=5)
        assert result.tag_number == 7
        with pytest.raises(WrongExpectedVersion):
            await client.append("out{t}", outputs(range(6, 9)), 3)
    assert await stored(client, "out{t}") == list(range(7))


async def test_an_id_with_other_content_is_still_a_conflict(client):
    first, second, third = outputs(range(3))
    with batch_handler():
        await client.append("out", [first, second])
        with pytest.raises(EventIdConflict):
            await client.append("out", [first, NewEvent.json("Out", "other", id=second.id), third])
    assert await stored(client) == [0, 1]


async def test_a_batch_that_fails_after_its_append_is_repeated_singly_without_duplicates(client):
    await client.append("in", [NewEvent.json("In", number) for number in range(6)])
    done = []

    @client.consumer("g", types=["In"], batch=10, retry=Backoff(attempts=1))
    async def handle(events, context):
        await client.append("out", outputs(event.json() for event in events))
        if len(events) > 1:
            raise RuntimeError("after the append")
        done.extend(events)

    async with Running() as running:
        task = running.start(handle)
        await until(lambda: len(done) == 6 or task.done())
    assert (len(done), await stored(client)) == (6, list(range(6)))


@pytest.mark.parametrize("ordered", [False, True], ids=["by partition", "ordered"])
@pytest.mark.parametrize("has_outputs", [False, True], ids=["without events", "with events"])
@pytest.mark.parametrize(("later", "pending"), [("Note", ["t"]), ("Paid", [])])
async def test_a_longer_batch_cancels_a_newer_timer_only_for_a_new_event(
    client, later, pending, has_outputs, ordered
):
    done = []

    async def handle(events, context):
        names = ["t"] if any(event.type == "Paid" for event in events) else []
        if (new := outputs(event.version for event in events if has_outputs)) or names:
            await client.append("out", new, cancel_timers=names)
        done.extend(event.version for event in events)

    async def run_until(version):
        options = {"prefix": "in", "batch": 10, "retry": Backoff(attempts=1), "ordered": ordered}
        async with Running() as running:
            task = running.start(client.consumer("g", **options)(handle))
            await until(lambda: version in done or task.done())

    await client.append("in", NewEvent.json("Paid"))
    await run_until(1)
    await client.append("out", [], timers=[Timer("t", timedelta(1), NewEvent.json("Due"))])
    await client.append("in", NewEvent.json(later))
    await client.group("g").reset("beginning")
    await run_until(2)
    assert done == [1, 1, 2]
    assert [each.name for each in await client.timers("out")] == pending
