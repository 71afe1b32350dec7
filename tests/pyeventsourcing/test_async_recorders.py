"""The asyncio recorders: the library's own test classes, and behaviour specific to coroutines.

In the library's tests, each call is awaited in a different event loop from the repository's.
"""

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest
from eventsourcing.persistence import (
    AggregateRecorder,
    ApplicationRecorder,
    Notification,
    ProcessRecorder,
    StoredEvent,
    Subscription,
    Tracking,
    TrackingRecorder,
)
from eventsourcing.tests import persistence as library
from eventsourcing.utils import Environment

from allsource.common.subscriptions.subscription import Subscription as Following
from allsource.eventsourcing import (
    AllsourceAggregateRecorder,
    AllsourceApplicationRecorder,
    AllsourceFactory,
    AllsourceProcessRecorder,
    AllsourceTrackingRecorder,
    AsyncAllsourceAggregateRecorder,
    AsyncAllsourceApplicationRecorder,
    AsyncAllsourceProcessRecorder,
    AsyncAllsourceTrackingRecorder,
)
from allsource.eventsourcing.library import IntegrityError, OperationalError
from allsource.eventsourcing.sharing import Lease
from allsource.storage.concurrency.loop_thread import LoopThread
from tests.pyeventsourcing import stores
from tests.pyeventsourcing.events import stored, tracking
from tests.pyeventsourcing.stores import TIMEOUT_S

pytestmark = pytest.mark.long


class Awaited:
    """Wraps an asyncio recorder so that it can replace one of the library's."""

    def __init__(self, recorder: Any, wait: Callable[[Coroutine[Any, Any, Any]], Any]) -> None:
        self.recorder, self.run = recorder, wait


class AwaitedAggregate(Awaited, AggregateRecorder):
    def insert_events(self, stored_events: Sequence[StoredEvent], **kwargs: Any) -> Sequence[int] | None:
        found: Sequence[int] | None = self.run(self.recorder.insert_events(stored_events, **kwargs))
        return found

    def select_events(self, originator_id: UUID | str, **kwargs: Any) -> Sequence[StoredEvent]:
        found: Sequence[StoredEvent] = self.run(self.recorder.select_events(originator_id, **kwargs))
        return found


class AwaitedApplication(AwaitedAggregate, ApplicationRecorder):
    def select_notifications(self, *args: Any, **kwargs: Any) -> Sequence[Notification]:
        found: Sequence[Notification] = self.run(self.recorder.select_notifications(*args, **kwargs))
        return found

    def max_notification_id(self) -> int | None:
        found: int | None = self.run(self.recorder.max_notification_id())
        return found

    def subscribe(
        self, gt: int | None = None, topics: Sequence[str] = ()
    ) -> Subscription[ApplicationRecorder]:
        return AwaitedSubscription(self, gt, topics)


class AwaitedSubscription(Subscription[ApplicationRecorder]):
    def __init__(self, recorder: AwaitedApplication, gt: int | None, topics: Sequence[str]) -> None:
        super().__init__(recorder, gt, topics)
        self.run, self.subscription = recorder.run, recorder.recorder.subscribe(gt, topics)

    def __next__(self) -> Notification:
        try:
            found: Notification = self.run(anext(self.subscription))
        except StopAsyncIteration:
            raise StopIteration from None
        return found

    def stop(self) -> None:
        super().stop()
        self.subscription.stop()


class AwaitedTracking(Awaited, TrackingRecorder):
    def insert_tracking(self, tracking: Tracking) -> None:
        self.run(self.recorder.insert_tracking(tracking))

    def max_tracking_id(self, application_name: str) -> int | None:
        found: int | None = self.run(self.recorder.max_tracking_id(application_name))
        return found


class AwaitedProcess(AwaitedTracking, AwaitedApplication, ProcessRecorder): ...


class InLoop(stores.InMemory):
    """Runs each test in its own event loop."""

    def setUp(self) -> None:
        super().setUp()
        self.thread = LoopThread("test")
        self.thread.start()
        self.addCleanup(self.thread.stop, lambda: asyncio.sleep(0))


class TestAggregate(InLoop, library.AggregateRecorderTestCase):
    def create_recorder(self) -> Any:
        return AwaitedAggregate(AsyncAllsourceAggregateRecorder(self.lease(), self.name), self.thread.wait)


class TestApplication(InLoop, library.ApplicationRecorderTestCase):
    def create_recorder(self) -> Any:
        recorder = AsyncAllsourceApplicationRecorder(self.lease(), self.name)
        return AwaitedApplication(recorder, self.thread.wait)

    def test_insert_subscribe(self) -> None:
        self.optional_test_insert_subscribe()


class TestTracking(InLoop, library.TrackingRecorderTestCase):
    def create_recorder(self) -> Any:
        return AwaitedTracking(AsyncAllsourceTrackingRecorder(self.lease(), self.name), self.thread.wait)


class TestProcess(InLoop, library.ProcessRecorderTestCase):
    def create_recorder(self) -> Any:
        return AwaitedProcess(AsyncAllsourceProcessRecorder(self.lease(), self.name), self.thread.wait)


PAIRS = [
    (AllsourceAggregateRecorder, AsyncAllsourceAggregateRecorder),
    (AllsourceApplicationRecorder, AsyncAllsourceApplicationRecorder),
    (AllsourceTrackingRecorder, AsyncAllsourceTrackingRecorder),
    (AllsourceProcessRecorder, AsyncAllsourceProcessRecorder),
]


