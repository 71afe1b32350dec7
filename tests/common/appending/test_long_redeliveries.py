"""A handler repeats more changes than a stream remembers, and none takes effect again."""

from contextlib import suppress

import pytest

from allsource import open_repository
from allsource.storage.model.timers import HISTORY_MAX
from tests.support.deliveries import CLOSE, OPEN, Crash, Handler, events_of

pytestmark = pytest.mark.long

COUNT = HISTORY_MAX + 20
TYPES = pytest.mark.parametrize("types", [OPEN, CLOSE + OPEN], ids=["moved", "cancelled and set"])


class Watched(Handler):
    """Notes each timer that is pending after a change. It would fire if it were overdue."""

    def __init__(self, store, **options):
        super().__init__(store, "", **options)
        self.seen = set()

    async def handle(self, events):
        await super().handle(events)
        self.seen.update(await self.pending())


def batches_of(events, size):
    return [events[at : at + size] for at in range(0, len(events), size)]


@pytest.fixture
async def store():
    async with open_repository("memory://") as store:
        yield store


@TYPES
@pytest.mark.parametrize("partition", [0, None], ids=["one partition", "ordered"])
@pytest.mark.parametrize("sizes", [(1, 1000), (7, 50), (1000, 1000), (1000, 50)], ids=str)
async def test_a_reset_sets_no_replaced_timer_again(store, types, sizes, partition):
    handler, events = Watched(store), events_of(types * (COUNT + 1))
    handler.partition, old = partition, events[: -len(types)]
    await handler.deliver(batches_of(old, sizes[0]))
    assert await handler.fire() == len(old)
    handler.seen.clear()
    await handler.deliver(batches_of(old, sizes[1]))
    assert (handler.seen, handler.too_late) == (set(), set())
    await handler.deliver([events[-1:]])
    assert await handler.pending() == [len(events)]


@TYPES
@pytest.mark.parametrize("is_in_order", [True, False], ids=["in order", "concurrent"])
async def test_a_reset_of_single_events_keeps_the_last_timer(store, types, is_in_order):
    handler, events = Watched(store, is_batch=False), events_of(types * COUNT)
    handler.is_in_order = is_in_order
    await handler.deliver(batches_of(events, 1))
    before = await store.timers(handler.stream)
    await handler.deliver(batches_of(events, 1))
    assert await store.timers(handler.stream) == before


@pytest.mark.parametrize("has_stable_ids", [True, False], ids=["derived ids", "random ids"])
@pytest.mark.parametrize("size", [1, 1000])
async def test_a_long_batch_that_has_failed_is_completed(store, size, has_stable_ids):
    handler, events = Watched(store, has_stable_ids=has_stable_ids), events_of(OPEN * (COUNT + 2))
    handler.appends_left = COUNT
    with suppress(Crash):
        await handler.deliver([events])
    handler.appends_left, handler.seen = -1, set()
    await handler.deliver(batches_of(events, size))
    assert handler.seen == set(range(COUNT if has_stable_ids else 1, COUNT + 3))
    assert await handler.pending() == [COUNT + 2]


@pytest.mark.parametrize("partitions", [(0, None), (None, 0)], ids=["to ordered", "from ordered"])
async def test_a_change_of_order_sets_no_replaced_timer_again(store, partitions):
    handler = Watched(store)
    events = [each._replace(timestamp_us=each.position) for each in events_of(OPEN * (COUNT + 1))]
    for handler.partition, some in zip(partitions, (events[:-1], events), strict=True):
        handler.seen.clear()
        await handler.deliver(batches_of(some, 50))
    assert handler.seen == {COUNT, COUNT + 1}


async def test_a_retry_may_cancel_the_timer_that_its_failed_attempt_has_set(store):
    handler, events = Watched(store, is_batch=False), events_of(OPEN * COUNT)
    await handler.deliver([*batches_of(events, 1), [events[-1]._replace(type=CLOSE)]])
    assert await handler.pending() == []
