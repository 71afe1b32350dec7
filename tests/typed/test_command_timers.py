"""A command sets timers with typed values, and clears those that are still pending."""

from datetime import timedelta

import pytest

from allsource import (
    EventIdConflict,
    InvalidRequest,
    Match,
    OutcomeUnknown,
    StreamAppend,
    Timer,
    TimerFired,
    open_repository,
)
from allsource.typed import Aggregate, Decision, Typed
from tests.support.snapshots import Sum
from tests.support.stores import new_store, on_a_node
from tests.typed.orders import OrderPaid, order_types

__all__ = ["new_store"]

STREAM = "order-{t}"
FEE = Timer("fee", timedelta(days=30), OrderPaid(100))


@pytest.fixture
async def orders(new_store):
    with new_store(partitions=1) as store:
        async with store.client(timeout_s=60) as client:
            yield Typed(client, order_types())


@pytest.fixture
def sums(orders):
    return Aggregate(orders, Sum, Sum.after)


async def fire_reminder(orders):
    await orders.append_many(
        [StreamAppend(STREAM, [], timers=[Timer("reminder", timedelta(0), OrderPaid(10))])]
    )
    async with orders.subscribe(stream=STREAM) as payments:
        await anext(received := aiter(payments))
        await received.aclose()


async def test_clear_timers_cancels_the_pending_timers_and_ignores_the_others(orders, sums):
    await fire_reminder(orders)
    names = ["reminder", "fee", "never set"]
    for values, key in [(OrderPaid(1), None), (OrderPaid(1), "k"), ([], None)]:
        await sums.update(STREAM, lambda _: Decision([], timers=[FEE]))
        assert [orders.types.to_value(each.event) for each in await orders.base.timers(STREAM)] == [
            FEE.event
        ]
        await sums.update(STREAM, lambda _, v=values: Decision(v, clear_timers=names), key=key, attempts=1)
        assert await orders.base.timers(STREAM) == []
    assert await sums.update(STREAM, lambda _: Decision([], clear_timers=["reminder"])) is None
    with pytest.raises(TimerFired, match="clear_timers"):
        await sums.update(STREAM, lambda _: Decision([], cancel_timers=["reminder"], clear_timers=names))
    with pytest.raises(InvalidRequest, match="clear_timers"):
        await sums.update(STREAM, lambda _: Decision([], clear_timers="fee"))
    assert await sums.load(STREAM) == (Sum(12), 3)


@pytest.mark.parametrize("query", [None, Match()])
@pytest.mark.parametrize("values", [OrderPaid(1), []])
async def test_a_command_decides_again_if_a_timer_fires_after_the_load(orders, sums, values, query):
    states = []

    async def decide(state):
        states.append(state)
        if len(states) == 1:
            await fire_reminder(orders)
        return Decision(values, clear_timers=["reminder"])

    await (orders.update(STREAM, query, decide) if query else sums.update(STREAM, decide))
    assert states == ([[], [OrderPaid(10)]] if query else [Sum(0), Sum(10)])


async def test_a_decision_with_a_stored_event_is_a_retry_unless_it_would_leave_a_timer_pending(
    orders, sums
):
    await fire_reminder(orders)
    await orders.append(STREAM, [], timers=[FEE])
    event = orders.types.to_event(OrderPaid(1))
    for is_retry in (False, True):
        result = await sums.update(STREAM, lambda _: Decision(event, clear_timers=["reminder"]))
        assert result.duplicate == is_retry
    with pytest.raises(EventIdConflict):
        await sums.update(STREAM, lambda _: Decision(event, clear_timers=["reminder", "fee"]))


@on_a_node
async def test_a_key_resolves_an_unknown_outcome_with_the_same_timers(orders, sums, monkeypatch):
    await fire_reminder(orders)
    append, sent = orders.base.append, []

    async def loses_every_other_request(*arguments, **options):
        sent.append(options["timers"])
        if len(sent) % 2:
            raise OutcomeUnknown("no response")
        return await append(*arguments, **options)

    monkeypatch.setattr(orders.base, "append", loses_every_other_request)
    await sums.update(
        STREAM, lambda _: Decision(OrderPaid(1), timers=[FEE], clear_timers=["reminder"]), key="k"
    )
    assert sent[::2] == sent[1::2]
    assert await sums.load(STREAM) == (Sum(11), 2)


@pytest.mark.parametrize(
    ("decision", "arguments"),
    [
        (Decision(OrderPaid(1), timers=[FEE], metadata={"a": 1}), {"key": "k", "fingerprint": "f"}),
        (Decision([], timers=[FEE]), {}),
        (Decision([], clear_timers=["fee"], metadata={"a": 1}), {}),
        (None, {"key": "k"}),
    ],
)
async def test_a_command_whose_arguments_have_their_effect_is_accepted(decision, arguments):
    async with open_repository("memory://") as events:
        sums = Aggregate(Typed(events, order_types()), Sum, Sum.after)
        await sums.update(STREAM, lambda _: decision, **arguments)
        assert len(await events.timers(STREAM)) == len(decision.timers if decision else ())


async def test_an_append_of_timers_alone_gives_them_its_metadata():
    async with open_repository("memory://") as events:
        orders, timers = Typed(events, order_types()), StreamAppend(STREAM, [], timers=[FEE])
        sums = Aggregate(orders, Sum, Sum.after)

        async def metadata():
            return [timer.event.metadata for timer in await events.timers(STREAM)]

        await orders.append_many([timers, ("other-{t}", OrderPaid(1), "any")], metadata={"a": 0})
        assert await metadata() == [b""]
        await orders.append_many([timers], metadata={"a": 1})
        assert await metadata() == [b'{"a":1}']
        for number, key in [(2, None), (3, "k")]:
            decision = Decision([], timers=[FEE], metadata={"a": number})
            await sums.update(STREAM, lambda _, decision=decision: decision, key=key)
            assert await metadata() == [b'{"a":%d}' % number]
