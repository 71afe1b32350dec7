"""A snapshot changes no result, also when the state's class changes, and no snapshot escapes an erasure."""

import asyncio
import dataclasses
import subprocess
import sys
import threading
from collections import Counter, defaultdict
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum, StrEnum
from functools import cached_property
from types import ModuleType
from typing import Generic, TypeVar
from unittest.mock import AsyncMock
from zoneinfo import ZoneInfo

import pydantic
import pytest

from allsource import NewEvent, RetentionPolicy, open_repository
from allsource.storage.model.stream_names.snapshots import is_snapshot_stream
from allsource.typed import Aggregate, Typed
from allsource.typed.loading import Loader
from allsource.typed.snapshot_store import SnapshotStore
from tests.releases.builds import PREVIOUS, build_of
from tests.support.snapshots import Sum, counting
from tests.typed.orders import OrderPaid, order_types
from tests.waiting import DEADLINE_S


@pytest.fixture
async def orders():
    async with open_repository("memory://") as store:
        orders = Typed(store, order_types())
        await orders.append("s", [OrderPaid(1), OrderPaid(2)])
        yield orders


async def snapshots_in(store):
    return [event async for event in store.scan() if event.type == "Snapshot"]


def holder(annotation, *, name="State", module="shop", default=None, more=()):
    cls = dataclasses.make_dataclass(name, [("held", annotation, default), *more])
    cls.__module__ = module
    return cls


def with_attribute(state, name, value):
    setattr(state, name, value)
    return state


@pytest.mark.parametrize(
    ("annotation", "make", "place"),
    [
        (int, lambda cls: with_attribute(cls(1), "_seen", {"a"}), "_seen"),
        (int, lambda cls: with_attribute(cls(1), "lock", threading.Lock()), "lock"),
        (dict[str, int], lambda cls: cls(defaultdict(lambda: 1)), "held"),
        (datetime, lambda cls: cls(datetime(2026, 1, 1, tzinfo=timezone(timedelta(0), "WET"))), "held"),
        (list[list[int]], lambda cls: cls([[1]] * 2), "held[1]"),
    ],
    ids=["undeclared", "unknown", "container", "zone", "shared"],
)
async def test_an_inexact_state_is_loaded_from_its_events_with_one_warning(
    orders, caplog, annotation, make, place
):
    cls = holder(annotation)
    for _ in range(2):
        states = Aggregate(orders, cls, lambda state, event: make(cls), schema_version=1, every=1)
        assert (await states.load("s")).version == (await states.take("s")).version == 2
    assert await snapshots_in(orders.base) == []
    [warning] = caplog.messages
    assert f"State cannot be stored: {place} " in warning


Item = TypeVar("Item")
Status = StrEnum("Status", "NEW PAID")


@dataclasses.dataclass
class Box(Generic[Item]):  # noqa: UP046 (as applications declare it)
    item: Item

    @cached_property
    def text(self):
        return str(self.item)


class Crate(pydantic.BaseModel, Generic[Item]):  # noqa: UP046 (as applications declare it)
    item: Item
    share: float = 0


@pydantic.dataclasses.dataclass
class Nothing:
    pass


def holding(annotation, value, default=None):
    cls = holder(annotation, default=default)
    return cls, cls(value)


ORDINARY = {
    "float": holding(float, 0),
    "decimal": holding(Decimal, 0),
    "nested": holding(dict[str, list[float]], {"a": (1, 2.0), "b": [3]}),
    "defaultdict": holding(dict[str, list[float]], defaultdict(list, a=[1])),
    "counter": holding(dict[str, int], Counter("aab")),
    "zone": holding(datetime, datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))),
    "enum": holding(str, Status.PAID, Status.NEW),
    "undeclared enum": holding(str, Status.PAID, ""),
    "generic": (Box[int], Box[int](1)),
    "generic field": holding(list[Box[float]], [Box[float](1)]),
    "generic model": (Crate[int], Crate(item=1)),
    "cached": (Box, with_attribute(Box(1), "text", "1")),
    "no fields": (Nothing, Nothing()),
}


