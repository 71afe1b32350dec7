"""Typed events, commands and snapshots."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import batched
from typing import Any

import pydantic
from msgspec.json import Decoder, encode

from allsource import NewEvent, NotFound
from allsource.typed import Aggregate, EventTypes, Typed
from scripts.benchmarks.interfaces.meter import Cost, meter
from scripts.benchmarks.interfaces.rows import CALLS, expect, row
from scripts.benchmarks.interfaces.setup import Kind, Setup, expect_events, unique

STREAM_EVENTS, LOADS = 8, 200


@dataclass(frozen=True)
class Line:
    sku: str
    text: str
    quantity: int
    price: float
    tags: list[str]


@dataclass(frozen=True)
class Changed:
    number: int
    total: float
    note: str
    lines: list[Line] = field(default_factory=list)


LineModel = pydantic.create_model("LineModel", **Line.__annotations__)
ChangedModel = pydantic.create_model(
    "ChangedModel", **Changed.__annotations__ | {"lines": (list[LineModel], [])}
)


@dataclass(frozen=True)
class Order:
    events: int = 0
    note: str = ""

    def after(self, event: Changed) -> Order:
        return Order(self.events + 1, event.note)


def typed(setup: Setup, n: int, cls: Any = Changed) -> tuple[EventTypes, Callable[[bytes], Any], list[Any]]:
    """A registry of the class, its library's parser, and the samples as its instances."""
    types, parse = EventTypes(), Decoder(cls).decode if cls is Changed else cls.model_validate_json
    types.register("Changed")(cls)
    return types, parse, [parse(sample.data) for sample in setup.samples(n)]


@row("plain.dataclass_encode", "", CALLS, cls=Changed, plain=True)
@row("plain.pydantic_encode", "", CALLS, cls=ChangedModel, plain=True)
@row("typed.dataclass_encode", "plain.dataclass_encode", CALLS, cls=Changed)
@row("typed.pydantic_encode", "plain.pydantic_encode", CALLS, cls=ChangedModel)
async def encoding(setup: Setup, n: int, cls: Any, plain: bool = False) -> Cost:
    """`EventTypes.to_event`. The baseline also decodes and compares, because `to_event` promises that."""
    (types, parse, values), dump = typed(setup, n, cls), encode if cls is Changed else cls.model_dump_json
    convert = (lambda value: parse(dump(value)) == value) if plain else types.to_event
    with meter(n) as cost:
        converted = sum(1 for value in values if convert(value))
    expect(converted, n)
    return cost


@row("plain.dataclass_decode", "", CALLS, cls=Changed, plain=True)
@row("plain.pydantic_decode", "", CALLS, cls=ChangedModel, plain=True)
@row("typed.dataclass_decode", "plain.dataclass_decode", CALLS, cls=Changed)
@row("typed.pydantic_decode", "plain.pydantic_decode", CALLS, cls=ChangedModel)
async def decoding(setup: Setup, n: int, cls: Any, plain: bool = False) -> Cost:
    """`EventTypes.to_value`, or the library's parser alone."""
    types, parse, values = typed(setup, n, cls)
    async with (await setup.empty("memory")).client() as client:
        for part in batched(values, 500, strict=False):
            await client.append("all", list(map(types.to_event, part)))
        events = [event async for event in client.stream("all")]
    convert = (lambda event: parse(event.data)) if plain else types.to_value
    with meter(n) as cost:
        for event in events:
            value = convert(event)
    expect((len(events), value), (n, values[-1]))
    return cost


@row("command.by_hand", "", CALLS, "call", by_hand=True)
@row("command.aggregate", "command.by_hand", CALLS, "call")
@row("command.with_key", "command.by_hand", CALLS, "call", keyed=True)
@row("pg.command", "command.aggregate", CALLS, "call", kind="database")
@row("directory.command", "command.aggregate", CALLS, "call", kind="directory")
async def commands(
    setup: Setup, n: int, kind: Kind = "node", by_hand: bool = False, keyed: bool = False
) -> Cost:
    """One task loads a stream of fewer than eight events, folds it, and appends one."""
    store, prefix, (types, parse, values) = await setup.writable(kind), unique(), typed(setup, n)

    async def by_calls(stream: str, value: Changed) -> None:
        order = Order()
        with suppress(NotFound):
            for event in (await client.read_stream(stream)).events:
                order = order.after(parse(event.data))
        await client.append(stream, NewEvent("Changed", encode(value)), order.events)

    async def update(stream: str, value: Changed) -> None:
        await orders.update(stream, lambda _: value, key=f"request-{value.number}" if keyed else None)

    async with store.client() as client:
        orders = Aggregate(Typed(client, types), Order, Order.after, schema_version=1)
        with meter(n, store.pids) as cost:
            for value in values:
                await (by_calls if by_hand else update)(f"{prefix}{value.number // STREAM_EVENTS}", value)
        await expect_events(client, prefix, n)
    return cost


@row("snapshot.first_load", "plain.dataclass_decode", (500, 5_000), again=False)
@row("snapshot.load", "client.read", (500, 5_000), "call", again=True)
async def snapshots(setup: Setup, n: int, again: bool) -> Cost:
    """Loads a long stream for the first time, or from its snapshot and three later events."""
    node, stream, (types, _, values) = await setup.writable(), unique(), typed(setup, n)
    later = sorted(values, key=lambda value: len(value.lines))[n // 2 :][:3] if again else []
    async with node.client() as client:
        orders = Aggregate(Typed(client, types), Order, Order.after, schema_version=1)
        for part in batched(setup.samples(n), 4, strict=False):
            await client.append(stream, [NewEvent("Changed", sample.data) for sample in part])
        if again:
            await orders.load(stream)
            await client.append(stream, list(map(types.to_event, later)))
        with meter(LOADS if again else n, node.pids) as cost:
            for _ in range(LOADS if again else 1):
                loaded = await orders.load(stream)
    expect(loaded.state.events, n + len(later))
    return cost
