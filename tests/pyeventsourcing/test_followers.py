"""Retention waits for an application's followers, and a follower stops where it has lost events."""

import asyncio
from contextlib import ExitStack

import pytest
from eventsourcing.utils import Environment

from allsource import RetentionPolicy, open_repository
from allsource.eventsourcing import AllsourceFactory
from allsource.eventsourcing.context import BoundedContext
from allsource.eventsourcing.library import InfrastructureFactoryError, ProgrammingError
from allsource.eventsourcing.subscription import NotificationFetcher
from allsource.storage.model.errors import EventsDeleted
from allsource.storage.upkeep import scheduler
from allsource.testing.node import MemoryNode
from tests.pyeventsourcing.events import stored, tracking
from tests.waiting import DEADLINE_S

A = "{Bank}/a"
RETIRED = 10**18 - 1


@pytest.fixture(params=["memory", "cluster", pytest.param("postgres", marks=pytest.mark.postgres)])
def address(request, monkeypatch):
    monkeypatch.setattr(scheduler, "INTERVAL_S", 0.05)
    with ExitStack() as stack:
        if request.param == "cluster":
            node = stack.enter_context(MemoryNode(partitions=4))
            yield f"allsource://{node.address}?secret={node.secret}&timeout_s=60"
        else:
            yield "memory://" if request.param == "memory" else request.getfixturevalue("postgres_url")


@pytest.fixture
async def events(address):
    async with open_repository(address) as events:
        yield events


@pytest.fixture
async def bank(events):
    """Aggregate `a` has the notifications 1 to 6, and `b` has 7 and 8."""
    bank = BoundedContext("Bank")
    await bank.insert_events(events, [stored("a", version) for version in range(1, 7)])
    await bank.insert_events(events, [stored("b", 1), stored("b", 2)])
    return bank


async def selected_after(bank, events, last):
    return [one.id for one in await bank.select_notifications(events, last, 10, None, (), False)]


async def fetched_after(bank, events, last, *, attempts=1):
    tail = NotificationFetcher(bank.sequences, last, ())
    try:
        async with asyncio.timeout(DEADLINE_S):
            for _ in range(attempts - 1):
                with pytest.raises(EventsDeleted):
                    await tail.fetch(events)
            await tail.fetch(events)
    finally:
        await tail._leave()
    return [one.id for one in reversed(tail.ready)]


async def first_version_after(events, policy):
    """Set a policy, which applies at once, and wait until it has truncated `a`."""
    before = (await events.read_stream(A))[0].version
    await events.set_retention([policy], replacing=await events.retention())
    async with asyncio.timeout(DEADLINE_S):
        while (first := (await events.read_stream(A))[0].version) == before:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
    return first


async def test_retention_waits_for_the_slowest_follower(events, bank):
    mailer, auditor = BoundedContext("Mailer"), BoundedContext("Auditor")
    await mailer.insert_events(events, [stored("mail", 1)], tracking("Bank", 2))
    await auditor.insert_tracking(events, tracking("Bank", 3))
    await auditor.insert_tracking(events, tracking("Shop", 1))
    assert await first_version_after(events, RetentionPolicy("{Bank}/", max_count=1)) == 3
    assert await selected_after(bank, events, 2) == [3, 4, 5, 6, 7, 8]
    await BoundedContext("Mailer").insert_tracking(events, tracking("Bank", RETIRED))
    assert await first_version_after(events, RetentionPolicy("{Bank}/a", max_count=1)) == 4
    ignoring = RetentionPolicy("{Bank}/a", max_count=1, wait_for_groups=False)
    assert await first_version_after(events, ignoring) == 6


@pytest.mark.parametrize("address", ["cluster"], indirect=True)
async def test_the_leader_of_the_sources_partition_can_find_a_follower(events, bank):
    mailer, home = BoundedContext("Mailer"), bank.sequences.partition(events)
    assert mailer.sequences.partition(events) != home
    await mailer.insert_tracking(events, tracking("Bank", 2))
    assert await events.get_mark(home, "{Mailer}/Bank")
    assert await mailer.max_tracking_id(events, "Bank") == 2


async def test_a_follower_stops_at_a_truncation(events, bank):
    await events.truncate(A, 5)
    for last in (None, 2):
        with pytest.raises(EventsDeleted, match="BANK_ALLSOURCE_ON_DELETED=skip"):
            await selected_after(bank, events, last)
        with pytest.raises(EventsDeleted):
            await fetched_after(bank, events, last, attempts=2)
    assert await selected_after(bank, events, 4) == await fetched_after(bank, events, 4) == [5, 6, 7, 8]


async def test_a_follower_passes_a_deleted_aggregate(events, bank):
    await events.truncate(A, 3)
    await bank.insert_events(events, [stored("c", 1), stored("d", 1), stored("c", 2)])
    await events.delete("{Bank}/d")
    assert await selected_after(bank, events, 9) == await fetched_after(bank, events, 9) == [11]


def test_the_setting_lets_a_follower_pass_a_truncation():
    def factory(**settings):
        return AllsourceFactory(Environment("Bank", {"ALLSOURCE_URL": "memory://", **settings}))

    strict, skipping = factory(), factory(BANK_ALLSOURCE_ON_DELETED="skip")
    strict.application_recorder().insert_events([stored("a", 1), stored("a", 2)])
    strict.repository.call(lambda events: events.truncate(A, 2))
    with pytest.raises(ProgrammingError, match="ON_DELETED"):
        strict.application_recorder().select_notifications(1, 10)
    assert [one.id for one in skipping.application_recorder().select_notifications(1, 10)] == [2]
    with pytest.raises(InfrastructureFactoryError):
        factory(ALLSOURCE_ON_DELETED="ignore")
    strict.close()
    skipping.close()
