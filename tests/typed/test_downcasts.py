"""A program reads a new schema version while it still writes an old one."""

from dataclasses import dataclass
from decimal import Decimal

import pytest

from allsource import InvalidRequest
from allsource.typed import EventTypes


@dataclass(frozen=True)
class Old:
    total: int


@dataclass(frozen=True)
class New:
    cents: int
    currency: str


def types_of(write_version, downcasts=(2, 3)):
    types = EventTypes()
    types.register("Paid", version=3, write_version=write_version)(New)
    types.upcast("Paid", 1)(lambda data: {**data, "currency": "EUR"})
    types.upcast("Paid", 2)(lambda data: {"cents": data["total"], "currency": data["currency"]})
    steps = {2: lambda data: {"total": data["total"]}, 3: lambda data: {"total": data.pop("cents"), **data}}
    for version in downcasts:
        types.downcast("Paid", version)(steps.get(version, dict))
    return types


def test_an_old_program_reads_what_the_new_one_writes():
    old = EventTypes()
    old.register("Paid")(Old)
    event = types_of(1).to_event(New(5, "EUR"), {"user": "ada"})
    assert (old.to_value(event), event.metadata) == (Old(5), b'{"user":"ada"}')


@pytest.mark.parametrize("written", [1, 2, 3])
def test_each_stage_of_a_deployment_reads_what_the_others_write(written):
    event = types_of(written).to_event(New(5, "EUR"))
    assert (b'"schema_version":%d' % written in event.metadata) == (written > 1)
    assert [types_of(each).to_value(event) for each in (1, 2, 3)] == [New(5, "EUR")] * 3


def test_a_value_that_the_old_version_cannot_hold_is_rejected():
    with pytest.raises(InvalidRequest, match="write_version"):
        types_of(1).to_event(New(5, "USD"))


@pytest.mark.parametrize(("downcasts", "fault"), [((3,), "no downcaster"), ((2, 3, 4), "never used")])
def test_missing_and_unused_downcasters_are_found_at_the_start(downcasts, fault):
    with pytest.raises(InvalidRequest, match=fault):
        types_of(1, downcasts).close()


def test_no_later_version_can_be_written():
    with pytest.raises(InvalidRequest, match="write_version"):
        types_of(4)


@dataclass
class Priced:
    price: Decimal
    tags: frozenset[str]
    currency: str = "EUR"


def test_a_value_that_comes_back_equal_is_written_although_its_json_differs():
    types = EventTypes()
    types.register("Priced", version=2, write_version=1)(Priced)
    types.upcast("Priced", 1)(
        lambda data: {"price": str(Decimal(data["cents"]) / 100), "tags": data["tags"]}
    )
    types.downcast("Priced", 2)(
        lambda data: {"cents": int(Decimal(data["price"]) * 100), "tags": data["tags"][::-1]}
    )
    value = Priced(Decimal("2.50"), frozenset(map(str, range(40))))
    assert types.to_value(types.to_event(value)) == value
