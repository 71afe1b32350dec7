"""What the background work of a store does, on a node, in the embedded log and in PostgreSQL."""

from datetime import timedelta
from itertools import count

import pytest

from allsource import NewEvent, RetentionPolicy
from allsource.storage.engine import events
from allsource.storage.model.appends.append import AppendRequest, append_part
from allsource.storage.model.deletion.stored_errors import REMOVED
from allsource.storage.model.entry import Mark
from allsource.storage.model.partition import partition_of, partition_of_tag
from allsource.storage.model.reads.pages import ReadStream
from allsource.storage.model.stream_names.groups import (
    CREATED,
    DELETED,
    FAILED,
    PARKED,
    REPLAYED,
    failures_stream,
    mark_of_group,
    parked_stream,
    stream_of_group,
)
from tests.storage.timer_contract import NOW, after_firing, event, names, stored, timer
from tests.support.snapshots import snapshots_of

HOUR = timedelta(hours=1)
GROUP = "billing"
KEEP_ONE = [RetentionPolicy("m", max_count=1)]


def in_other_partition(store, stream):
    partitions = store.engine.partition_count
    streams = (f"other-{number}" for number in count())
    return next(s for s in streams if partition_of(s, partitions) != partition_of(stream, partitions))


async def write(store, stream, number):
    return await store.api.append(stream, [event() for _ in range(number)])


async def versions(store, stream):
    """The versions that are left after the upkeep."""
    await store.run_upkeep()
    return [each.version for each in await stored(store.api, stream)]


async def record(store, stream, kind, value=None):
    await store.engine.submit(AppendRequest((append_part(stream, [NewEvent.json(kind, value)], "any"),)))


async def records(store, stream):
    return [each.json() async for each in events(store.engine, ReadStream(stream))]


async def move_mark(store, partition, name, position):
    await store.engine.submit(AppendRequest((), marks=(Mark(name, position, 1),), partition=partition))


def link(version, error=""):
    """To an event of the stream `m`, which is alone in its partition."""
    facts = {"position": version, "stream": "m", "version": version}
    return {**facts, "type": "T", "attempts": 1, "error": error}


# -- timers


async def test_timers_fire_once_and_in_order_and_a_cancelled_one_never(store):
    hours = {"third": 4, "cancelled": 2, "first": 1, "second": 3, "last": 6}
    await store.api.append("a", [], timers=[timer(name, due * HOUR) for name, due in hours.items()])
    await store.api.append("a", [], cancel_timers=["cancelled"])
    store.advance(5 * HOUR)
    await store.api.append("b", [], timers=[timer("t", NOW)])  # it saves the wait for the next poll
    fired = await after_firing(store.api, "a", "last")
    assert [each.json() for each in fired] == ["first", "second", "third"]
    store.advance(2 * HOUR)
    await store.restart()
    fired = await after_firing(store.api, "a")
    assert [each.json() for each in fired] == ["first", "second", "third", "last"]


# -- retention


async def test_retention_keeps_a_count_of_events_under_its_prefix(store):
    for stream in ("m", "other"):
        await write(store, stream, 3)
    await store.api.set_retention([RetentionPolicy("m", max_count=2)])
    assert await versions(store, "m") == [2, 3]
    assert await versions(store, "other") == [1, 2, 3]


async def test_retention_removes_events_by_age(store):
    await write(store, "m", 2)
    await store.api.set_retention([RetentionPolicy("m", max_age="1h")])
    assert await versions(store, "m") == [1, 2]
    store.advance(2 * HOUR)
    await write(store, "m", 1)
    assert await versions(store, "m") == [3]


async def test_a_group_holds_back_what_it_has_not_handled_until_it_is_deleted(store):
    await record(store, stream_of_group(GROUP), CREATED)
    written = await write(store, "m", 4)
    await store.api.set_retention(KEEP_ONE)
    assert await versions(store, "m") == [1, 2, 3, 4]
    await move_mark(store, written.partition, mark_of_group(GROUP), written.first_position)
    assert await versions(store, "m") == [2, 3, 4]
    await record(store, stream_of_group(GROUP), DELETED)
    assert await versions(store, "m") == [4]