@pytest.mark.parametrize(("cls", "state"), ORDINARY.values(), ids=ORDINARY)
async def test_an_ordinary_state_comes_back_exactly_from_its_snapshot(orders, cls, state):
    states = Aggregate(orders, cls, lambda *_: state, initial=lambda: state, schema_version=1, every=1)
    await states.load("s")
    with counting(orders) as seen:
        cached = (await states.load("s")).state
    assert seen == []
    assert (type(cached), repr(vars(cached))) == (type(state), repr(vars(state)))


@pytest.mark.parametrize("function", ["states.shape_of", "states.other_state", "snapshot_store.json_of"])
async def test_a_failure_of_the_snapshot_code_fails_no_command(orders, monkeypatch, caplog, function):
    monkeypatch.setattr(f"allsource.typed.{function}", lambda *_: 1 / 0)
    sums = Aggregate(orders, type("Total", (Sum,), {}), Sum.after, schema_version=1, every=1)
    await sums.update("s", lambda state: OrderPaid(state.paid))
    assert (await sums.load("s")).state.paid == 6
    assert "ZeroDivisionError" in caplog.text


PRICED = """
import dataclasses, sys
from allsource import BlockingClient
from allsource.typed import BlockingAggregate, EventTypes

@dataclasses.dataclass
class Priced:
    discount: float = 0

types, folded = EventTypes(), []
types.register("Priced")(Priced)
with BlockingClient(sys.argv[1], secret=sys.argv[2], timeout_s=60) as client:
    evolve = lambda state, _: folded.append(1) or state
    states = BlockingAggregate(client, types, Priced, evolve, schema_version=1, every=2)
    states.load("s")
    folded.clear()
    print(states.load("s").state.discount, len(folded))
"""


@pytest.mark.process
def test_the_previous_release_reads_a_snapshot_with_conversions(allsource_node):
    with allsource_node.blocking_client(timeout_s=60) as client:
        client.append("s", [NewEvent.json("Priced", {}) for _ in range(2)])
    arguments = ["-c", PRICED, allsource_node.address, allsource_node.secret]
    assert subprocess.check_output([sys.executable, *arguments], text=True).split() == ["0", "0"]
    assert build_of(PREVIOUS).run(*arguments).split() == ["0", "0"]


async def test_an_object_of_an_unknown_kind_counts_as_different(orders, caplog):
    class Helper:
        def __eq__(self, other):
            return True

    @dataclasses.dataclass
    class State:
        def __post_init__(self):
            self.helper = Helper()

    await Aggregate(orders, State, lambda state, event: state, schema_version=1, every=1).load("s")
    assert "helper is a Helper" in caplog.text


class Line(pydantic.BaseModel, frozen=True):
    count: int = 1
    note: str = ""


class Cart(pydantic.BaseModel):
    lines: list[Line] = []
    kinds: set[Line] = set()
    coupon: str | None = None
    at: datetime | None = None

    def after(self, event):
        self.lines.append(line := Line(count=event.amount))
        self.kinds |= {line, Line(note="x")}
        self.at = datetime(2026, 1, 1, tzinfo=UTC)
        return self


async def test_a_model_remembers_which_fields_were_set(orders):
    carts = Aggregate(orders, Cart, Cart.after, schema_version=1, every=1)
    folded = (await carts.load("s")).state
    with counting(orders) as seen:
        cached = (await carts.load("s")).state
    assert seen == []
    assert cached.model_fields_set == folded.model_fields_set == {"kinds", "at"}
    assert cached.lines[1].model_dump(exclude_unset=True) == {"count": 2}


async def test_a_users_codec_is_trusted(orders):
    class Codec:
        encoding = 0

        def encode(self, value):
            return b"0"

        def decode(self, data):
            return cls(defaultdict(int))

    cls = holder(dict[str, int])
    await Aggregate(
        orders, cls, lambda state, event: cls({}), schema_version=1, every=1, codec=Codec()
    ).load("s")
    assert len(await snapshots_in(orders.base)) == 1


