"""A registry that does not take an event without a schema version for version 1."""

import json

import pytest

from allsource import Event, NewEvent
from allsource.storage.model.errors import InvalidRequest
from allsource.typed import UnreadableEvent
from tests.typed.orders import OrderPaid, OrderPlaced, order_types

CURRENT = {"total": 10, "currency": "USD"}


def stored(event, time_us=1):
    return Event("s", 1, 0, 1, time_us, event.id, event.type, event.data, event.metadata, event.encoding)


@pytest.mark.parametrize("metadata", [None, {"user": "ada"}, ["schema_version"]])
@pytest.mark.parametrize("type_", ["OrderPlaced", "OrderCreated", "OrderPaid"])
def test_an_event_without_a_version_is_rejected_with_the_remedies(type_, metadata):
    with pytest.raises(UnreadableEvent, match=r"--schema-version.*@types\.unversioned"):
        order_types(require_version=True).to_value(stored(NewEvent.json(type_, CURRENT, metadata)))


def test_an_unknown_type_is_reported_as_such():
    with pytest.raises(UnreadableEvent, match="no class"):
        order_types(require_version=True).to_value(NewEvent.json("Other", {}))


def test_every_registry_reads_what_a_strict_one_writes():
    event = order_types(require_version=True).to_event(OrderPaid(1))
    assert json.loads(event.metadata) == {"schema_version": 1}
    for is_strict in (False, True):
        assert order_types(require_version=is_strict).to_value(event) == OrderPaid(1)


def test_a_function_admits_the_events_of_an_earlier_registry():
    types, earlier = order_types(require_version=True), order_types().to_event(OrderPaid(1))
    types.unversioned(lambda event: 1 if event.timestamp_us < 100 else None)
    with pytest.raises(InvalidRequest):
        types.unversioned(lambda event: 1)
    assert types.to_value(stored(earlier, 99)) == OrderPaid(1)
    with pytest.raises(UnreadableEvent):
        types.to_value(stored(earlier, 100))


def test_a_function_corrects_an_event_that_was_stored_without_its_version():
    types = order_types()
    types.unversioned(lambda event: 2 if "currency" in event.json() else None)
    assert types.to_value(stored(NewEvent.json("OrderPlaced", CURRENT))) == OrderPlaced(10, "USD")
    assert types.to_value(stored(NewEvent.json("OrderPlaced", {"total": 5}))) == OrderPlaced(5, "EUR")
    assert json.loads(types.to_event(OrderPaid(1)).metadata) == {"schema_version": 1}


@pytest.mark.parametrize("function", [lambda event: 0, lambda event: "2", lambda event: 1 // 0])
def test_a_faulty_function_makes_the_event_unreadable(function):
    types = order_types()
    types.unversioned(function)
    with pytest.raises(UnreadableEvent, match="unversioned"):
        types.to_value(stored(NewEvent.json("OrderPlaced", CURRENT)))