async def test_a_parked_event_and_those_after_it_stay_until_it_is_replayed(store):
    written = await write(store, "m", 4)
    links = parked_stream(GROUP, written.partition, store.engine.partition_count)
    await record(store, stream_of_group(GROUP), CREATED)
    await record(store, links, PARKED, link(2))
    await move_mark(store, written.partition, mark_of_group(GROUP), written.last_position)
    await store.api.set_retention(KEEP_ONE)
    assert await versions(store, "m") == [2, 3, 4]
    await record(store, links, REPLAYED, link(2))
    assert await versions(store, "m") == [4]


async def test_a_follower_holds_back_what_it_has_not_tracked(store):
    stream, own = "{Bank}/a", partition_of_tag("Mailer", store.engine.partition_count)
    await write(store, stream, 4)
    await move_mark(store, own, "{Mailer}/Bank", 1)
    await store.api.set_retention([RetentionPolicy("{Bank}/", max_count=1)])
    assert await versions(store, stream) == [2, 3, 4]
    await move_mark(store, own, "{Mailer}/Bank", 4)
    assert await versions(store, stream) == [4]


# -- suspension


async def test_a_restore_suspends_retention_and_timers_until_they_are_resumed(store):
    await store.api.append("a", [], timers=[timer("t", HOUR)])
    await store.api.set_retention(KEEP_ONE)
    await store.restore()
    store.advance(2 * HOUR)
    await write(store, "m", 3)
    assert await versions(store, "m") == [1, 2, 3]
    keep_two = [RetentionPolicy("m", max_count=2)]
    await store.api.set_retention(keep_two, replacing=KEEP_ONE)
    await store.restart()
    assert await versions(store, "m") == [1, 2, 3]
    assert (await store.api.is_retention_suspended(), await names(store.api, "a")) == (True, ["t"])
    await store.api.resume_retention(expected=keep_two)
    assert await versions(store, "m") == [2, 3]
    assert len(await after_firing(store.api, "a")) == 1


async def test_a_restore_without_policies_and_timers_suspends_nothing(store):
    await write(store, "m", 2)
    await store.restore()
    await store.api.append("a", [], timers=[timer("t", NOW)])
    assert len(await after_firing(store.api, "a")) == 1
    await store.api.set_retention(KEEP_ONE)
    assert await versions(store, "m") == [2]


# -- what goes with a removed event


@pytest.mark.parametrize("is_stored_later", [False, True])
async def test_the_snapshots_of_an_erased_stream_go(store, is_stored_later):
    stream, kept = "{Bank}/a", snapshots_of("{Bank}/b")
    for each in (stream, "{Bank}/b"):
        await write(store, each, 1)
    if is_stored_later:
        await store.api.erase(stream)
    for name, snapshot in (snapshots_of(stream) | kept).items():
        await store.api.append(name, snapshot)
    if not is_stored_later:
        await store.api.erase(stream)
    await store.run_upkeep()
    assert [name for name in snapshots_of(stream) | kept if await stored(store.api, name)] == list(kept)


async def test_only_the_stored_errors_of_removed_events_go(store):
    partition = (await write(store, "m", 2)).partition
    links = parked_stream(GROUP, partition, store.engine.partition_count)

    def failure(position, error):
        return {"partition": partition, "position": position, "stream": "m", "error": error}

    for version in (1, 2):
        await record(store, links, PARKED, link(version, f"pin {version}"))
        await record(store, failures_stream(GROUP), FAILED, failure(version, f"pin {version}"))
    await store.api.truncate("m", 2)
    await store.run_upkeep()
    for stream in (links, failures_stream(GROUP)):
        first, second = [each["error"] for each in await records(store, stream)]
        assert (first in (REMOVED, ""), second) == (True, "pin 2")