def nested(*fields):
    return holder(list[dataclasses.make_dataclass("Item", fields)] | None)


LATER = """
from __future__ import annotations
import pydantic
class State(pydantic.BaseModel):
    lines: list[Line] = []
class Line(pydantic.BaseModel):
    {}
"""
GENERIC = """
from dataclasses import dataclass
from typing import Generic, TypeVar
T = TypeVar("T")
@dataclass
class Line:
    vat: int = {}
@dataclass
class Items(Generic[T]):
    items: tuple[T, ...] = ()
class State(Items[Line]):
    pass
"""


def defined(source, monkeypatch):
    """The class `State` of a new release of the module `shop`."""
    monkeypatch.setitem(sys.modules, "shop", module := ModuleType("shop"))
    exec(source, vars(module))
    return module.State


@pytest.mark.parametrize(
    ("source", "before", "after"),
    [(LATER, "qty: int", "qty: int; sku: str = ''"), (GENERIC, 19, 7)],
    ids=["defined later", "argument of a base"],
)
async def test_a_shape_has_the_classes_that_a_field_names_indirectly(
    orders, monkeypatch, source, before, after
):
    def stream_for(text):
        return Aggregate(
            orders, defined(source.format(text), monkeypatch), None, schema_version=1
        ).stream_of("s")

    assert stream_for(before) == stream_for(before) != stream_for(after)


async def test_a_class_with_its_own_codec_may_have_any_annotation(orders):
    class State:
        lock: threading.Lock | 1 / 0

    class Codec:
        encoding, encode, decode = 0, lambda self, value: b"0", lambda self, data: State()

    states = Aggregate(orders, State, lambda state, event: state, schema_version=1, every=1, codec=Codec())
    assert (await states.load("s")).version == len(await snapshots_in(orders.base)) + 1


def with_post_init():
    namespace = {"__post_init__": lambda self: setattr(self, "seen", set()), "__module__": "shop"}
    cls = dataclasses.make_dataclass("State", [("held", int | None, None)], namespace=namespace)
    cls.__module__ = "shop"
    return cls


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (holder(int | None), holder(int | None, more=[("added", int, 0)])),
        (holder(int | None), holder(float | None)),
        (holder(int, default=100), holder(int, default=200)),
        (holder(timedelta, default=timedelta(14)), holder(timedelta, default=timedelta(30))),
        (holder(tuple[str, ...], default=("read", "admin")), holder(tuple[str, ...], default=("read",))),
        (holder(Sum, default=Sum(1)), holder(Sum, default=Sum(2))),
        (holder(int | None), with_post_init()),
        (nested(("a", int)), nested(("a", int), ("b", int, 0))),
        (holder(Enum("Step", "A B") | None), holder(Enum("Step", "B A") | None)),
    ],
    ids=["field", "type", "default", "duration", "tuple", "record", "attribute", "nested", "enum"],
)
async def test_each_shape_has_its_own_snapshots(orders, before, after):
    old, new = (
        Aggregate(orders, cls, lambda state, event: state, schema_version=1, every=1)
        for cls in (before, after)
    )
    await old.load("s")
    with counting(orders) as seen:
        for states in (new, old, new, old):
            await states.load("s")
    assert seen == [1, 2]


@pytest.mark.process
def test_a_shape_is_the_same_in_every_process():
    program = (
        "import pydantic\n"
        "from allsource.typed.fields import shape_of\n"
        "from typing import Annotated\n"
        "class State(pydantic.BaseModel):\n"
        "    checked: Annotated[set[str], pydantic.AfterValidator(lambda v: v)] = {'a', 'b', 'c'}\n"
        "    parent: 'State | None' = pydantic.Field(default_factory=object)\n"
        "    roles: frozenset[str] = frozenset('abcdef')\n"
        "    marker: object = object()\n"
        "print(shape_of(State))"
    )
    first, second = (subprocess.check_output([sys.executable, "-c", program], text=True) for _ in range(2))
    assert first == second
    assert "parent" in first


