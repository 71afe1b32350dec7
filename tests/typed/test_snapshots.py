"""Snapshots: what a load reads, when a snapshot is taken, and when one is ignored."""

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import pydantic
import pytest

from allsource import open_repository
from allsource.client import Event, InvalidRequest, NewEvent, NotFound, Unavailable, WrongExpectedVersion
from allsource.storage.model.answers import StreamAppend
from allsource.typed import Loaded, Snapshots, Typed
from allsource.typed.bases import PAGE, Base, append
from allsource.typed.codecs import codec_for
from tests.support.snapshots import Sum, counting
from tests.typed.orders import OrderEvent, OrderPaid, order_types

pytestmark = pytest.mark.usefixtures("no_stream_is_short")


@pytest.fixture
def orders(base: Base) -> Typed[OrderEvent]:
    return Typed(base, order_types())


@pytest.mark.parametrize("stream", ["order-1", "{tag}order", "x" * 128])
async def test_only_events_after_the_newest_snapshot_are_read(
    orders: Typed[OrderEvent], stream: str
) -> None:
    sums = Snapshots(orders, Sum, Sum.after, schema_version=1, every=3)
    assert await sums.load(stream) == Loaded(Sum(0), 0)
    await orders.append(stream, [OrderPaid(1), OrderPaid(2)], 0)
    assert await sums.load(stream) == Loaded(Sum(3), 2)
    with pytest.raises(NotFound):  # two events are too few for a snapshot
        await orders.base.read_stream(sums.stream_of(stream))
    await orders.append(stream, OrderPaid(3), 2)
    assert await sums.load(stream) == Loaded(Sum(6), 3)
    await orders.append(stream, OrderPaid(4), 3)
    with counting(orders) as seen:
        assert await sums.load(stream) == Loaded(Sum(10), 4)
    assert seen == [4]


def doubled(state: Sum, event: OrderEvent) -> Sum:
    return state.after(event).after(event)


async def test_a_changed_evolve_takes_effect_without_a_schema_version(orders: Typed[OrderEvent]) -> None:
    count = PAGE + 1
    await orders.append("s", [OrderPaid(1)] * count)
    before = Snapshots(orders, Sum, Sum.after)
    assert await before.load("s") == Loaded(Sum(count), count)
    assert not await orders.base.list_streams(prefix="snapshots-")
    versioned = Snapshots(orders, Sum, Sum.after, schema_version=1)
    await versioned.load("s")
    with counting(orders) as seen:
        assert await versioned.load("s") == Loaded(Sum(count), count)
    assert seen == []
    for after in (Snapshots(orders, Sum, doubled), Snapshots(orders, Sum, doubled, schema_version=2)):
        assert await after.load("s") == Loaded(Sum(2 * count), count)


async def test_two_aggregates_of_one_class_share_no_snapshot(orders: Typed[OrderEvent]) -> None:
    await orders.append("s", [OrderPaid(1)] * 3)
    for evolve, total in 2 * [(Sum.after, 3), (doubled, 6)]:
        sums = Snapshots(orders, Sum, evolve, schema_version=1, every=2)
        assert await sums.load("s") == Loaded(Sum(total), 3)


async def test_what_needs_snapshots_is_rejected_without_a_schema_version(orders: Typed[OrderEvent]) -> None:
    await orders.append("s", OrderPaid(1))
    for argument in ({"every": 10}, {"codec": codec_for(Sum)}):
        with pytest.raises(InvalidRequest, match="schema_version=1"):
            Snapshots(orders, Sum, Sum.after, **argument)
    sums = Snapshots(orders, Sum, Sum.after, every=0)
    with pytest.raises(InvalidRequest, match="schema_version=1"):
        await sums.take("s")
    with pytest.raises(InvalidRequest, match="schema_version=1"):
        sums.stream_of("s")
    assert await sums.load("s") == Loaded(Sum(1), 1)


async def test_a_state_without_snapshots_needs_no_codec(orders: Typed[OrderEvent]) -> None:
    class Plain:
        pass

    await orders.append("s", OrderPaid(1))
    states = Snapshots(orders, Plain, lambda state, _: state)
    assert (await states.load("s")).version == 1
    await states.delete("s")


