"""What an event may be converted to, and what it may not lose."""

import dataclasses
import itertools
import sys
import warnings
from collections import defaultdict
from datetime import UTC, datetime, time
from decimal import Decimal
from enum import StrEnum
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field

from allsource import InvalidRequest
from allsource.typed import EventTypes, codecs, set_order

T = TypeVar("T")
REPEATED_HOUR = datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
NINE_IN_BERLIN = time(9, tzinfo=ZoneInfo("Europe/Berlin"))


@pytest.fixture(autouse=True, params=["by size", "by columns"])
def walk(request, monkeypatch):
    for module in (codecs, set_order) if request.param == "by columns" else ():
        monkeypatch.setattr(module, "LARGE_BYTES", 0)
        monkeypatch.setattr(codecs, "is_compared_whole", lambda cls: False)


class Place(BaseModel, frozen=True):
    town: str = Field("Ulm", serialization_alias="city", validation_alias="city")


class Locker(Place, frozen=True):
    number: int = 7


class Twin(BaseModel):
    city: str = "Ulm"


class Route(BaseModel):
    to: Place


class Card(BaseModel):
    kind: Literal["card"] = "card"


class Cash(BaseModel):
    kind: Literal["cash"] = "cash"


class Hidden(BaseModel):
    pin: int = Field(0, exclude=True)


with warnings.catch_warnings(action="ignore"):  # pydantic has deprecated the setting

    class Encoded(BaseModel, json_encoders={Decimal: round}):
        price: Decimal = Decimal(1)
        to: Place | Twin = Place()
        at: str | datetime = ""


class Rounded(BaseModel):
    share: float
    _seen: UUID = pydantic.PrivateAttr(default_factory=uuid4)

    @pydantic.field_serializer("share")
    def _rounded(self, share):
        return round(share, 1)


class Box(BaseModel, Generic[T]):  # noqa: UP046 (as applications declare it)
    item: T


class Open(BaseModel, extra="allow"):
    pass


@pydantic.dataclasses.dataclass
class Empty:
    pass


class Size(StrEnum):
    SMALL = "s"


@dataclasses.dataclass
class Point:
    x: int = 0

    @cached_property
    def doubled(self):
        return 2 * self.x


@dataclasses.dataclass
class Marker(Point):
    pass


@dataclasses.dataclass
class Stamped:
    id: UUID = dataclasses.field(init=False, compare=False)

    def __post_init__(self):
        self.id = uuid4()


class Pair(NamedTuple):
    a: int
    b: int


class Sparse(msgspec.Struct, omit_defaults=True, rename="camel"):
    first_name: str = ""
    age: int = 0


def point_with_cache():
    point = Point(1)
    assert point.doubled == 2
    return point


def event_of(library, annotation, value):
    if library == "pydantic":
        instance = pydantic.create_model("Holder", held=(annotation, ...)).model_construct(held=value)
    else:
        instance = dataclasses.make_dataclass("Holder", [("held", annotation)])(value)
    types = EventTypes()
    types.register("Held")(type(instance))
    return types.to_event(instance)


