"""`Typed` offers the same calls and results on a client and on a repository."""

from dataclasses import make_dataclass

import pytest

from allsource.client import (
    BlockingClient,
    InvalidRequest,
    Mark,
    NewEvent,
    NotFound,
    WrongExpectedVersion,
)
from allsource.repository import BlockingRepository
from allsource.storage.model.reads.pages import TYPES_MAX
from allsource.typed import Typed, UnreadableEvent, bases
from allsource.typed.bases import Base
from tests.typed.orders import OrderEvent, OrderPaid, OrderPlaced, order_types


@pytest.fixture
def orders(base: Base) -> Typed[OrderEvent]:
    return Typed(base, order_types())


async def test_values_round_trip(orders: Typed[OrderEvent]) -> None:
    placed, paid = OrderPlaced(42, "EUR"), OrderPaid(40)
    await orders.append("order-1", placed, "no_stream")
    await orders.append("order-1", [paid, OrderPaid(2)], 1, metadata={"user": "ada"})
    found = await orders.read_stream("order-1")
    assert [one.value for one in found] == [placed, paid, OrderPaid(2)]
    assert [one.event.version for one in found] == [1, 2, 3]
    assert found[1].event.metadata_json() == {"user": "ada"}
    with pytest.raises(WrongExpectedVersion):
        await orders.append("order-1", paid, 1)