async def test_an_old_and_a_new_schema_have_their_own_snapshots(orders: Typed[OrderEvent]) -> None:
    await orders.append("s", [OrderPaid(1), OrderPaid(2)])
    old = Snapshots(orders, Sum, Sum.after, schema_version=1, every=0)
    assert await old.take("s") == Loaded(Sum(3), 2)
    double = Snapshots(
        orders, Sum, lambda state, event: state.after(event).after(event), schema_version=2, every=0
    )
    assert await double.load("s") == Loaded(Sum(6), 2)
    await double.take("s")
    with counting(orders) as seen:
        assert await double.load("s") == Loaded(Sum(6), 2)
        assert seen == []
        assert await old.load("s") == Loaded(Sum(3), 2)
        assert seen == []  # the new schema has not replaced the old snapshot


async def test_a_snapshot_is_taken_only_once_per_version(orders: Typed[OrderEvent]) -> None:
    sums = Snapshots(orders, Sum, Sum.after, schema_version=1, every=0)
    with pytest.raises(NotFound, match="no stream 's'"):
        await sums.take("s")
    await orders.append("s", OrderPaid(1))
    await sums.take("s")
    await sums.take("s")  # this version already has a snapshot
    kept = sums.stream_of("s")
    assert len(await _events(orders.base.read_stream, kept)) == 1
    now = await sums._loader._current("s")
    await orders.append("s", OrderPaid(1))
    await sums.take("s")
    assert now.last is not None
    with pytest.raises(WrongExpectedVersion):
        await sums._loader._save("s", now)


async def test_a_snapshot_that_cannot_be_read_costs_only_time(
    orders: Typed[OrderEvent], caplog: pytest.LogCaptureFixture
) -> None:
    sums = Snapshots(orders, Sum, Sum.after, schema_version=1, every=0)
    await orders.append("s", OrderPaid(1))
    kept = sums.stream_of("s")
    for metadata in (b"", b'{"version":1,"event_id":""}'):
        strange = NewEvent("Snapshot", b'"no sum"', metadata)
        await append(orders.base, [StreamAppend(kept, strange)], None, ())
        assert await sums.load("s") == Loaded(Sum(1), 1)
        assert "the newest snapshot of s cannot be read" in caplog.text
        caplog.clear()


async def test_a_snapshot_that_its_class_rejects_costs_only_time(orders: Typed[OrderEvent]) -> None:
    """The class has gained a validation rule, but `schema_version` was not increased."""
    rule = {"most": 5}

    @dataclass(frozen=True)
    class Limited(Sum):
        def __post_init__(self) -> None:
            assert self.paid <= rule["most"]

    sums = Snapshots(
        orders, Limited, lambda state, event: Limited(min(5, rule["most"])), schema_version=1, every=0
    )
    await orders.append("s", OrderPaid(5))
    assert await sums.take("s") == Loaded(Limited(5), 1)
    rule["most"] = 4
    assert await sums.load("s") == Loaded(Limited(4), 1)


async def test_a_snapshot_of_lost_events_is_ignored() -> None:
    """The stream's partition was restored from an older backup than the snapshot's, and then diverged."""
    async with open_repository("memory://") as events, open_repository("memory://") as restored:
        sums = Snapshots(Typed(events, order_types()), Sum, Sum.after, schema_version=1, every=0)
        await sums._events.append("s", [OrderPaid(1), OrderPaid(2)])
        await sums.take("s")
        snapshot = (await events.read_stream(sums.stream_of("s")))[0]
        again = Snapshots(Typed(restored, order_types()), Sum, Sum.after, schema_version=1, every=0)
        await restored.append_to_stream(sums.stream_of("s"), NewEvent.again(snapshot))
        assert await again.load("s") == Loaded(Sum(0), 0)
        await again._events.append("s", OrderPaid(5))
        assert await again.load("s") == Loaded(Sum(5), 1)
        await again._events.append("s", [OrderPaid(5), OrderPaid(5)])
        assert await again.load("s") == Loaded(Sum(15), 3)


