"""When a repository removes snapshots, and which it keeps (rule 107)."""

from contextlib import contextmanager
from math import inf
from unittest.mock import AsyncMock, patch

import pytest

from allsource import NewEvent, RetentionPolicy, Unavailable, open_repository
from allsource.storage.model.stream_names.snapshots import (
    is_snapshot_stream,
    prefix_in,
    stream_of_snapshots,
)
from allsource.storage.upkeep import snapshots as snapshot_removal
from allsource.typed import Aggregate, Loaded, Typed
from tests.support.snapshots import Sum, counting, snapshots_of
from tests.typed.orders import OrderPaid, order_types

STREAM = "{Bank}/a"


@pytest.fixture
async def events():
    async with open_repository("memory://") as events:
        await events.append(STREAM, [NewEvent.json("T"), NewEvent.json("T")])
        yield events


async def store_snapshots(events):
    for name, snapshot in snapshots_of(STREAM).items():
        await events.append(name, snapshot)


async def left(events):
    return {event.stream async for event in events.scan() if is_snapshot_stream(event.stream)}


@contextmanager
def failing_in_the_call():
    failure = AsyncMock(side_effect=Unavailable("the connection is lost"))
    with patch("allsource.storage.embedded.local_engine.check_stream", failure):
        yield


async def test_the_call_removes_them_except_under_a_former_name(events):
    await store_snapshots(events)
    await events.erase(STREAM, [1])
    (former,) = await left(events)
    assert "~" not in former
    await events._engine._scavenger.run_if_due()
    assert await left(events) == set()


@pytest.mark.parametrize("backend", ["rocksdb", pytest.param("postgres", marks=pytest.mark.postgres)])
async def test_a_later_process_removes_once_what_an_erasure_has_left(
    tmp_path, request, monkeypatch, backend
):
    url = (
        request.getfixturevalue("postgres_url") if backend == "postgres" else f"rocksdb://{tmp_path}/store"
    )
    monkeypatch.setattr(snapshot_removal, "AGAIN_AFTER_US", -(10**9))
    async with open_repository(url) as events:
        await events.append(STREAM, NewEvent.json("T"))
        await store_snapshots(events)
        with failing_in_the_call():
            await events.erase(STREAM)
        assert await left(events) == snapshots_of(STREAM).keys()
    for count in (1, 0):
        with patch.object(snapshot_removal, "check_stream", wraps=snapshot_removal.check_stream) as checks:
            async with open_repository(url) as events:
                await events._engine._scavenger._run(
                    is_thorough=False
                )  # whichever process has had the last turn
                assert (await left(events), checks.call_count) == (set(), count)


@pytest.mark.parametrize("by", ["the second check", "a scavenge"])
async def test_a_snapshot_that_arrives_after_its_erasure_goes(events, monkeypatch, by):
    await events.erase(STREAM)
    await events._engine._scavenger.run_if_due()
    for name, snapshot in snapshots_of(STREAM).items():
        if by == "a scavenge" or prefix_in(name):  # no program writes under a former name any more
            await events.append(name, snapshot)
    monkeypatch.setattr(snapshot_removal, "monotonic", lambda: inf)
    await (events.scavenge() if by == "a scavenge" else events._engine._scavenger.run_if_due())
    assert await left(events) == set()


@pytest.mark.parametrize("limit", [{}, {"STREAMS_MAX": 1}, {"NAMES_PER_LOOKUP": 0}], ids=str)
async def test_many_erasures_are_checked_with_a_listing_or_without(events, monkeypatch, limit):
    for name, value in {"FEW_STREAMS": 1, **limit}.items():
        monkeypatch.setattr(snapshot_removal, name, value)
    for number in range(8):
        await events.append(stream := f"s-{number}", NewEvent.json("T"))
        await events.erase(stream)
        await events.append(*next(iter(snapshots_of(stream).items())))
    await store_snapshots(events)
    await events.scavenge()
    assert await left(events) == snapshots_of(STREAM).keys()


@pytest.mark.parametrize("cause", ["retention", "truncate"])
async def test_a_snapshot_that_a_load_uses_stays(events, cause):
    orders = Typed(events, order_types())
    sums = Aggregate(orders, Sum, Sum.after, schema_version=1, every=0, on_deleted="skip")
    await orders.append("s", [OrderPaid(amount) for amount in (1, 2, 4)])
    await sums.take("s")
    if cause == "retention":
        await events.set_retention([RetentionPolicy("s", max_count=2)])
        await events._engine._scavenger.run_if_due()
    else:
        await events.truncate("s", 2)
    await events.scavenge()
    assert await events.read_stream(sums.stream_of("s")) == []
    await sums.take("s")
    await events.scavenge()
    with counting(orders) as folded:
        assert (await sums.load("s"), folded) == (Loaded(Sum(6), 3), [])


async def test_other_events_in_a_stream_with_such_a_name_stay(events):
    usual, other = (stream_of_snapshots(each, "State", is_scoped=False) for each in (STREAM, "b"))
    strangers = [
        (usual, NewEvent.json("Noted", 1, {"stream": STREAM})),
        (usual, NewEvent("Snapshot", b"1", b"[]")),
        (other, NewEvent.json("Snapshot", 1, {"stream": STREAM})),
        ("snapshots-" + "0" * 64, NewEvent.json("Snapshot", 1, {"stream": ""})),
        ("{Bank/snapshots}/a", NewEvent.json("Noted")),
    ]
    for stream, event in strangers:
        await events.append(stream, event)
    await events.delete(STREAM)
    await events.scavenge()
    assert len([event async for event in events.scan()]) == len(strangers)
