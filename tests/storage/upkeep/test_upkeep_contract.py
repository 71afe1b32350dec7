"""What the background work of a store does, on a node, in the embedded log and in PostgreSQL."""

import asyncio
from datetime import timedelta
from itertools import count

import pytest

from allsource import InvalidRequest, NewEvent, RetentionPolicy, Unavailable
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
    prefix_mark,
    retries_stream,
    scope_mark,
    scope_of,
    stream_of_group,
)
from allsource.storage.upkeep import holders
from allsource.storage.upkeep.retention import Expiry
from tests.storage.timer_contract import NOW, after_firing, event, names, stored, timer
from tests.support.snapshots import snapshots_of
from tests.waiting import DEADLINE_S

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


async def record(store, stream, kind, value=None, metadata=None):
    new = NewEvent.json(kind, value, metadata)
    await store.engine.submit(AppendRequest((append_part(stream, [new], "any"),)))


async def records(store, stream):
    return [each.json() async for each in events(store.engine, ReadStream(stream))]


async def move_mark(store, partition, name, position):
    await store.engine.submit(AppendRequest((), marks=(Mark(name, position, 1),), partition=partition))


async def claim(store, position, generation, prefix="m", *several):
    """Store the group's position in the partition of `m`, and the streams that it follows."""
    values = {mark_of_group(GROUP): position, scope_mark(GROUP): scope_of(prefix)}
    values |= {prefix_mark(GROUP, number): scope_of(each) for number, each in enumerate(several)}
    marks = tuple(Mark(name, value, generation) for name, value in values.items())
    partition = partition_of("m", store.engine.partition_count)
    await store.engine.submit(AppendRequest((), marks=marks, partition=partition))


def before_first_truncation(monkeypatch, change):
    """Make a change after retention has planned. Returns a list that is empty once that has happened."""
    commit, changes = Expiry._commit, [change]

    async def after_the_change(self, current):
        if current.batch and changes:
            await changes.pop()()
        return await commit(self, current)

    monkeypatch.setattr(Expiry, "_commit", after_the_change)
    return changes


async def store_errors(store, version, error, metadata=None):
    """Store a link, a failure and a retry about an event of `m`. Returns their streams."""
    partitions = store.engine.partition_count
    partition = partition_of("m", partitions)
    links = parked_stream(GROUP, partition, partitions)
    others = failures_stream(GROUP), retries_stream(GROUP, partition, partitions)
    await record(store, links, PARKED, link(version, error), metadata)
    for stream in others:
        failure = {"partition": partition, "position": version, "stream": "m", "error": error}
        await record(store, stream, FAILED, failure, metadata)
    return links, *others


async def errors_in(store, streams):
    """The errors that are left after the upkeep."""
    await store.run_upkeep()
    return [
        [each["error"] for each in await records(store, stream) if "error" in each] for stream in streams
    ]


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


@pytest.mark.parametrize("trouble", ["hangs", "fails", "is invalid"])
async def test_a_firing_in_trouble_delays_no_other_and_is_repeated(store, monkeypatch, trouble):
    monkeypatch.setattr("allsource.storage.upkeep.firing.LATE_S", 0.05)
    monkeypatch.setattr("allsource.storage.embedded.firing.AFTER_FAILURE_S", 0.05)
    monkeypatch.setattr("allsource.node.replica.timers.PAUSE_US", 50_000)
    troubled, submit = "{a}troubled", type(store.engine).submit
    other = "{a}other" if trouble == "is invalid" else in_other_partition(store, troubled)
    was_tried, is_over = asyncio.Event(), asyncio.Event()

    async def in_trouble(engine, request):
        if (
            getattr(request, "firing", None)
            and request.parts[0].stream == troubled
            and not is_over.is_set()
        ):
            was_tried.set()
            if trouble != "hangs":
                raise (Unavailable if trouble == "fails" else InvalidRequest)("in trouble")
            await is_over.wait()
        return await submit(engine, request)

    monkeypatch.setattr(type(store.engine), "submit", in_trouble)
    await store.restart()
    await store.api.append(troubled, [], timers=[timer("t", NOW)])
    await asyncio.wait_for(was_tried.wait(), DEADLINE_S)
    await store.api.append(other, [], timers=[timer("t", NOW)])
    assert len(await after_firing(store.api, other)) == 1
    assert await names(store.api, troubled) == ["t"]
    is_over.set()
    assert len(await after_firing(store.api, troubled)) == 1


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