@pytest.mark.parametrize(("one", "other"), PAIRS)
def test_async_and_blocking_recorders_have_the_same_methods(one: type, other: type) -> None:
    """Except for the library's own methods, and `insert_events`, whose blocking form accepts any
    keyword."""
    names = {name for name in dir(one) if not name.startswith("_")}
    assert names == {name for name in dir(other) if not name.startswith("_")}
    own = [name for name in names if getattr(one, name).__module__.startswith("allsource.")]
    assert "select_events" in own or "max_tracking_id" in own
    for name in {*own} - {"insert_events"}:
        calls = [inspect.signature(getattr(cls, name)) for cls in (one, other)]
        assert calls[0].parameters.keys() == calls[1].parameters.keys(), name


# -- what only a coroutine can do


@pytest.fixture
async def factory(tmp_path: Path) -> AsyncIterator[AllsourceFactory]:
    one = AllsourceFactory(Environment("Shop", {"ALLSOURCE_URL": f"rocksdb://{tmp_path}/store"}))
    yield one
    await asyncio.to_thread(one.close)


async def test_async_and_blocking_recorders_share_one_store(factory: AllsourceFactory) -> None:
    recorder = factory.async_recorder(AsyncAllsourceProcessRecorder)
    assert await recorder.insert_events([stored("a", 1)], tracking=tracking("Upstream", 7)) == [1]
    assert factory.process_recorder().insert_events([stored("a", 2)]) == [2]
    with pytest.raises(IntegrityError):
        await recorder.insert_events([stored("a", 2)])
    snapshots = factory.async_recorder(AsyncAllsourceAggregateRecorder, "snapshots")
    await snapshots.insert_events([stored("a", 2, "Snapshot")])
    assert [one.topic for one in await recorder.select_events("a")] == ["Tested", "Tested"]
    assert [one.id for one in await recorder.select_notifications(1, 10)] == [1, 2]


async def test_waiting_for_a_position(factory: AllsourceFactory) -> None:
    recorder = factory.async_recorder(AsyncAllsourceTrackingRecorder)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.1):
            await recorder.wait("Upstream", 7)
    waits = asyncio.create_task(recorder.wait("Upstream", 7))
    await recorder.insert_tracking(tracking("Upstream", 8))
    await asyncio.wait_for(waits, TIMEOUT_S)
    await recorder.wait("Upstream", None)


async def test_a_cancelled_wait_skips_no_events(
    factory: AllsourceFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Events that arrive just as the wait is cancelled are returned by the next call."""
    recorder = factory.async_recorder(AsyncAllsourceApplicationRecorder)
    next_span = Following.next_span
    waiting: asyncio.Task[Any] | None = None
    loop = asyncio.get_running_loop()

    async def cancelled_as_it_comes(following: Following) -> Any:
        found = await next_span(following)
        if waiting is not None and found[1].events:
            loop.call_soon_threadsafe(waiting.cancel)
        return found

    monkeypatch.setattr(Following, "next_span", cancelled_as_it_comes)
    found: list[int] = []
    async with recorder.subscribe() as subscription:
        for version in range(1, 51):
            waiting = asyncio.ensure_future(anext(subscription))
            await asyncio.sleep(0)
            await recorder.insert_events([stored("a", version)])
            await asyncio.wait((waiting,))
            if not waiting.cancelled():
                found.append(waiting.result().id)
        waiting = None
        while len(found) < 50:
            found.append((await asyncio.wait_for(anext(subscription), TIMEOUT_S)).id)
    assert found == list(range(1, 51))
    assert [one async for one in subscription] == []


async def test_closing_the_store_fails_a_pending_wait(factory: AllsourceFactory) -> None:
    recorder = factory.async_recorder(AsyncAllsourceApplicationRecorder)
    await recorder.insert_events([stored("a", 1)])
    subscription = recorder.subscribe()
    assert (await anext(subscription)).id == 1
    waits = asyncio.ensure_future(anext(subscription, None))
    await asyncio.sleep(0)
    subscription.stop()
    assert await asyncio.wait_for(waits, TIMEOUT_S) is None

    other = recorder.subscribe(gt=1)
    waits = asyncio.ensure_future(anext(other, None))
    await asyncio.sleep(0)
    await asyncio.to_thread(factory.close)
    with pytest.raises(OperationalError, match=r"closed|not open"):  # depends on the timing
        await asyncio.wait_for(waits, TIMEOUT_S)
    with pytest.raises(OperationalError, match="this application is closed"):
        await recorder.max_notification_id()


async def test_opening_does_not_block_the_event_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Other tasks keep running while a directory is scanned or a cluster responds slowly."""
    lease = Lease(f"rocksdb://{tmp_path}/store")
    recorder = AsyncAllsourceApplicationRecorder(lease, "Shop")
    begun, may_go_on = asyncio.Event(), asyncio.Event()
    loop, start = asyncio.get_running_loop(), LoopThread.start

    def late(thread: LoopThread) -> None:
        loop.call_soon_threadsafe(begun.set)
        asyncio.run_coroutine_threadsafe(may_go_on.wait(), loop).result(TIMEOUT_S)
        start(thread)

    monkeypatch.setattr(LoopThread, "start", late)
    first = asyncio.create_task(recorder.insert_events([stored("a", 1)]))
    await asyncio.wait_for(begun.wait(), TIMEOUT_S)
    may_go_on.set()
    assert await first == [1]
    await asyncio.to_thread(lease.close)
