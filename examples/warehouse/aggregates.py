"""The states and their decisions. Nothing here reads or writes."""

from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Literal

from events import (
    LineReserved,
    OrderConfirmed,
    OrderEvent,
    OrderExpired,
    OrderPlaced,
    OrderRejected,
    StockEvent,
    StockReceived,
    StockRefused,
    StockReleased,
    StockReserved,
    types,
)

from allsource import Timer
from allsource.typed import Decision


@dataclass(frozen=True)
class Order:
    """The state of the process. It leaves `pending` once, and then ignores all results."""

    status: Literal["new", "pending", "confirmed", "rejected", "expired"] = "new"
    lines: dict[str, int] = field(default_factory=dict)
    reserved: frozenset[str] = frozenset()

    def after(self, event: OrderEvent) -> Order:
        match event:
            case OrderPlaced(lines):
                return Order("pending", lines)
            case LineReserved(item):
                return replace(self, reserved=self.reserved | {item})
            case OrderConfirmed():
                return replace(self, status="confirmed")
            case OrderRejected():
                return replace(self, status="rejected")
            case OrderExpired():
                return replace(self, status="expired")

    def place(self, lines: dict[str, int], within: timedelta) -> Decision[OrderEvent]:
        if not lines or min(lines.values()) < 1:
            raise ValueError("an order needs at least one item, and a positive quantity of each")
        deadline = Timer("deadline", within, types.to_event(OrderExpired()))
        return Decision(OrderPlaced(lines), timers=[deadline])

    def note_reserved(self, item: str) -> Decision[OrderEvent] | None:
        if self.status != "pending":
            return None
        if self.reserved | {item} != set(self.lines):
            return Decision(LineReserved(item))
        return Decision([LineReserved(item), OrderConfirmed()], cancel_timers=["deadline"])

    def note_refused(self, item: str) -> Decision[OrderEvent] | None:
        if self.status != "pending":
            return None
        return Decision(OrderRejected(item), cancel_timers=["deadline"])


@dataclass(frozen=True)
class Stock:
    """The stock of one item. `held` has the quantity that is reserved for each order."""

    available: int = 0
    held: dict[str, int] = field(default_factory=dict)

    def after(self, event: StockEvent) -> Stock:
        match event:
            case StockReceived(quantity):
                return Stock(self.available + quantity, self.held)
            case StockReserved(order, quantity):
                return Stock(self.available - quantity, {**self.held, order: quantity})
            case StockReleased(order):
                held = dict(self.held)
                return Stock(self.available + held.pop(order), held)
            case StockRefused():
                return self

    def reserve(self, order: str, quantity: int) -> StockEvent:
        return StockReserved(order, quantity) if quantity <= self.available else StockRefused(order)

    def release(self, order: str) -> StockEvent | None:
        return StockReleased(order) if order in self.held else None