def of_release_0_6():
    return f"snapshots-{Sum.__module__}.Sum.1-s"


async def test_a_snapshot_of_an_earlier_release_is_ignored_and_left_alone(orders):
    last = (await orders.base.read_stream("s"))[-1]
    wrong = NewEvent.json("Snapshot", {"paid": 0}, {"stream": "s", "version": 2, "event_id": last.uuid.hex})
    await orders.base.append(of_release_0_6(), wrong)
    assert (await Aggregate(orders, Sum, Sum.after, schema_version=1, every=1).load("s")).state == Sum(3)
    assert [event.id for event in await orders.base.read_stream(of_release_0_6())] == [wrong.id]


@pytest.mark.parametrize("operation", ["erase", "delete"])
@pytest.mark.parametrize("stream", ["s", "{c7}s", "é" * 63])
async def test_a_removal_finds_the_snapshots_of_every_class_and_no_others(base, operation, stream):
    orders, neighbour = Typed(base, order_types()), stream + "~"
    classes = [holder(int | None), holder(int | None, module="moved"), holder(str | None, name="Other")]
    aggregates = [Aggregate(orders, cls, lambda state, event: state, schema_version=3) for cls in classes]
    for name in (stream, neighbour):
        await orders.append(name, OrderPaid(1))
        for each in aggregates:
            await each.take(name)
    await getattr(Aggregate(orders, Sum, Sum.after), operation)(stream)
    async with asyncio.timeout(DEADLINE_S):
        while len(left := {event.stream for event in await snapshots_in(base)}) > len(classes):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    assert left == {each.stream_of(neighbour) for each in aggregates}
    assert all(map(is_snapshot_stream, left))


@pytest.mark.parametrize("operation", ["erase", "delete"])
async def test_a_load_that_a_removal_overtakes_leaves_no_snapshot(orders, monkeypatch, operation):
    sums, append = Aggregate(orders, Sum, Sum.after, schema_version=1, every=1), orders.base.append

    async def remove_first(*arguments, **options):
        monkeypatch.undo()
        await getattr(sums, operation)("s")
        return await append(*arguments, **options)

    monkeypatch.setattr(orders.base, "append", remove_first)
    assert (await sums.load("s")).state == Sum(3)
    assert await snapshots_in(orders.base) == []


async def test_a_load_that_an_erasure_has_overtaken_writes_nothing(orders, monkeypatch):
    save, append = Loader._save, AsyncMock()

    async def erase_first(*arguments):
        await orders.base.erase("s")
        monkeypatch.setattr(SnapshotStore, "save", append)
        await save(*arguments)

    monkeypatch.setattr(Loader, "_save", erase_first)
    sums = Aggregate(orders, Sum, Sum.after, schema_version=1, every=1)
    assert (await sums.load("s")).state == Sum(3)
    assert SnapshotStore.save is append
    append.assert_not_awaited()


@pytest.mark.long
async def test_the_guides_policy_keeps_the_newest_snapshot_of_each_class(allsource_node):
    async with allsource_node.client(timeout_s=60) as client:
        orders = Typed(client, order_types())
        aggregates = [Aggregate(orders, Sum, Sum.after, every=1, schema_version=each) for each in (1, 2)]
        for _ in range(3):
            await orders.append("s", OrderPaid(1))
            for each in aggregates:
                await each.load("s")
        await client.set_retention([RetentionPolicy("snapshots-", max_count=1, max_age="30d")])
        async with asyncio.timeout(DEADLINE_S):
            while len(await snapshots_in(client)) > 2:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        with counting(orders) as seen:
            assert [(await each.load("s")).state for each in aggregates] == [Sum(3)] * 2
        assert seen == []
