"""The events of the warehouse. An order or an item is named by its stream, such as `order-17`."""

from dataclasses import dataclass

from allsource.typed import EventTypes

types = EventTypes["OrderEvent | StockEvent"]()


@types.register("OrderPlaced")
@dataclass(frozen=True)
class OrderPlaced:
    lines: dict[str, int]
    """The quantity of each item."""


@types.register("LineReserved")
@dataclass(frozen=True)
class LineReserved:
    item: str


@types.register("OrderConfirmed")
@dataclass(frozen=True)
class OrderConfirmed:
    pass


@types.register("OrderRejected")
@dataclass(frozen=True)
class OrderRejected:
    short_item: str


@types.register("OrderExpired")
@dataclass(frozen=True)
class OrderExpired:
    """The event of the order's timer."""


@types.register("StockReceived")
@dataclass(frozen=True)
class StockReceived:
    quantity: int


@types.register("StockReserved")
@dataclass(frozen=True)
class StockReserved:
    order: str
    quantity: int


@types.register("StockRefused")
@dataclass(frozen=True)
class StockRefused:
    order: str


@types.register("StockReleased")
@dataclass(frozen=True)
class StockReleased:
    order: str


OrderEvent = OrderPlaced | LineReserved | OrderConfirmed | OrderRejected | OrderExpired
StockEvent = StockReceived | StockReserved | StockRefused | StockReleased
