"""A class may have a type alias that contains itself."""

from dataclasses import dataclass, field
from datetime import date
from typing import NamedTuple, NotRequired, TypedDict, Union

import attrs
import msgspec
import pytest

from allsource import InvalidRequest, NewEvent, open_repository
from allsource.typed import Aggregate, EventTypes, Typed, UnreadableEvent

type Json = dict[str, Json] | list[Json] | str | int | float | bool | None
type Tree[T] = list[Tree[T]] | T
type Object = dict[str, Value]
type Value = Object | int
QuotedJson = Union[dict[str, "QuotedJson"], list["QuotedJson"], str, int, float, bool, None]  # noqa: UP007

PAYLOAD = {"lines": [{"sku": "a", "count": 2, "price": 1.0, "gift": None, "paid": True}]}


@dataclass(frozen=True)
class Received:
    payload: Json = None


@dataclass(frozen=True)
class Quoted:
    payload: QuotedJson


@attrs.define
class WithAttrs:
    payload: Json = attrs.field(alias="body")


class WithStruct(msgspec.Struct, tag=True, rename="camel"):
    raw_payload: Json


class WithTuple(NamedTuple):
    payload: Json
    count: int = 0


class Entry(TypedDict):
    payload: NotRequired[Json]
    day: date


@dataclass
class Nested:
    first: Received | None
    entries: list[Entry]
    days: Tree[date]
    settings: Object
    children: tuple[Nested, ...] = ()
    count: int = field(init=False, default=0)


def types_with(cls):
    types = EventTypes()
    types.register("T")(cls)
    return types


def nested():
    day = date(2026, 1, 31)
    child = Nested(None, [{"day": day}], day, {})
    value = Nested(
        Received(PAYLOAD), [{"payload": PAYLOAD, "day": day}], [[day]], {"a": {"b": 1}}, (child,)
    )
    value.count = 3
    return value


@pytest.mark.parametrize(
    "value",
    [*(cls(PAYLOAD) for cls in (Received, WithAttrs, WithStruct, WithTuple)), nested()],
    ids=lambda value: type(value).__name__,
)
def test_a_value_comes_back(value):
    types = types_with(type(value))
    assert repr(types.to_value(types.to_event(value))) == repr(value)


def test_the_alias_is_checked_at_every_depth():
    data = {"first": None, "entries": [], "days": [["no day"]], "settings": {}}
    with pytest.raises(UnreadableEvent, match="days"):
        types_with(Nested).to_value(NewEvent.json("T", data))


def test_a_type_that_cannot_be_decoded_is_named_with_its_field():
    @dataclass
    class Ambiguous:
        either: Received | WithAttrs

    with pytest.raises(InvalidRequest, match=r"Ambiguous\.either"):
        types_with(Ambiguous).close()
    with pytest.raises(InvalidRequest, match=r"payload.*`type`"):
        types_with(Quoted).close()


async def test_a_state_with_such_an_alias_has_snapshots():
    async with open_repository("memory://") as store:
        hooks = Aggregate(
            Typed(store, types_with(Received)), Received, lambda _, new: new, schema_version=1
        )
        await hooks.update("s", lambda _: Received(PAYLOAD))
        assert await hooks.take("s") == await hooks.load("s") == (Received(PAYLOAD), 1)


@dataclass(frozen=True)
class Change[T]:
    new: T
    earlier: list[T]
    extra: Json


@dataclass(frozen=True)
class DateChange(Change[date]):
    pass


@dataclass(frozen=True)
class Rescheduled:
    generic: Change[date]
    inherited: DateChange


def test_a_generic_record_keeps_its_type_arguments():
    types, day = EventTypes(), date(2024, 3, 1)
    types.register("Rescheduled")(Rescheduled)
    value = Rescheduled(Change(day, [day], PAYLOAD), DateChange(day, [day], PAYLOAD))
    assert types.to_value(types.to_event(value)) == value
