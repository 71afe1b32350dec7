"""A loop's body can read the cursor. Once the loop was left there, `cursor` offers both positions."""

import asyncio
from contextlib import aclosing, suppress

import pytest

from allsource import BlockingRepository, InvalidRequest, NewEvent, open_repository
from allsource.testing import allsource_node
from allsource.typed import Typed, UnreadableEvent
from tests.support.nodes import until_caught_up
from tests.typed.orders import order_types

__all__ = ["allsource_node"]

PAID = [NewEvent.json("OrderPaid", {"amount": amount}) for amount in range(4)]
AROUND_THE_SECOND = [[2, 3, 4], [3, 4]]


@pytest.fixture
async def store():
    async with open_repository("memory://") as store:
        await store.append("s", PAID)
        yield store


@pytest.fixture
def blocking():
    with BlockingRepository("memory://") as store:
        store.append("s", PAID)
        yield store


def offered(subscription):
    with pytest.raises(InvalidRequest) as left:
        _ = subscription.cursor
    return left.value.details["before"], left.value.details["after"]


async def versions_after(store, cursor, **selection):
    async with store.subscribe(after=cursor, **selection) as subscription:
        events, _ = await until_caught_up(subscription)
    return [event.version for event in events]


def first_after(store, cursor):
    with store.subscribe(stream="s", after=cursor) as rest:
        return next(iter(rest)).version


@pytest.mark.parametrize("is_typed", [False, True])
@pytest.mark.parametrize("selection", [{"stream": "s"}, {"ordered": True}])
@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("hold", [lambda events: events, aiter, lambda events: (e async for e in events)])
async def test_a_loop_that_is_left_at_an_event(store, is_typed, selection, fails, hold):
    async with (Typed(store, order_types()) if is_typed else store).subscribe(**selection) as events:
        held = hold(events)
        with suppress(KeyError):
            async for given in held:
                if (given.event if is_typed else given).version == 2:
                    if fails:
                        raise KeyError
                    break
        cursors = offered(events)
    assert offered(events) == cursors
    assert [await versions_after(store, cursor, **selection) for cursor in cursors] == AROUND_THE_SECOND


@pytest.mark.parametrize("error", [KeyError, KeyboardInterrupt])
@pytest.mark.parametrize("hold", [lambda events: events, iter, lambda events: (e for e in events)])
def test_a_blocking_loop_that_is_left_at_an_event(blocking, error, hold):
    with blocking.subscribe(stream="s") as events:
        held = hold(events)
        with suppress(error):
            for event in held:
                if event.version == 2:
                    raise error
        assert [first_after(blocking, cursor) for cursor in offered(events)] == [2, 3]


@pytest.mark.parametrize("is_typed", [False, True])
async def test_a_loop_that_is_left_at_a_batch(store, is_typed):
    async with (Typed(store, order_types()) if is_typed else store).subscribe(stream="s") as events:
        batches = events.batches()
        async for batch in batches:
            assert events.cursor == batch.cursor
            batch.events.clear()
            break
        rests = [await versions_after(store, cursor, stream="s") for cursor in offered(events)]
    assert rests == [[1, 2, 3, 4], []]


def test_an_ordered_batch_is_repeated_in_all_of_its_partitions(allsource_node):
    with allsource_node.blocking_client(timeout_s=60) as client:
        for number in range(8):
            client.append(f"s-{number}", PAID[:2])
        with client.subscribe(ordered=True) as events:
            batches = events.batches()
            for batch in batches:
                if len({event.partition for event in batch.events}) > 1:
                    break
                assert not batch.caught_up
            before, _ = offered(events)
        with client.subscribe(ordered=True, after=before) as events:
            assert [event for _, event in zip(batch.events, events, strict=False)] == batch.events


async def test_the_end_of_the_block_leaves_any_loop(store):
    async with store.subscribe(stream="s") as events:
        unread = aiter(events)
        for _ in range(2):
            await asyncio.wait_for(anext(unread), 60)
        inside = events.cursor
    assert offered(events)[1] == inside


def test_the_end_of_a_blocking_block_leaves_any_loop(blocking):
    with blocking.subscribe(stream="s") as events:
        next(numbered := enumerate(events))
    assert [first_after(blocking, cursor) for cursor in offered(events)] == [1, 2]
    del numbered


async def test_closing_the_iterator_leaves_the_loop(store):
    async with store.subscribe(stream="s") as events:
        async with aclosing(aiter(events)) as unread:
            await anext(unread)
        await unread.aclose()
        assert await versions_after(store, offered(events)[1], stream="s") == [2, 3, 4]


def test_the_body_reads_the_cursor_even_while_it_handles_an_error(blocking):
    with blocking.subscribe(stream="s") as events:
        next(earlier := iter(events))
        for number, event in enumerate(events, 2):
            earlier = None  # the release of another loop's iterator does not end this one
            try:
                raise LookupError(earlier)
            except LookupError:
                assert first_after(blocking, events.cursor) == event.version + 1 == number + 1
            if number == 3:
                events.close()
    assert first_after(blocking, events.cursor) == 4


def test_a_generator_passes_the_cursor_on(blocking):
    with blocking.subscribe(stream="s") as events:
        event, cursor = next((event, events.cursor) for event in events if event.version > 1)
    assert (event.version, first_after(blocking, cursor)) == (2, 3)


@pytest.mark.parametrize("is_typed", [False, True])
async def test_a_loop_that_ends_while_it_waits_has_finished(store, is_typed):
    async with (Typed(store, order_types()) if is_typed else store).subscribe(stream="s") as events:
        with suppress(TimeoutError):
            async with asyncio.timeout(60) as timeout:
                async for given in events:
                    if (given.event if is_typed else given).version == len(PAID):
                        timeout.reschedule(0)
    assert await versions_after(store, events.cursor, stream="s") == []


async def test_an_error_of_the_subscription_repeats_no_finished_event(store):
    await store.append("s", NewEvent.json("OrderPaid", "nonsense"))
    subscription = Typed(store, order_types()).subscribe(stream="s")
    with suppress(UnreadableEvent):
        async with subscription:
            async for _ in subscription:
                pass
    assert await versions_after(store, subscription.cursor, stream="s") == [5]
