"""Every engine keeps only the snapshots that a load can use (rule 161)."""

import asyncio
from unittest.mock import patch

import pytest

from allsource import Client, NewEvent, Unavailable
from allsource.node.retention import rounds
from allsource.storage.engine import remove
from allsource.storage.model.appends.append import AppendRequest, append_part
from allsource.storage.model.deletion.deletions import expiry
from allsource.storage.model.stream_names.snapshots import stream_of_snapshots
from allsource.storage.upkeep import scheduler, superseded_snapshots
from allsource.storage.upkeep.superseded_snapshots import NewSnapshots
from allsource.typed import Aggregate, Loaded, Typed
from tests.storage.timer_contract import stored
from tests.support.snapshots import Sum, counting, snapshots_of
from tests.typed.orders import OrderPaid, order_types
from tests.waiting import DEADLINE_S

STREAM = "{Bank}/a"
USUAL, SCOPED, *_, OF_LIBRARY = SNAPSHOTS = snapshots_of(STREAM)


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch):
    for name in ("PAUSE_US", "IDLE_PAUSE_US", "SUPERSEDED_PAUSE_US"):
        monkeypatch.setattr(rounds, name, 20_000)
    monkeypatch.setattr(scheduler, "INTERVAL_S", 0.05)


def copy_of(event):
    return NewEvent(event.type, event.data, event.metadata)


async def versions(store, stream):
    return [each.version for each in await stored(store.api, stream)]


async def until_left(store, stream, wanted):
    async with asyncio.timeout(DEADLINE_S):
        while await versions(store, stream) != wanted:  # noqa: ASYNC110
            await asyncio.sleep(0.02)


async def store_unnoticed(store, stream):
    """Two snapshots, as an earlier release leaves them."""
    with patch("allsource.storage.upkeep.superseded_snapshots.source_of", return_value=None):
        await store.api.append(stream, [copy_of(SNAPSHOTS[stream]) for _ in range(2)])
        assert await versions(store, stream) == [1, 2]
        await store.close()
    await store.open()


async def test_only_the_newest_snapshot_stays_and_a_load_uses_it(store):
    orders = Typed(store.api, order_types())
    sums, other_version = (
        Aggregate(orders, Sum, Sum.after, schema_version=each, every=2) for each in (1, 2)
    )
    for amount in (1, 2, 4):
        await orders.append("s", OrderPaid(amount))
        await (other_version if amount == 1 else sums).take("s")
    await until_left(store, sums.stream_of("s"), [2])
    assert await versions(store, other_version.stream_of("s")) == [1]
    with counting(orders) as folded:
        assert (await sums.load("s"), folded) == (Loaded(Sum(7), 3), [])


async def test_the_librarys_snapshots_and_an_applications_events_stay(store):
    own = {
        "snapshots-" + "0" * 64: NewEvent.json("Snapshot", 1),
        "camera-snapshots-1": NewEvent.json("Snapshot", 1, {"stream": STREAM}),
        stream_of_snapshots("b", "State", is_scoped=False): NewEvent.json("Noted", 1, {"stream": "b"}),
        OF_LIBRARY: SNAPSHOTS[OF_LIBRARY],
    }
    for stream, event in (own | {SCOPED: SNAPSHOTS[SCOPED]}).items():
        await store.api.append(stream, [copy_of(event), copy_of(event)])
    await until_left(store, SCOPED, [2])
    await store.run_upkeep()
    assert [await versions(store, stream) for stream in own] == [[1, 2]] * len(own)


@pytest.mark.parametrize("by", ["a sweep", "a scavenge"])
async def test_those_of_an_earlier_release_go(store, monkeypatch, by):
    if by == "a scavenge":
        monkeypatch.setattr(rounds, "IDLE_PAUSE_US", 10**12)
    await store_unnoticed(store, USUAL)
    if by == "a scavenge":
        await store.run_upkeep()
    else:  # a store without nodes starts its background work with the first deletion
        await store.api.append("other", NewEvent.json("T"))
        await store.api.delete("other")
    await until_left(store, USUAL, [2])


async def test_one_that_retention_has_outdated_goes_unasked(store):
    await store.api.append(STREAM, [NewEvent.json("T"), NewEvent.json("T")])
    await store.api.append(USUAL, SNAPSHOTS[USUAL])
    await remove(store.engine, expiry(STREAM, 2))
    await until_left(store, USUAL, [])


async def test_the_removal_lets_an_import_keep_its_times(store):
    for timestamp_us in (1000, 2000, 3000):
        part = append_part(USUAL, [copy_of(SNAPSHOTS[USUAL])], "any")
        appended = await store.engine.submit(AppendRequest((part,), timestamp_us=timestamp_us))
        await until_left(store, USUAL, [appended.streams[0].last_version])
    assert appended.timestamp_us == timestamp_us


@pytest.mark.postgres
async def test_a_client_of_a_database_removes_them_too(own_url):
    async with Client(own_url, timeout_s=DEADLINE_S) as client:
        for _ in range(3):
            await client.append(USUAL, copy_of(SNAPSHOTS[USUAL]))
        assert [event.version async for event in client.stream(USUAL)] == [3]


async def test_a_node_repeats_what_fails_or_is_not_committed_and_then_leaves_it_to_a_sweep():
    async def outcome(_, stream):
        if stream == USUAL:
            raise Unavailable("no leader")
        return next(committed)

    new, committed = NewSnapshots(), iter([4, 5])
    for stream in (USUAL, SCOPED):
        new.note(stream, 5)
    with patch.object(superseded_snapshots, "remove_superseded", outcome):
        for tries in range(superseded_snapshots.TRIES):
            assert (set(new.pending), new.needs_sweep) == ({USUAL, SCOPED} if tries < 2 else {USUAL}, False)
            await new.remove_superseded(None)
    assert (new.pending, new.needs_sweep) == ({}, True)
