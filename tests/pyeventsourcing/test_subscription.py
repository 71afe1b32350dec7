"""Iterating over an application's sequence, and how the iteration ends."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path
from threading import Event
from typing import Any

import pytest

from allsource.common.subscriptions.subscription import Subscription as Following
from allsource.eventsourcing import AllsourceApplicationRecorder
from allsource.eventsourcing.library import OperationalError
from allsource.eventsourcing.sharing import Lease
from tests.pyeventsourcing.events import stored
from tests.pyeventsourcing.stores import TIMEOUT_S


@pytest.fixture
def lease(tmp_path: Path) -> Iterator[Lease]:
    one = Lease(f"rocksdb://{tmp_path}/store?durability=os")
    yield one
    one.close()


@pytest.fixture
def recorder(lease: Lease) -> AllsourceApplicationRecorder:
    return AllsourceApplicationRecorder(lease, "Shop")


@pytest.fixture
def thread() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(1) as executor:
        yield executor


def test_a_subscription_waits_for_events_from_other_writers(
    recorder: AllsourceApplicationRecorder, lease: Lease, thread: ThreadPoolExecutor
) -> None:
    recorder.insert_events([stored("a", version) for version in range(1, 4)])
    with recorder.subscribe(gt=2) as subscription:
        found = thread.submit(lambda: [one.id for one in islice(subscription, 1201)])
        other = AllsourceApplicationRecorder(lease, "Shop")
        other.insert_events([stored("b", version) for version in range(1200)])
        assert found.result(TIMEOUT_S) == list(range(3, 1204))


def test_topics_that_never_occur_hide_no_events(recorder: AllsourceApplicationRecorder) -> None:
    recorder.insert_events([stored("a", 1), stored("a", 2, "Paid"), stored("a", 3)])
    with recorder.subscribe(topics=["Paid"]) as subscription:
        assert (next(subscription).id, recorder.insert_events([stored("a", 4, "Paid")])) == (2, [4])
        assert next(subscription).id == 4


def test_stopping_ends_a_waiting_subscription(
    recorder: AllsourceApplicationRecorder, thread: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    recorder.insert_events([stored("a", 1)])
    subscription = recorder.subscribe()
    assert next(subscription).id == 1
    waits, next_span = Event(), Following.next_span

    async def seen(following: Following) -> Any:
        waits.set()
        return await next_span(following)

    monkeypatch.setattr(Following, "next_span", seen)
    rest = thread.submit(list, subscription)
    assert waits.wait(TIMEOUT_S)
    subscription.stop()
    assert rest.result(TIMEOUT_S) == []
    subscription.stop()
    assert list(subscription) == []


def test_closing_the_store_ends_a_subscription_with_an_error(
    recorder: AllsourceApplicationRecorder, lease: Lease, thread: ThreadPoolExecutor
) -> None:
    recorder.insert_events([stored("a", 1)])
    subscription = recorder.subscribe()
    assert next(subscription).id == 1
    rest = thread.submit(list, subscription)
    lease.close()
    with pytest.raises(OperationalError, match="closed"):
        rest.result(TIMEOUT_S)
    subscription.stop()
