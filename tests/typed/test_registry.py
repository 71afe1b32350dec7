"""Event types: registration, upcasting of old data, and inconsistent definitions."""

import json
import pickle
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import attrs
import pytest

from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import JSON, NewEvent
from allsource.typed import EventTypes, UnreadableEvent
from tests.typed.orders import OrderPaid, OrderPlaced, order_types


def old(type_: str, data: Any, metadata: Any = None) -> NewEvent:
    return NewEvent.json(type_, data, metadata)


def test_the_version_is_stored_in_the_metadata_from_version_2_on() -> None:
    types = order_types()
    first, second = types.to_event(OrderPaid(1)), types.to_event(OrderPlaced(1, "USD"), {"a": 1})
    assert first.metadata == b""
    assert json.loads(second.metadata) == {"schema_version": 2, "a": 1}
    with pytest.raises(InvalidRequest, match="must not hold 'schema_version'"):
        types.to_event(OrderPaid(1), {"schema_version": 3})


@pytest.mark.parametrize(
    "event",
    [
        old("OrderPlaced", {"total": 5}),
        old("OrderPlaced", {"total": 5}, {"schema_version": 1, "user": "ada"}),
        NewEvent("OrderPlaced", b'{"total":5}', b"schema_version, but no JSON"),
        NewEvent("OrderPlaced", b'{"total":5}', b'["schema_version"]'),
        old("OrderPlaced", {"total": 5, "currency": "EUR"}, {"schema_version": 2}),
        old("OrderCreated", {"sum": 5}),
    ],
)
def test_old_events_are_upcast(event: NewEvent) -> None:
    assert order_types().to_value(event) == OrderPlaced(5, "EUR")


@pytest.mark.parametrize(
    ("event", "why"),
    [
        (old("Shipped", 1), "no class is registered"),
        (old("OrderPlaced", {}, {"schema_version": 3}), "has version 3, and this program knows 2"),
        (old("OrderPlaced", {}, {"schema_version": "2"}), "schema_version is invalid"),
        (old("OrderPlaced", {}, {"schema_version": 0}), "schema_version is invalid"),
        (old("OrderCreated", {}), r"without_its_old_name failed with KeyError\('sum'\)"),
        (old("OrderPlaced", {"total": "x"}), "its data is not a valid OrderPlaced"),
    ],
)
def test_an_event_that_cannot_be_read_says_why(event: NewEvent, why: str) -> None:
    with pytest.raises(UnreadableEvent, match=why) as caught:
        order_types().to_value(event)
    assert caught.value.event is event
    copied = pickle.loads(pickle.dumps(caught.value))  # as from a process pool
    assert (copied.event, copied.message) == (event, caught.value.message)


def test_an_upcaster_must_return_json() -> None:
    types: EventTypes[OrderPaid] = EventTypes()
    types.register("OrderPaid", version=2)(OrderPaid)
    types.upcast("OrderPaid", 1)(lambda data: {"amount": object()})
    with pytest.raises(UnreadableEvent, match="what the upcasters made is not JSON"):
        types.to_value(old("OrderPaid", {}))


def test_types_for_reads_include_the_former_names() -> None:
    types = order_types()
    assert types.event_types() == ("OrderCreated", "OrderPaid", "OrderPlaced")
    assert types.event_types(OrderPlaced) == ("OrderCreated", "OrderPlaced")
    with pytest.raises(InvalidRequest, match="str is not registered"):
        types.event_types(str)  # type: ignore[arg-type]


def test_a_type_and_a_class_are_registered_once_and_only_before_the_first_use() -> None:
    types = order_types()
    with pytest.raises(InvalidRequest, match="'OrderPaid' is registered already, for OrderPaid"):
        types.register("OrderPaid")(int)
    with pytest.raises(InvalidRequest, match="OrderPaid is registered already, as 'OrderPaid'"):
        types.register("Paid")(OrderPaid)
    with pytest.raises(InvalidRequest, match="an upcaster from OrderPlaced version 1 already"):
        types.upcast("OrderPlaced", 1)(dict)
    types.to_event(OrderPaid(1))
    with pytest.raises(InvalidRequest, match="closed: import every module"):
        types.register("Paid")
    with pytest.raises(InvalidRequest, match="closed: import every module"):
        types.upcast("Paid", 1)


@dataclass
class A:
    pass


@dataclass
class B:
    pass


Build = Callable[[EventTypes[Any]], object]


def test_types_without_a_class_are_upcast_to_an_ignored_type() -> None:
    types: EventTypes[A] = EventTypes()
    types.register("Ignored")(A)
    for former in ("Flagged", "Counted"):
        types.upcast(former, 1, to=("Ignored", 1))(lambda data: data)
    assert types.to_value(old("Flagged", {"by": "ada"})) == A()
    assert types.to_value(old("Counted", {"number": 5})) == A()


early: EventTypes[Any] = EventTypes()


@dataclass(slots=True)
@early.register("Slots")
class Slots:
    total: int


early_attrs: EventTypes[Any] = EventTypes()


@attrs.define
@early_attrs.register("Attrs")
class Attrs:
    total: int


@pytest.mark.parametrize(("types", "cls"), [(early, Slots), (early_attrs, Attrs)])
def test_a_class_must_be_registered_after_decorators_that_replace_it(
    types: EventTypes[Any], cls: type[Any]
) -> None:
    with pytest.raises(InvalidRequest, match=f"{cls.__name__} was registered before it was complete"):
        types.close()
    later: EventTypes[Any] = EventTypes()
    later.register("T")(cls)
    assert type(later.to_value(NewEvent.json("T", {"total": 5}))) is cls


def lift(*steps: tuple[str, int, tuple[str, int] | None]) -> Build:
    return lambda types: [types.upcast(type_, version, to=to)(dict) for type_, version, to in steps]


@pytest.mark.parametrize(
    ("build", "fault"),
    [
        (lift(), "there is no upcaster from A version 1; there is no upcaster from A version 2"),
        (lift(("A", 2, None)), "there is no upcaster from A version 1"),
        (lift(("A", 1, None), ("A", 2, None), ("A", 3, None)), "from A version 3 is never used"),
        (lift(("A", 1, None), ("A", 2, ("A", 1))), "from A version 1 form a cycle"),
        (lift(("A", 1, None), ("A", 2, None), ("C", 1, ("D", 1)), ("D", 1, ("C", 1))), "form a cycle"),
        (lift(("A", 1, None), ("A", 2, None), ("C", 1, None)), "C version 1 end at C version 2, which"),
        (lift(("A", 1, None), ("A", 2, ("B", 2))), "end at B version 2, which has no class"),
        (lift(("A", 1, None), ("A", 2, None), ("C", 2, ("B", 1))), "no upcaster from C version 1"),
    ],
)
def test_incomplete_upcaster_chains_are_detected_on_close(build: Build, fault: str) -> None:
    types: EventTypes[Any] = EventTypes()
    types.register("A", version=3)(A)
    types.register("B")(B)
    build(types)
    with pytest.raises(InvalidRequest, match=fault):
        types.close()


def test_binary_data_is_not_upcast() -> None:
    class Codec:
        encoding = 1

        def encode(self, value: A) -> bytes:
            return b""

        def decode(self, data: bytes) -> A:
            return A()

    types: EventTypes[A] = EventTypes()
    types.register("A", version=2, codec=Codec())(A)
    types.upcast("A", 1)(dict)
    with pytest.raises(InvalidRequest, match="the data of A is binary"):
        types.close()
    assert JSON == 0
