"""Aggregates and notification logs whose events are deleted or erased."""

import asyncio

import pytest

from allsource import open_repository
from allsource.eventsourcing.context import SNAPSHOTS, BoundedContext
from allsource.eventsourcing.library import IntegrityError, ProgrammingError, translated
from allsource.eventsourcing.sequences import Range
from allsource.eventsourcing.subscription import NotificationFetcher
from allsource.storage.model.errors import EventsDeleted
from allsource.testing.node import MemoryNode
from tests.pyeventsourcing.events import stored
from tests.waiting import DEADLINE_S

A = "{Bank}/a"


@pytest.fixture(params=["memory", "cluster"])
async def events(request):
    if request.param == "memory":
        async with open_repository("memory://") as events:
            yield events
        return
    with MemoryNode(partitions=2) as node:
        async with open_repository(
            f"allsource://{node.address}?secret={node.secret}&timeout_s=60"
        ) as events:
            yield events


@pytest.fixture
async def bank(events):
    """Aggregate `a` has the notifications 1 to 6, and `b` has 7 and 8."""
    bank = BoundedContext("Bank")
    await bank.insert_events(events, [stored("a", version) for version in range(1, 7)])
    await bank.insert_events(events, [stored("b", 1), stored("b", 2, "Other")])
    return bank


async def versions(context, events, **wanted):
    return [one.originator_version for one in await context.select_events(events, "a", Range(**wanted))]


@pytest.mark.parametrize(
    ("topics", "expected"), [((), [6, 7, 8]), (("Tested",), [6, 7]), (("Other",), [8])]
)
async def test_a_follower_that_skips_removed_events_logs_them(events, bank, caplog, topics, expected):
    bank = BoundedContext("Bank", on_deleted="skip")
    await events.truncate(A, 3)
    await events.erase(A, [3, 4, 5])
    found = [0]
    while page := await bank.select_notifications(events, found[-1], 1, None, topics, False):
        found += [one.id for one in page]
    assert found[1:] == expected
    assert sum(record.args[1] for record in caplog.records) == 2
    assert sum(record.args[2] for record in caplog.records) == (0 if topics == ("Other",) else 3)
    assert await bank.select_notifications(events, 1, 10, 5, topics, True) == []

    caplog.clear()
    tail = NotificationFetcher(bank.sequences, None, topics)
    async with asyncio.timeout(DEADLINE_S):
        await tail.fetch(events)
    await tail._leave()
    assert [one.id for one in reversed(tail.ready)] == expected
    if topics != ("Other",):  # a node may know that no deleted event had this topic
        assert sum(record.args[1] for record in caplog.records) == 2


async def test_the_newest_notification_is_one_that_a_follower_reaches(events, bank):
    await events.delete("{Bank}/b")
    await events.erase(A, [5, 6])
    assert await bank.max_notification_id(events) == 4
    await events.erase(A)
    assert await bank.max_notification_id(events) is None
    assert await bank.insert_events(events, [stored("c", 1)]) == [9]


@pytest.mark.parametrize("remove", [("truncate", 3), ("truncate", 7), ("erase", [2])])
async def test_half_an_aggregate_is_not_rebuilt(events, bank, remove):
    await getattr(events, remove[0])(A, remove[1])
    for wanted in ({}, {"gt": 1}, {"lte": 4}, {"most": 3}):
        with pytest.raises(EventsDeleted) as raised:
            await versions(bank, events, **wanted)
    assert isinstance(translated(raised.value), ProgrammingError)


async def test_an_empty_stream_does_not_make_a_writer_retry_forever(events, bank):
    await events.truncate(A, 7)
    with pytest.raises(EventsDeleted):
        await BoundedContext("Bank").insert_events(events, [stored("a", 7)])


async def test_a_deleted_aggregate_is_gone_and_can_be_created_again(events, bank):
    await events.delete(A)
    assert await versions(bank, events) == []
    with pytest.raises(IntegrityError):
        await bank.insert_events(events, [stored("a", 7)])
    await bank.insert_events(events, [stored("a", 1), stored("b", 3), stored("a", 2)])
    await bank.insert_events(events, [stored("a", version) for version in range(3, 13)])
    assert await versions(bank, events) == list(range(1, 13))
    assert await versions(bank, events, lte=2) == [1, 2]
    assert await versions(bank, events, gt=8, most=2) == [9, 10]
    assert await versions(bank, events, lte=3, desc=True) == [3, 2, 1]
    assert await versions(bank, events, lte=9, desc=True, most=1) == [9]


@pytest.mark.parametrize("remove", ["delete", "erase"])
async def test_a_snapshot_brings_nothing_back(events, bank, remove):
    snapshots = BoundedContext("Bank", SNAPSHOTS)
    await snapshots.insert_events(events, [stored("a", 6)])
    assert await versions(snapshots, events, desc=True, most=1) == [6]
    await getattr(events, remove)(A)
    assert await versions(snapshots, events, desc=True, most=1) == []
    async with asyncio.timeout(DEADLINE_S):
        while await events.read_tag("Bank/snapshots"):  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def test_an_aggregate_from_before_a_deletion_is_not_saved_onto_its_successor(events, bank):
    await events.delete(A)
    await BoundedContext("Bank").insert_events(events, [stored("a", 1)])
    with pytest.raises(IntegrityError):
        await bank.insert_events(events, [stored("a", 7)])
    assert await versions(bank, events) == [1]


async def test_the_snapshot_of_a_successor_does_not_fail_its_save(events, bank):
    snapshots = BoundedContext("Bank", SNAPSHOTS)
    await snapshots.insert_events(events, [stored("a", 2), stored("b", 1)])
    await events.delete(A)
    await events.delete("{Bank/snapshots}/b", forever=True)
    await bank.insert_events(events, [stored("a", 1), stored("a", 2)])
    for snapshot in (stored("a", 2), stored("b", 2)):
        await snapshots.insert_events(events, [snapshot])
    assert (await events.stream_info("{Bank/snapshots}/a")).current_version == 1