async def test_a_failed_snapshot_is_logged_and_the_state_still_loads(
    orders: Typed[OrderEvent], caplog: pytest.LogCaptureFixture
) -> None:
    class Own(Sum):
        """A class is reported once in a process."""

    def wrongly(state: Own, event: OrderEvent) -> Own:
        return Own("a dataclass takes it")  # type: ignore[arg-type]

    await orders.append("s", OrderPaid(1))
    sums = Snapshots(orders, Own, wrongly, schema_version=1, every=1)
    caplog.set_level(logging.WARNING)
    assert (await sums.load("s")).version == 1
    assert "this Own cannot be stored" in caplog.text
    with pytest.raises(InvalidRequest, match="this Own cannot be stored"):
        await sums.take("s")


async def test_a_state_loads_while_its_snapshots_are_unavailable(
    orders: Typed[OrderEvent], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Snapshots are in a different partition from their stream."""
    sums = Snapshots(orders, Sum, Sum.after, schema_version=1, every=1)
    await orders.append("s", [OrderPaid(1), OrderPaid(2)])
    await sums.take("s")
    read, kept = orders.base.read_stream, sums.stream_of("s")

    async def without_snapshots(stream: str, **options: Any) -> Any:
        if stream == kept:
            raise Unavailable("nobody leads its partition")
        return await read(stream, **options)

    with monkeypatch.context() as away:
        away.setattr(orders.base, "read_stream", without_snapshots)
        assert await sums.load("s") == Loaded(Sum(3), 2)
        assert "the newest snapshot of s cannot be read: nobody leads" in caplog.text
        assert len(await _events(read, kept)) == 1  # without waiting for a snapshot
        await orders.append("s", OrderPaid(3))
        assert await sums.take("s") == Loaded(Sum(6), 3)
    with counting(orders) as seen:
        assert await sums.load("s") == Loaded(Sum(6), 3)
    assert seen == []


async def _events(read_stream: Callable[[str], Awaitable[Any]], stream: str) -> list[Event]:
    page = await read_stream(stream)
    return page if isinstance(page, list) else page.events


async def test_classes_with_the_same_name_have_separate_snapshots(orders: Typed[OrderEvent]) -> None:
    """A class whose fields have defaults would decode any other class's snapshot."""
    sums = Snapshots(orders, Sum, Sum.after, schema_version=1, every=0)

    def local() -> type:
        @dataclass
        class Sum:
            events: int = 0

        return Sum

    Count = local()
    counts = Snapshots(
        orders, Count, lambda state, event: Count(state.events + 1), schema_version=1, every=0
    )
    await orders.append("s", [OrderPaid(5), OrderPaid(5)])
    await sums.take("s")
    assert await counts.load("s") == Loaded(Count(2), 2)


T = TypeVar("T")


@dataclass(frozen=True)
class Newest(Generic[T]):  # noqa: UP046 (as applications declare it)
    value: T | None = None


async def test_a_state_may_be_of_a_generic_class(orders: Typed[OrderEvent]) -> None:
    def after(state: Newest[Any], event: OrderEvent) -> Newest[Any]:
        return Newest(event)

    payments = Snapshots(orders, Newest[OrderPaid], after, schema_version=1, every=0)
    await orders.append("s", OrderPaid(5))
    await payments.take("s")
    with counting(orders) as seen:
        assert await payments.load("s") == Loaded(Newest(OrderPaid(5)), 1)
    assert seen == []
    assert payments.stream_of("s") != Snapshots(orders, Newest[int], after, schema_version=1).stream_of("s")


class Model(pydantic.BaseModel):
    """Its private attributes are not in its JSON."""

    count: int = 0
    _paid: int = pydantic.PrivateAttr(default=0)

    def after(self, event: OrderEvent) -> Model:
        next_one = type(self)(count=self.count + 1)
        next_one._paid = self._paid + (event.amount if isinstance(event, OrderPaid) else 0)
        return next_one


async def test_a_state_that_does_not_round_trip_is_not_stored(
    orders: Typed[OrderEvent], caplog: pytest.LogCaptureFixture
) -> None:
    await orders.append("s", [OrderPaid(1), OrderPaid(2)])

    class Own(Model):
        """A class is reported once in a process."""

    sums = Snapshots(orders, Own, Own.after, schema_version=1, every=1)
    for _ in range(2):
        assert (await sums.load("s")).state._paid == 3
    assert "this Own cannot be stored: _paid" in caplog.text
    with pytest.raises(InvalidRequest, match="_paid"):
        await sums.take("s")
