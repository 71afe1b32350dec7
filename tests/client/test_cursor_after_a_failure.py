"""After the block, a cursor is before an event whose reader failed, and otherwise after it."""

from contextlib import nullcontext, suppress

import pytest

from allsource import NewEvent
from allsource.testing import allsource_node
from allsource.typed import Typed, UnreadableEvent
from tests.support.nodes import until_caught_up
from tests.typed.orders import order_types

__all__ = ["allsource_node"]

PAID = [NewEvent.json("OrderPaid", {"amount": amount}) for amount in range(4)]


async def versions_after(client, cursor, **selection):
    async with client.subscribe(after=cursor, **selection) as subscription:
        events, _ = await until_caught_up(subscription)
    return [event.version for event in events]


@pytest.mark.parametrize("is_typed", [False, True])
@pytest.mark.parametrize("selection", [{"stream": "s"}, {"ordered": True}])
@pytest.mark.parametrize(("fails", "rest"), [(True, [2, 3, 4]), (False, [3, 4])])
async def test_a_loop_that_ends_at_an_event(allsource_node, is_typed, selection, fails, rest):
    async with allsource_node.client(timeout_s=60) as client:
        await client.append("s", PAID)
        subscription = (Typed(client, order_types()) if is_typed else client).subscribe(**selection)
        with pytest.raises(KeyError) if fails else nullcontext():
            async with subscription:
                async for given in subscription:
                    if (given.event if is_typed else given).version == 2:
                        if fails:
                            raise KeyError
                        break
        assert await versions_after(client, subscription.cursor, **selection) == rest


@pytest.mark.parametrize("is_typed", [False, True])
async def test_a_loop_that_fails_at_a_batch(allsource_node, is_typed):
    async with allsource_node.client(timeout_s=60) as client:
        await client.append("s", PAID[:2])
        subscription = (Typed(client, order_types()) if is_typed else client).subscribe(stream="s")
        with suppress(KeyError):
            async with subscription:
                batches = subscription.batches()
                await anext(batches)
                await client.append("s", PAID[2:])
                assert (await anext(batches)).events
                raise KeyError
        assert await versions_after(client, subscription.cursor, stream="s") == [3, 4]


async def test_an_error_of_the_subscription_repeats_no_finished_event(allsource_node):
    async with allsource_node.client(timeout_s=60) as client:
        await client.append("s", [*PAID[:2], NewEvent.json("OrderPaid", "nonsense")])
        subscription = Typed(client, order_types()).subscribe(stream="s")
        with suppress(UnreadableEvent):
            async with subscription:
                async for _ in subscription:
                    pass
        assert await versions_after(client, subscription.cursor, stream="s") == [3]


@pytest.mark.parametrize(("fails", "following"), [(True, 2), (False, 3)])
def test_a_blocking_loop_that_ends_at_an_event(allsource_node, fails, following):
    with allsource_node.blocking_client(timeout_s=60) as client:
        client.append("s", PAID)
        with suppress(KeyError), client.subscribe(stream="s") as subscription:
            next(event for event in subscription if event.version == 2)
            if fails:
                raise KeyError
        with client.subscribe(stream="s", after=subscription.cursor) as rest:
            assert next(iter(rest)).version == following


@pytest.mark.parametrize("is_typed", [False, True])
async def test_a_cursor_that_is_saved_around_the_loop(allsource_node, is_typed):
    async with allsource_node.client(timeout_s=60) as client:
        await client.append("s", PAID)
        async with (Typed(client, order_types()) if is_typed else client).subscribe(stream="s") as events:
            try:
                async for given in events:
                    if (given.event if is_typed else given).version == 2:
                        raise KeyError
                    try:
                        raise LookupError
                    except LookupError:  # the loop goes on, so its event is finished
                        inside = events.cursor
            except KeyError:
                around = events.cursor
        for cursor in (inside, around):
            assert await versions_after(client, cursor, stream="s") == [2, 3, 4]


def test_a_blocking_loop_inside_an_except_clause(allsource_node):
    with allsource_node.blocking_client(timeout_s=60) as client:
        client.append("s", PAID)
        try:
            raise LookupError
        except LookupError:
            with client.subscribe(stream="s") as events:
                next(iter(events))
                finished = events.cursor
                try:
                    for _ in events:
                        raise KeyError from None
                except KeyError:
                    assert events.cursor == finished
                assert next(iter(events)).version == 3  # reading the cursor has changed nothing
        with client.subscribe(stream="s", after=finished) as rest:
            assert next(iter(rest)).version == 2