@pytest.mark.parametrize(
    ("library", "annotation", "value", "place"),
    [
        ("pydantic", Place, Locker(), "held"),
        ("pydantic", list[Route], [Route(to=Place()), Route(to=Locker())], r"held\[1\].to"),
        ("pydantic", dict[str, Place], {"ada": Locker()}, r"held\[...\]"),
        ("pydantic", set[Place], {Locker()}, "held{...}"),
        ("pydantic", pydantic.SerializeAsAny[Place], Locker(), "held"),
        ("pydantic", Any, Route(to=Locker()), "held.to.number"),
        ("pydantic", Place | Twin, Twin(), "held"),
        ("pydantic", dict[str, str] | Twin, Twin(), "held"),
        ("pydantic", str | datetime, datetime.now(UTC), "held"),
        ("pydantic", StrEnum("Unit", {"SECOND": "s"}) | Size, Size.SMALL, "held"),
        ("pydantic", list[int] | tuple[int, ...], (1, 2), "held"),
        ("pydantic", dict[str | int, str], {1: "a"}, r"held.keys\(\)"),
        ("pydantic", Encoded, Encoded(to=Twin()), "held.to"),
        ("pydantic", Encoded, Encoded(at=datetime.now(UTC)), "held.at"),
        ("pydantic", Hidden, Hidden(pin=5), "held.pin"),
        ("pydantic", Any, pydantic.SecretStr("s3cret"), "held"),
        ("pydantic", Point, Marker(), "held"),
        ("msgspec", Point, Marker(), "held"),
        ("msgspec", Stamped, Stamped(), "held.id"),
        ("msgspec", float, 2**53 + 1, "held"),
        ("msgspec", dict[str, Any], {"a": [float("inf")]}, r"held\[...\]\[0\]"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_a_value_that_would_come_back_as_another_is_rejected_with_its_place(
    library, annotation, value, place
):
    with pytest.raises(InvalidRequest, match=f"this Holder cannot be stored: {place} ") as caught:
        event_of(library, annotation, value)
    assert "ada" not in caught.value.message, "a key may be personal data"


@pytest.mark.parametrize("library", ["pydantic", "msgspec"])
@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (dict[str, int], defaultdict(int, a=1)),
        (datetime, REPEATED_HOUR),
        (list[time], [time(9), time(9, tzinfo=UTC)]),
        (float | None, 1),
        (list[float], (1, 2.5)),
        (list[int], (1, 2)),
        (str, Size.SMALL),
        (tuple[int, int], Pair(1, 2)),
        (Point, point_with_cache()),
        (
            dict[str, Any],
            {"at": REPEATED_HOUR, "id": uuid4(), "pair": (1, 2), "point": Point(1), "set": {1}},
        ),
        (dict[int, Any], {1: {2: Pair(3, 4)}}),
    ],
    ids=lambda each: type(each).__name__,
)
def test_a_value_that_loses_no_field_is_stored(library, annotation, value):
    assert event_of(library, annotation, value).data.startswith(b'{"held":')


@pytest.mark.parametrize(
    ("library", "annotation", "value", "stored"),
    [
        ("pydantic", Annotated[Card | Cash, Field(discriminator="kind")], Cash(), b'{"kind":"cash"}'),
        ("pydantic", Rounded, Rounded(share=0.123), b'{"share":0.1}'),
        ("pydantic", Annotated[float, pydantic.PlainSerializer(round)], 1.2, b"1"),
        ("pydantic", Encoded, Encoded(price="1.2"), b'{"price":1,"to":{"city":"Ulm"},"at":""}'),
        ("pydantic", Box, Box[int](item=1), b'{"item":1}'),
        ("pydantic", Hidden, Hidden(), b"{}"),
        ("pydantic", Empty, Empty(), b"{}"),
        ("pydantic", str | Size, Size.SMALL, b'"s"'),
        ("pydantic", set[int] | frozenset[int], frozenset([1]), b"[1]"),
        ("pydantic", Open, Open(more=(1,)), b'{"more":[1]}'),
        ("pydantic", Any, Locker(), b'{"city":"Ulm","number":7}'),
        ("pydantic", Any, pydantic.RootModel[list[int]]([1]), b"[1]"),
        ("pydantic", Path, Path("a"), b'"a"'),
        ("pydantic", pydantic.HttpUrl, pydantic.HttpUrl("http://a.example/"), b'"http://a.example/"'),
        ("msgspec", Any, Sparse("a"), b'{"firstName":"a"}'),
        ("msgspec", str, UUID(int=0), b'"00000000-0000-0000-0000-000000000000"'),
    ],
    ids=lambda each: type(each).__name__,
)
def test_the_features_of_a_library_keep_working(library, annotation, value, stored):
    assert event_of(library, annotation, value).data == b'{"held":%s}' % stored


@pytest.mark.parametrize("library", ["pydantic", "msgspec"])
@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (time, NINE_IN_BERLIN),
        (Any, NINE_IN_BERLIN),
        (list[time | None], [None, time(8), NINE_IN_BERLIN]),
        (set[time], {NINE_IN_BERLIN}),
        (dict[time, int], {NINE_IN_BERLIN: 1}),
    ],
    ids=["field", "untyped", "list", "set", "key"],
)
def test_a_time_of_day_that_would_lose_its_named_zone_is_rejected(library, annotation, value):
    with pytest.raises(InvalidRequest, match=r"held.* would lose its time zone"):
        event_of(library, annotation, value)


def test_a_downcast_may_not_lose_a_field_that_equality_ignores():
    @dataclasses.dataclass
    class Noted:
        total: int
        note: str = dataclasses.field(default="", compare=False)

    types = EventTypes()
    types.register("Noted", version=2, write_version=1)(Noted)
    types.upcast("Noted", 1)(dict)
    types.downcast("Noted", 2)(lambda data: {"total": data["total"]})
    assert types.to_event(Noted(1)).data == b'{"total":1}'
    with pytest.raises(InvalidRequest, match="as version 1: note "):
        types.to_event(Noted(1, "fragile"))


def test_a_set_of_numbers_may_come_back_in_another_order():
    class Picked(pydantic.BaseModel):
        numbers: frozenset[int]
        _cache: int = 0

    types = EventTypes()
    types.register("Picked")(Picked)
    for numbers in itertools.permutations((0, -3, 5)):  # the last two collide in the hash table
        value = Picked(numbers=frozenset(numbers))
        value._cache = 1  # so that `==` does not find the copy equal
        assert types.to_value(types.to_event(value)).numbers == value.numbers


@pytest.mark.parametrize(
    ("item", "make"),
    [
        (float | None, int),
        (Point, Point),
        (Any, lambda number: {"at": REPEATED_HOUR, "pair": (number, "a")}),
    ],
    ids=["numbers", "records", "untyped"],
)
def test_a_large_event_is_checked_without_a_python_call_for_each_item(item, make):
    items, calls = list(map(make, range(5000))), []
    sys.setprofile(lambda frame, kind, _: kind == "call" and calls.append(frame.f_code))
    try:
        event_of("msgspec", list[item], items)
    finally:
        sys.setprofile(None)
    assert len([code for code in calls if code is not Point.__eq__.__code__]) < len(items)
