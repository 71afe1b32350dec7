"""`update`: what it retries, and what it must not."""

import asyncio
from datetime import timedelta

import pytest

from allsource import (
    ConditionFailed,
    InvalidRequest,
    Match,
    OutcomeUnknown,
    StreamAppend,
    Timer,
    WrongExpectedVersion,
)
from allsource.typed import Decision, Snapshots, Typed
from tests.support.snapshots import Sum
from tests.typed.orders import OrderPaid, order_types


@pytest.fixture
def orders(base):
    return Typed(base, order_types())


@pytest.fixture
def sums(orders):
    return Snapshots(orders, Sum, Sum.after)


async def amounts(orders, stream):
    return [value.amount for value, _ in await orders.read_stream(stream)]


async def test_concurrent_updates_each_decide_on_the_newest_state(orders, sums) -> None:
    def double(state):
        return OrderPaid(state.paid + 1) if state.paid < 15 else None

    results = await asyncio.gather(*[sums.update("order-1", double) for _ in range(8)])
    assert await amounts(orders, "order-1") == [1, 2, 4, 8]
    assert results.count(None) == 4


async def test_concurrent_updates_of_a_query_conflict_only_if_they_share_a_label(orders) -> None:
    calls = []

    def take(seat):
        def decide(taken):
            calls.append(seat)
            return None if taken else Decision(OrderPaid(1), labels=[seat])

        return decide

    seats = ["a", "a", "a", "b", "c"]
    results = await asyncio.gather(
        *[orders.update(f"{n}-{{show}}", Match([seat]), take(seat)) for n, seat in enumerate(seats)]
    )
    assert sorted(seat for seat, result in zip(seats, results, strict=True) if result) == ["a", "b", "c"]
    assert (calls.count("b"), calls.count("c")) == (1, 1)
    assert [event.stream async for _, event in orders.find(OrderPaid, labels=["b"])] == ["3-{show}"]


async def test_the_last_conflict_is_raised(orders, sums) -> None:
    async def overtaken(state):
        await orders.append("order-{t}", OrderPaid(1), labels=["x"])
        return OrderPaid(100)

    with pytest.raises(WrongExpectedVersion):
        await sums.update("order-{t}", overtaken, attempts=3)
    with pytest.raises(ConditionFailed):
        await orders.update("order-{t}", [Match(["x"])], overtaken, attempts=2)
    assert await amounts(orders, "order-{t}") == [1] * 5


async def test_a_conflict_inside_the_decision_is_not_retried(orders, sums) -> None:
    calls = []

    async def decide(state):
        calls.append(state)
        await orders.append("other", OrderPaid(1), 7)

    with pytest.raises(WrongExpectedVersion):
        await sums.update("order-1", decide)
    assert len(calls) == 1


async def test_an_unknown_outcome_is_not_decided_again(allsource_node) -> None:
    async with allsource_node.client(timeout_s=60) as client:
        orders = Typed(client, order_types())
        append = client.append

        async def stored_but_unconfirmed(*arguments, **options):
            await append(*arguments, **options)
            raise OutcomeUnknown("no response")

        client.append = stored_but_unconfirmed
        with pytest.raises(OutcomeUnknown):
            await Snapshots(orders, Sum, Sum.after).update("order-1", lambda state: OrderPaid(1))
        assert await amounts(orders, "order-1") == [1]


async def test_a_decision_sets_timers_and_metadata(orders, sums) -> None:
    timer = Timer("late", timedelta(0), orders.types.to_event(OrderPaid(2)))
    await sums.update(
        "order-1", lambda state: Decision(OrderPaid(1), timers=[timer], metadata={"by": "ada"})
    )
    async with orders.subscribe(OrderPaid, prefix=["order-", "other-"], ordered=True) as payments:
        received = aiter(payments)
        first, second = await anext(received), await anext(received)
        await received.aclose()
    assert (first.event.metadata_json(), second.value) == ({"by": "ada"}, OrderPaid(2))


async def test_a_part_keeps_its_labels(orders) -> None:
    await orders.append_many([StreamAppend("a{t}", OrderPaid(1), labels=["x"]), ("b{t}", OrderPaid(2), 0)])
    assert [value async for value, _ in orders.find(labels=["x"])] == [OrderPaid(1)]


async def test_a_query_needs_a_tag(orders) -> None:
    with pytest.raises(InvalidRequest):
        await orders.update("order-1", [Match(["x"])], lambda values: OrderPaid(1))
