"""Generates classes of all five kinds with values, and describes values without the product's help."""

import dataclasses
import itertools
import typing
from collections import Counter, OrderedDict, defaultdict, deque
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from typing import Any, NamedTuple
from uuid import UUID

import attrs
import msgspec
import pydantic

KINDS = ("dataclass", "namedtuple", "struct", "attrs", "pydantic")
NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)
FIELDS = {}
"""The field names of every generated class."""
_numbers = itertools.count()


class Colour(Enum):
    RED = "red"
    BLUE = "blue"


Size, Level = StrEnum("Size", "S M"), IntEnum("Level", "LOW HIGH")


class Typ(NamedTuple):
    annotation: Any
    make: Any
    """Takes a `Draw`, and returns a value."""


class Draw:
    """The choices for one value. Only `risky` ones may make a value that JSON cannot hold."""

    def __init__(self, random, risk):
        self.random, self._risk, self.is_risky, self.lists = random, risk, False, []

    def risky(self):
        is_taken = self.random.random() < self._risk
        self.is_risky |= is_taken
        return is_taken

    def several(self, typ):
        return [typ.make(self) for _ in range(self.random.randint(0, 3))]


def _time(draw):
    return NOON.astimezone(timezone(timedelta(hours=1), "CET")) if draw.risky() else NOON


INT = Typ(int, lambda draw: draw.random.randint(-5, 5))
STR = Typ(str, lambda draw: draw.random.choice(["", "a", "é", "b c"]))
KEYS = [INT, STR, Typ(UUID, lambda draw: UUID(int=draw.random.getrandbits(128)))]
SCALARS = [
    *KEYS,
    Typ(bool, lambda draw: draw.random.random() < 0.5),
    Typ(float, lambda draw: draw.random.choice([1, draw.random.random()])),
    Typ(float | None, lambda draw: float("nan") if draw.risky() else None),
    Typ(Decimal, lambda draw: Decimal(draw.random.choice(["1.10", "0", "-7"]))),
    Typ(date, lambda draw: NOON.date()),
    Typ(datetime, _time),
    Typ(Colour, lambda draw: draw.random.choice(list(Colour))),
    Typ(str, lambda draw: Size.S if draw.risky() else "s"),
    Typ(int | str, lambda draw: draw.random.choice([1, "1"])),
]


def _list(item):
    def make(draw):
        made = [each for typ, each in draw.lists if typ is item]
        if made and draw.risky():
            return made[0]
        draw.lists.append((item, draw.several(item)))
        return draw.lists[-1][1]

    return Typ(list[item.annotation], make)


def _dict(key, item):
    def make(draw):
        made = {each: item.make(draw) for each in draw.several(key)}
        if draw.risky():
            return draw.random.choice([defaultdict(list, made), OrderedDict(made)])
        return made

    return Typ(dict[key.annotation, item.annotation], make)


