"""Walks a large value by columns, so that the loops over its items run in C.

A column is a list of the objects that have the same place in a value, such as the prices of all lines of
an order. Python code then runs once for each column, and not once for each object.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import reduce
from itertools import compress, repeat
from operator import attrgetter, iadd, is_
from typing import Any
from uuid import UUID

from allsource.typed.fields import fields_of

LARGE_BYTES = 512
"""The size of a value's JSON from which a walk by columns is faster."""
SCALARS = frozenset(
    (str, int, float, bool, bytes, Decimal, UUID, date, datetime, time, timedelta, type(None))
)


def classes_in(column: Iterable[Any]) -> set[Any]:
    return set(map(type, column))


def items_in(collections: Iterable[Iterable[Any]]) -> list[Any]:
    return reduce(iadd, collections, [])


def attributes_in(records: list[Any], name: str, default: object) -> list[Any]:
    try:
        return list(map(attrgetter(name), records))
    except AttributeError:
        return [getattr(record, name, default) for record in records]


def has_class(column: list[Any], cls: type[Any]) -> list[bool]:
    """A selector for `itertools.compress`."""
    return list(map(is_, map(type, column), repeat(cls)))


def sets_in(value: object) -> Iterator[Any]:
    """The outermost sets in a value, except in the fields that have a serializer."""
    columns: list[list[Any]] = [[value]]
    while columns:
        classes = classes_in(column := columns.pop())
        for cls in classes - SCALARS:
            alike = column if len(classes) == 1 else list(compress(column, has_class(column, cls)))
            if issubclass(cls, set | frozenset):
                yield from alike
            elif fields := fields_of(cls):
                columns += [
                    attributes_in(alike, each.name, None) for each in fields if not each.has_serializer
                ]
            elif issubclass(cls, dict):
                columns.append(items_in(map(cls.values, alike)))
            elif issubclass(cls, list | tuple | deque):
                columns.append(items_in(alike))
