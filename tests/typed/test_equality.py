"""A class's own `==` replaces the comparison by structure only where it cannot hide a loss."""

import enum
from dataclasses import dataclass, field, make_dataclass
from datetime import datetime, time
from typing import Any, Literal, NamedTuple
from uuid import UUID

import msgspec
import pydantic
import pytest

from allsource.typed.equality import is_compared_whole


class Size(enum.IntEnum):
    SMALL = 1


class Rank(enum.IntEnum):
    FIRST = 1


@dataclass
class Tree:
    children: list[Tree]


class Struct(msgspec.Struct):
    total: int


class Model(pydantic.BaseModel):
    total: int


@dataclass
class IgnoresAField:
    total: int = field(compare=False)


@dataclass
class OwnEquality:
    total: int

    def __eq__(self, other):
        return True

    __hash__ = None


@dataclass(eq=False)
class InheritsEquality(Tree):
    total: int


class StructWithOwnEquality(Struct):
    __eq__ = OwnEquality.__eq__
    __hash__ = None


class ModelWithOwnEquality(Model):
    __eq__ = OwnEquality.__eq__
    __hash__ = None


class OpenModel(Model, extra="allow"):
    pass


class Pair(NamedTuple):
    total: int


def holding(annotation):
    return make_dataclass("Holder", [("held", annotation)])


@pytest.mark.parametrize(
    "annotation",
    [
        *(int, str | None, int | str, UUID, datetime, Size | None, Literal["a"], Tree, Struct, Model),
        *(list[Tree], tuple[int, ...], dict[str, list[float]]),
    ],
    ids=str,
)
def test_ordinary_fields_need_no_comparison_by_structure(annotation):
    assert is_compared_whole(holding(annotation))


@pytest.mark.parametrize(
    "annotation",
    [
        *(Any, list, list[Any], set[str], list[frozenset[str]], time, Size | Rank, Pair, OpenModel),
        *(IgnoresAField, OwnEquality, InheritsEquality, StructWithOwnEquality, ModelWithOwnEquality),
    ],
    ids=str,
)
def test_equality_that_can_hide_a_loss_is_not_trusted(annotation):
    assert not is_compared_whole(holding(annotation))