class Generator:
    def __init__(self, random, kind):
        self.random, self.is_pydantic = random, kind == "pydantic"

    def typ(self, depth):
        if not depth or self.random.random() < 0.3:
            return self.random.choice(SCALARS)
        inner, key = self.typ(depth - 1), self.random.choice(KEYS)
        kinds = ("pydantic", "dataclass", "pydantic_dataclass") if self.is_pydantic else KINDS[:4]
        record = self.record(self.random.choice(kinds), depth - 1)
        options = [
            record,
            record,
            _list(inner),
            _list(record),
            _dict(key, inner),
            Typ(tuple[inner.annotation, ...], lambda draw: tuple(draw.several(inner))),
            Typ(set[key.annotation], lambda draw: set(draw.several(key))),
            Typ(frozenset[key.annotation], lambda draw: frozenset(draw.several(key))),
            Typ(record.annotation | None, lambda draw: draw.random.choice([None, record.make(draw)])),
        ]
        if self.is_pydantic:
            options += [
                self.union(),
                Typ(Size | str, lambda draw: draw.random.choice([Size.S, "xl"])),
                Typ(int | Level, lambda draw: draw.random.choice([Level.LOW, 7])),
                Typ(str | datetime, lambda draw: NOON if draw.risky() else "noon"),
                Typ(deque[int], lambda draw: deque(draw.several(INT), 9 if draw.risky() else None)),
                Typ(typing.Counter[str], lambda draw: Counter(draw.several(STR))),
            ]
        return self.random.choice(options)

    def union(self):
        """JSON cannot tell the second member from the first."""
        first, second = (_define("pydantic", {"size": INT}, set()) for _ in range(2))
        return Typ(first | second, lambda draw: (second if draw.risky() else first)(size=INT.make(draw)))

    def record(self, kind, depth):
        fields = {f"f{n}": self.typ(depth) for n in range(self.random.choice([0, 1, 1, 2, 2, 3, 3]))}
        uncompared = {name for name in fields if self.random.random() < 0.3}
        cls = _define(kind, fields, uncompared)
        child = cls if kind == "namedtuple" else _define(kind, {"more": INT}, set(), cls)

        def make(draw, is_root=False):
            values = {name: typ.make(draw) for name, typ in fields.items()}
            if not is_root and child is not cls and draw.risky():
                return child(**values, more=7)
            value = cls(**values)
            if kind == "pydantic" and draw.risky():
                value._private = 1
            elif kind != "namedtuple" and draw.risky():
                vars(value)["undeclared"] = {1}
            return value

        return Typ(cls, make)


def _define(kind, fields, uncompared, base=None):
    name, types = f"{kind.title()}{next(_numbers)}", {key: typ.annotation for key, typ in fields.items()}
    bases = (base,) if base else ()
    if kind.endswith("dataclass"):
        declared = [(key, types[key], dataclasses.field(compare=key not in uncompared)) for key in types]
        cls = dataclasses.make_dataclass(name, declared, bases=bases)
        cls = cls if kind == "dataclass" else pydantic.dataclasses.dataclass(cls)
    elif kind == "namedtuple":
        cls = NamedTuple(name, list(types.items()))
    elif kind == "struct":
        cls = msgspec.defstruct(
            name, list(types.items()), bases=bases or None, dict=True, eq=not uncompared
        )
    elif kind == "attrs":
        declared = {key: attrs.field(eq=key not in uncompared) for key in types}
        cls = attrs.define(slots=False)(type(name, bases, {"__annotations__": types, **declared}))
    else:
        namespace = {"__annotations__": types, "__module__": __name__, "_private": pydantic.PrivateAttr(0)}
        if uncompared:
            namespace["__eq__"] = lambda self, other: True
        cls = type(pydantic.BaseModel)(name, bases or (pydantic.BaseModel,), namespace)
    FIELDS[cls] = [*FIELDS.get(base, ()), *types]
    return cls


def fields(value):
    """The classes of all records in the value, and the values of their fields."""
    if type(value) in FIELDS:
        return type(value), [fields(getattr(value, name)) for name in FIELDS[type(value)]]
    if isinstance(value, dict):
        return {key: fields(item) for key, item in value.items()}
    return list(map(fields, value)) if isinstance(value, list | tuple | deque) else value


def everything(value, lists=None):
    """All that a program can find out about the value, including which of its lists are one object."""
    lists = {} if lists is None else lists
    if type(value) in FIELDS:
        held = {name: getattr(value, name) for name in FIELDS[type(value)]} | getattr(value, "__dict__", {})
        held |= getattr(value, "__pydantic_private__", {})
        return type(value), [(name, everything(held[name], lists)) for name in sorted(held)]
    if isinstance(value, dict):
        return type(value), [(key, everything(item, lists)) for key, item in value.items()]
    if isinstance(value, list | tuple | deque):
        number = lists.setdefault(id(value), len(lists)) if isinstance(value, list) else None
        items = [everything(item, lists) for item in value]
        return type(value), number, getattr(value, "maxlen", None), items
    if isinstance(value, datetime):
        return value, value.tzname()
    return type(value), value if isinstance(value, set | frozenset) else repr(value)
