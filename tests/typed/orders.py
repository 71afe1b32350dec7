"""The events of a small shop, as an application would define them."""

from dataclasses import dataclass
from typing import Any

from allsource.typed import EventTypes


@dataclass(frozen=True)
class OrderPlaced:
    total: int
    currency: str


@dataclass(frozen=True)
class OrderPaid:
    amount: int


OrderEvent = OrderPlaced | OrderPaid


def order_types(*, require_version: bool = False) -> EventTypes[OrderEvent]:
    """Version 2 of an order has a currency. The earlier version also had a different name."""
    types: EventTypes[OrderEvent] = EventTypes(require_version=require_version)
    types.register("OrderPlaced", version=2)(OrderPlaced)
    types.register("OrderPaid")(OrderPaid)

    @types.upcast("OrderPlaced", 1)
    def with_currency(data: dict[str, Any]) -> dict[str, Any]:
        return {**data, "currency": "EUR"}

    @types.upcast("OrderCreated", 1, to=("OrderPlaced", 1))
    def without_its_old_name(data: dict[str, Any]) -> dict[str, Any]:
        return {"total": data["sum"]}

    return types
