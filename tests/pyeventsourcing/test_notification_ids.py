"""Notification ids across restores: a lost tracking id is rejected, and every other one continues."""

import asyncio
import shutil
from contextlib import closing
from functools import partial

import pytest
from eventsourcing.persistence import ProgrammingError

from allsource import open_repository
from allsource.eventsourcing.context import BoundedContext
from allsource.eventsourcing.notification_ids import NotificationIds
from allsource.eventsourcing.sharing import Lease
from allsource.eventsourcing.subscription import NotificationFetcher
from allsource.storage.model.errors import HistoryChanged
from allsource.storage.model.history import CONTINUED, FOUNDED, HISTORY_MAX, Fork
from tests.pyeventsourcing.events import stored, tracking
from tests.waiting import DEADLINE_S


def ids_after(*forks):
    return NotificationIds("Bank", [Fork(after, history, CONTINUED) for after, history in forks])


def test_ids_ascend_through_restores_and_map_back():
    ids = ids_after((2, HISTORY_MAX), (2, 5), (4, 3))
    every = [ids.id_of(number) for number in range(1, 8)]
    assert every[:2] == [1, 2]
    assert every == sorted(set(every))
    assert [ids.tracked_number(one) for one in every] == list(range(1, 8))
    assert [ids.last_number(one - 1) for one in every] == list(range(7))


def test_an_id_of_another_restore_of_the_same_backup_is_rejected():
    with pytest.raises(HistoryChanged):
        ids_after((2, 8)).tracked_number(ids_after((2, 7)).id_of(3))


def test_ids_stay_plain_after_a_founding_and_after_a_restore_of_an_earlier_release():
    ids = NotificationIds("Bank", [Fork(0, 7, FOUNDED), Fork(2, 8)])
    assert (ids.id_of(3), ids.tracked_number(3)) == (3, 3)


def test_ids_fit_into_64_bits_after_any_number_of_restarts():
    ids = ids_after(*[(number, 10**5 - 1) for number in range(1000)])
    assert ids.id_of(1000) < ids.id_of(1001) < 2**63
    assert ids.tracked_number(ids.id_of(1001)) == 1001


async def pulled(bank, events, tracked):
    return [one.id for one in await bank.select_notifications(events, tracked, 10, None, (), False)]


async def subscribed(bank, events, tracked):
    tail = NotificationFetcher(bank.sequences, tracked, ())
    try:
        async with asyncio.timeout(DEADLINE_S):
            await tail.fetch(events)
    finally:
        await tail._leave()
    return [one.id for one in reversed(tail.ready)]


@pytest.mark.parametrize("follow", [pulled, subscribed])
async def test_a_lost_tracking_id_is_rejected_after_new_events_have_reused_its_number(follow, tmp_path):
    async with open_repository(f"rocksdb://{tmp_path}/original") as events:
        bank = BoundedContext("Bank")
        (kept,) = await bank.insert_events(events, [stored("kept", 1)])
        await events.checkpoint(tmp_path / "copy")
        (lost,) = await bank.insert_events(events, [stored("lost", 1)])
    async with open_repository(f"rocksdb://{tmp_path}/copy?restore=true") as events:
        bank = BoundedContext("Bank")
        new = await bank.insert_events(events, [stored("new", version) for version in (1, 2, 3)])
        assert await bank.max_notification_id(events) == new[-1]
        assert await follow(bank, events, None) == [kept, *new]
        assert await follow(bank, events, kept) == new
        assert await follow(bank, events, new[0]) == new[1:]
        with pytest.raises(HistoryChanged) as refused:
            await follow(bank, events, lost)
        resumed = int(refused.value.message.split()[-1])
        assert resumed > lost
        assert await follow(bank, events, resumed) == new
        await bank.insert_tracking(events, tracking("Bank", new[-1]))
        assert await bank.max_tracking_id(events, "Bank") == new[-1]
        page = await bank.select_notifications(events, kept + 1, 10, new[1], (), True)
        assert [one.id for one in page] == new[:2]


@pytest.mark.parametrize("follow", [pulled, subscribed])
async def test_a_tracking_id_past_the_end_is_rejected(follow):
    async with open_repository("memory://") as events:
        bank = BoundedContext("Bank")
        await bank.insert_events(events, [stored("a", 1)])
        with pytest.raises(HistoryChanged):
            await follow(bank, events, 2)


@pytest.mark.parametrize("how", ["reopened", "moved", "put back", "re-created"])
def test_a_tracking_id_continues_only_in_a_directory_that_has_its_event(how, tmp_path):
    data, copy = tmp_path / "data", tmp_path / "copy"

    def call(method, *arguments):
        with closing(Lease(f"rocksdb://{data}")) as lease:
            return lease.call(partial(method, BoundedContext("Bank")), *arguments)

    assert call(BoundedContext.insert_events, [stored("first", 1)]) == [1]
    if how == "put back":
        shutil.copytree(data, copy)
    (tracked,) = call(BoundedContext.insert_events, [stored("second", 1)])
    if how == "moved":
        shutil.copytree(data, copy)
    if how != "reopened":
        shutil.rmtree(data)
    if copy.exists():
        copy.rename(data)
    new = call(BoundedContext.insert_events, [stored("new", version) for version in (1, 2, 3)])
    if how in ("reopened", "moved"):
        assert call(pulled, tracked) == new
    else:
        with pytest.raises(ProgrammingError):
            call(pulled, tracked)
        assert call(pulled, None)[-3:] == new