async def test_reads_span_many_pages_in_both_directions(
    orders: Typed[OrderEvent], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("allsource.typed.bases.PAGE", 3)
    await orders.append("s", [OrderPaid(amount) for amount in range(1, 8)])
    assert [one.value async for one in orders.stream("s")] == [OrderPaid(n) for n in range(1, 8)]
    back = [one.event.version async for one in orders.stream("s", from_version=6, backward=True)]
    assert back == [6, 5, 4, 3, 2, 1]
    assert [one.event.version for one in await orders.read_stream("s", from_version=2, limit=5)] == [
        *range(2, 7)
    ]
    assert len(await orders.read_stream("s", limit=None)) == 7
    assert await orders.read_stream("s", from_version=8) == []
    with pytest.raises(NotFound):
        await orders.read_stream("nobody")
    with pytest.raises(InvalidRequest):
        await orders.read_stream("s", limit=0)


async def test_several_streams_tags_and_marks(orders: Typed[OrderEvent]) -> None:
    parts = [("{t}a", OrderPaid(1), "no_stream"), ("{t}b", [OrderPaid(2)], 0)]
    result = await orders.append_many(parts, expected_tag=0, marks=[Mark("m", 7, 1)])
    assert [part.stream for part in result.streams] == ["{t}a", "{t}b"]
    assert [one.value for one in await orders.read_stream("{t}b")] == [OrderPaid(2)]


async def test_an_event_made_once_is_stored_once(orders: Typed[OrderEvent]) -> None:
    event = orders.types.to_event(OrderPaid(1), {"user": "ada"})
    assert not (await orders.append("s", event)).duplicate
    assert (await orders.append("s", [event])).duplicate
    with pytest.raises(InvalidRequest, match="own metadata"):
        await orders.append("s", event, metadata={"user": "bob"})


async def test_a_value_that_is_not_an_event_is_rejected_before_anything_is_sent(
    orders: Typed[OrderEvent],
) -> None:
    for wrong in ("text", {"total": 5}, [OrderPaid(1), 5]):
        with pytest.raises(InvalidRequest, match=r"is not registered as an event: put @types\.register"):
            await orders.append("s", wrong)  # type: ignore[arg-type]
    with pytest.raises(InvalidRequest, match="events is empty"):
        await orders.append("s", [])
    with pytest.raises(NotFound):
        await orders.read_stream("s")
    with pytest.raises(InvalidRequest, match="must be a Client or an EventStreamRepository"):
        Typed(5, order_types())  # type: ignore[arg-type]


async def test_an_unknown_event_is_reported_with_its_stream_and_version(
    orders: Typed[OrderEvent], base: Base
) -> None:
    store = base.append_to_stream if hasattr(base, "append_to_stream") else base.append
    await store("s", NewEvent.json("Shipped"))
    with pytest.raises(UnreadableEvent, match=r"event 1 of stream 's' \(Shipped\): no class is registered"):
        await orders.read_stream("s")


async def test_a_stream_read_ends_although_its_reader_appends(
    orders: Typed[OrderEvent], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bases, "PAGE", 2)
    await orders.append("s", [OrderPaid(amount) for amount in range(5)])
    async for order in orders.stream("s"):
        assert order.event.version <= 6, "no page after the one that has what was the end"
        await orders.append("s", OrderPaid(0))
    assert order.event.version >= 5


async def test_a_subscription_yields_values_of_the_requested_classes(
    orders: Typed[OrderEvent], base: Base
) -> None:
    store = base.append_to_stream if hasattr(base, "append_to_stream") else base.append
    await orders.append("s", [OrderPlaced(1, "EUR"), OrderPaid(1)])
    await store("s", NewEvent.json("Shipped"))  # no class, so not requested
    await store("s", NewEvent.json("OrderCreated", {"sum": 2}))
    async with orders.subscribe(stream="s") as subscription:
        found = aiter(subscription)
        assert [(await anext(found)).value for _ in range(3)] == [
            OrderPlaced(1, "EUR"),
            OrderPaid(1),
            OrderPlaced(2, "EUR"),
        ]
        cursor = subscription.cursor
    await orders.append("s", [OrderPaid(3), OrderPlaced(4, "EUR")])
    async with orders.subscribe(OrderPlaced, stream="s", after=cursor) as subscription:
        async for batch in subscription.batches():
            if batch.events:
                break
        assert [one.value for one in batch.events] == [OrderPlaced(4, "EUR")]


async def test_an_application_may_have_more_types_than_a_node_filters_by(base: Base) -> None:
    types = order_types()
    for number in range(TYPES_MAX):
        types.register(f"Spare{number}")(make_dataclass(f"Spare{number}", []))
    orders = Typed(base, types)
    store = base.append_to_stream if hasattr(base, "append_to_stream") else base.append
    await orders.append("s", OrderPaid(1))
    await store("s", [NewEvent.json("Shipped"), NewEvent.json("Shipped")])
    await orders.append("s", OrderPaid(2))
    await store("s", NewEvent.json("Shipped"))
    async with orders.subscribe(prefix="s") as subscription:
        found = aiter(subscription)
        assert [(await anext(found)).value for _ in range(2)] == [OrderPaid(1), OrderPaid(2)]
        cursor = subscription.cursor
    await orders.append("s", OrderPaid(3))
    async with orders.subscribe(prefix="s", after=cursor) as subscription:
        assert (await anext(aiter(subscription))).value == OrderPaid(3)


async def test_a_subscription_continues_after_an_unreadable_event(
    orders: Typed[OrderEvent], base: Base
) -> None:
    store = base.append_to_stream if hasattr(base, "append_to_stream") else base.append
    await store("s", NewEvent.json("OrderPaid", "nonsense"))
    await orders.append("s", OrderPaid(1))
    async with orders.subscribe(stream="s") as subscription:
        for _ in range(2):
            with pytest.raises(UnreadableEvent, match="event 1 of stream 's'") as raised:
                await anext(aiter(subscription))
    async with orders.subscribe(stream="s", after=subscription.cursor) as subscription:
        with pytest.raises(UnreadableEvent, match="event 1 of stream 's'"):
            await anext(aiter(subscription))
    async with orders.subscribe(stream="s", after=raised.value.details["cursor"]) as subscription:
        assert (await anext(aiter(subscription))).value == OrderPaid(1)


async def test_batches_deliver_events_before_an_unreadable_one_and_continue_after_it(
    orders: Typed[OrderEvent], base: Base
) -> None:
    store = base.append_to_stream if hasattr(base, "append_to_stream") else base.append
    paid = [NewEvent.json("OrderPaid", {"amount": amount}) for amount in range(4)]
    await store("s", [*paid[:2], NewEvent.json("OrderPaid", "nonsense"), *paid[2:]])
    async with orders.subscribe(stream="s") as subscription:
        found = subscription.batches()
        before = await anext(found)
        assert ([one.value.amount for one in before.events], before.caught_up) == ([0, 1], False)
        for batches in (found, subscription.batches()):
            with pytest.raises(UnreadableEvent, match="event 3 of stream 's'") as raised:
                await anext(batches)
            assert subscription.cursor == before.cursor
    async with orders.subscribe(stream="s", after=raised.value.details["cursor"]) as subscription:
        assert [one.event.version for one in (await anext(subscription.batches())).events] == [4, 5]


def test_a_blocking_store_is_rejected_before_anything_is_appended() -> None:
    for blocking in (BlockingClient("127.0.0.1:1", secret="s"), BlockingRepository("memory://")):
        with pytest.raises(InvalidRequest, match="must be a Client or an EventStreamRepository, not"):
            Typed(blocking, order_types())  # type: ignore[arg-type]