async def test_only_the_links_since_a_groups_last_deletion_count(store, monkeypatch):
    monkeypatch.setattr(holders, "LINKS_AT_ONCE", 2)
    written = await write(store, "m", 6)
    links = parked_stream(GROUP, written.partition, store.engine.partition_count)
    await record(store, stream_of_group(GROUP), CREATED)
    for kind, version in ((PARKED, 1), (DELETED, 0), (PARKED, 5), (PARKED, 4), (PARKED, 3)):
        await record(store, links, kind, link(version))
    await claim(store, written.last_position, 1)
    await store.api.set_retention(KEEP_ONE)
    assert await versions(store, "m") == [3, 4, 5, 6]
    await record(store, links, DELETED)
    assert await versions(store, "m") == [6]


async def test_a_group_holds_only_the_streams_of_its_filter_and_of_its_claim(store):
    await write(store, "m", 2)
    await record(store, stream_of_group(GROUP), CREATED, {"filter": {"prefix": "m"}})
    await store.api.set_retention(KEEP_ONE)
    assert await versions(store, "m") == [1, 2]
    await record(store, stream_of_group(GROUP), CREATED, {"filter": {"prefix": "other"}})
    assert await versions(store, "m") == [2]
    await record(store, stream_of_group(GROUP), CREATED, {"filter": {"prefix": ""}})
    await claim(store, 0, 1, "", "a", "m")
    await write(store, "m", 1)
    assert await versions(store, "m") == [2, 3]
    await claim(store, 0, 2, "", "a", "b")
    assert await versions(store, "m") == [3]


async def test_a_policy_can_ignore_the_groups(store):
    await record(store, stream_of_group(GROUP), CREATED)
    await write(store, "m", 2)
    await store.api.set_retention([RetentionPolicy("m", max_count=1, wait_for_groups=False)])
    assert await versions(store, "m") == [2]


@pytest.mark.parametrize("change", ["reset", "wider prefix", "new group", "wider filter"])
async def test_a_group_that_changes_after_the_plan_loses_nothing(store, monkeypatch, change):
    async def create(definition=None):
        await record(store, stream_of_group(GROUP), CREATED, definition)

    await write(store, "m", 2)
    if change == "wider filter":
        await create({"filter": {"prefix": "other"}})
    elif change != "new group":
        await create()
        await claim(store, *((2, 1) if change == "reset" else (0, 1, "other")))
    is_claim = change in ("reset", "wider prefix")
    left = before_first_truncation(monkeypatch, (lambda: claim(store, 0, 2)) if is_claim else create)
    await store.api.set_retention(KEEP_ONE)
    assert (await versions(store, "m"), left) == ([1, 2], [])


@pytest.mark.parametrize(
    ("changed", "kept"),
    [([RetentionPolicy("m", max_count=9)], [1, 2]), ([*KEEP_ONE, RetentionPolicy("x", max_count=9)], [2])],
    ids=["its own", "another"],
)
async def test_only_a_change_of_its_own_policy_voids_a_plan(store, monkeypatch, changed, kept):
    await write(store, "m", 2)
    left = before_first_truncation(
        monkeypatch, lambda: store.api.set_retention(changed, replacing=KEEP_ONE)
    )
    await store.api.set_retention(KEEP_ONE)
    assert (await versions(store, "m"), left) == (kept, [])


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


@pytest.mark.parametrize("is_stored_later", [False, True])
async def test_only_the_stored_errors_of_removed_events_go(store, is_stored_later):
    async def remove():
        await store.api.truncate("m", 2)
        await store.api.erase("m", [2])

    await write(store, "m", 3)
    if is_stored_later:
        await remove()
        await store.run_upkeep()
    for version in (1, 2, 3):
        streams = await store_errors(store, version, f"pin {version}")
    if not is_stored_later:
        await remove()
    assert await errors_in(store, streams) == [[REMOVED, REMOVED, "pin 3"]] * 3


async def test_an_error_about_an_erased_event_stays_until_the_next_removal(store):
    await write(store, "m", 2)
    erased_at = 3
    await store.api.erase("m", [1])
    streams = await store_errors(store, 1, "no value", {"erased_as_of": erased_at})
    assert await errors_in(store, streams) == [["no value"]] * 3
    await store.api.erase("m", [2])
    assert await errors_in(store, streams) == [[REMOVED]] * 3


async def test_the_errors_of_a_resolved_failure_go(store):
    await write(store, "m", 1)
    streams = await store_errors(store, 1, "pin 1")
    assert await errors_in(store, streams) == [["pin 1"]] * 3
    await record(store, streams[0], REPLAYED, {"position": 1})
    await claim(store, 1, 1)
    assert await errors_in(store, streams) == [[REMOVED]] * 3
