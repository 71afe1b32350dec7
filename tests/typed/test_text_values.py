"""A typed event reads a number or a boolean from its text, as an imported CSV row has it."""

from dataclasses import dataclass, make_dataclass
from datetime import date
from decimal import Decimal
from enum import Enum, IntEnum
from typing import Annotated, Any, Literal

import attrs
import msgspec
import pydantic
import pytest

from allsource import InvalidRequest, NewEvent
from allsource.typed import EventTypes, UnreadableEvent


class Size(Enum):
    SMALL = "small"


class Level(IntEnum):
    HIGH = 3


@dataclass
class Line:
    count: int


def class_with(kind, fields):
    """`fields` has the annotation of each name. The last field is `rest: int = 7`."""
    if kind == "dataclass":
        return make_dataclass("Row", [*fields.items(), ("rest", int, 7)])
    if kind == "msgspec":
        return msgspec.defstruct("Row", [*fields.items(), ("rest", int, 7)])
    if kind == "attrs":
        return attrs.define(type("Row", (), {"__annotations__": fields | {"rest": int}, "rest": 7}))
    return pydantic.create_model(
        "Row", **{name: (each, ...) for name, each in fields.items()}, rest=(int, 7)
    )


def types_with(cls, **options):
    types = EventTypes()
    types.register("Row", **options)(cls)
    return types


def read(kind, annotation, text):
    """Another column always needs a conversion."""
    types = types_with(class_with(kind, {"value": annotation}))
    row = types.to_value(NewEvent.json("Row", {"row": "1", "value": text, "rest": ""}))
    assert row.rest == 7
    return row.value


READABLE = [
    (float, "42.5", 42.5),
    (float, " -1e3", -1000.0),
    (int, "007", 7),
    (int, "42.0", 42),
    (int, "9007199254740993", 9007199254740993),
    (int | float, "2", 2),
    (int | float, "2.5", 2.5),
    (bool, "TRUE", True),
    (bool, "f", False),
    (bool | None, "0", False),
    (Level, "3", Level.HIGH),
    (Annotated[int, "pieces"], "3", 3),
    (list[Line], [{"count": "2"}], [Line(2)]),
    (dict[str, int | None], {"a": "2", "b": ""}, {"a": 2, "b": None}),
    *[(each | None, "", None) for each in (int, float, bool, Decimal, date, Size, Literal["a"])],
    *[(each, text, text) for each in (str, str | None, int | str, Any) for text in ("", "007")],
    (Decimal, "0.10", Decimal("0.10")),
]


@pytest.mark.parametrize("kind", ["dataclass", "attrs", "msgspec", "pydantic"])
def test_a_text_with_one_meaning_is_read(kind):
    for annotation, text, expected in READABLE:
        assert repr(read(kind, annotation, text)) == repr(expected), (annotation, text)


@pytest.mark.parametrize(
    ("annotation", "texts"),
    [
        (int, ["", "42.5", "1.000", "1,000", "1.23457E+11", "1_000", "true"]),
        (float, ["", "1,5", "nan", "inf", "1e999", "1e-999", "9007199254740993"]),
        (bool, ["", "2", "maybe"]),
        (int | bool, ["1"]),
        (int | None, ["null", "n/a"]),
        (Annotated[int, msgspec.Meta(ge=1)], ["0"]),
    ],
    ids=str,
)
def test_a_text_that_is_ambiguous_or_would_change_is_reported(annotation, texts):
    for text in texts:
        with pytest.raises(UnreadableEvent, match="value"):
            read("dataclass", annotation, text)


def test_a_validator_of_pydantic_gets_the_text_that_it_accepts():
    cents = pydantic.BeforeValidator(lambda given: int(given) * 100 if isinstance(given, str) else given)
    assert read("pydantic", Annotated[int, cents], "12") == 1200


def test_an_upcaster_must_convert_the_texts_itself():
    def upcast(upcaster):
        types = types_with(Line, version=2)
        types.upcast("Row", 1)(upcaster)
        return types.to_value(NewEvent.json("Row", {"pairs": "5"}))

    assert upcast(lambda data: {"count": 2 * int(data["pairs"])}) == Line(10)
    for unaware in (lambda data: {"count": 2 * data["pairs"]}, lambda data: {"count": data["pairs"]}):
        with pytest.raises(UnreadableEvent):
            upcast(unaware)


def test_a_new_event_still_needs_a_number():
    with pytest.raises(InvalidRequest):
        types_with(Line).to_event(Line("5"))
