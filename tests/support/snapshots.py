"""An aggregate with snapshots for the tests of typed events."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace

from allsource.client import NewEvent
from allsource.typed import Typed
from tests.typed.orders import OrderEvent, OrderPaid


@dataclass(frozen=True)
class Sum:
    paid: int = 0

    def after(self, event: OrderEvent) -> Sum:
        return replace(self, paid=self.paid + event.amount) if isinstance(event, OrderPaid) else self


@contextmanager
def counting(events: Typed[OrderEvent]) -> Iterator[list[int]]:
    """Collects the amounts of the events that are decoded within the block."""
    seen: list[int] = []
    original = events.types.to_value

    def to_value(event: NewEvent) -> OrderEvent:
        value = original(event)
        assert isinstance(value, OrderPaid)
        seen.append(value.amount)
        return value

    events.types.to_value = to_value  # type: ignore[assignment,method-assign]
    try:
        yield seen
    finally:
        del events.types.to_value
