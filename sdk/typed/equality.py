"""Finds the classes whose own `==` proves that an event is stored whole, without `comparison`."""

import dataclasses
from collections.abc import Callable
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin
from uuid import UUID

import msgspec

from allsource.typed.fields import fields_of

_SCALARS = (str, int, float, bool, bytes, NoneType, Decimal, UUID, date, datetime, timedelta)


is_compared_whole: Callable[[Any], bool] = lru_cache(4096)(lambda cls: _is_whole(cls, set()))
"""Whether `==` on a decoded instance of a class compares all that it holds, and it holds no set."""


def _is_whole(annotation: Any, seen: set[type[Any]]) -> bool:
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin in (Union, UnionType):  # members of two enums can be equal
        members = [each for each in arguments if each is not NoneType]
        is_ambiguous = len(members) > 1 and any(get_origin(each) or _is_enum(each) for each in members)
        return not is_ambiguous and all(_is_whole(each, seen) for each in members)
    if origin in (list, tuple, dict):
        return bool(arguments) and all(each is ... or _is_whole(each, seen) for each in arguments)
    if origin is Literal or _is_enum(annotation) or annotation in _SCALARS:
        return True
    if not isinstance(annotation, type) or not _compares_all_fields(annotation):
        return False
    if annotation in seen:
        return True
    seen.add(annotation)
    fields = fields_of(annotation) or ()
    return all(not each.has_serializer and _is_whole(each.annotation, seen) for each in fields)


def _is_enum(annotation: Any) -> bool:
    return isinstance(annotation, type) and issubclass(annotation, Enum)


def _compares_all_fields(cls: type[Any]) -> bool:
    """Whether the class has the `==` of its library, which compares the class and each field."""
    if issubclass(cls, msgspec.Struct):
        return cls.__struct_config__.eq and cls.__eq__ is msgspec.Struct.__eq__
    if dataclasses.is_dataclass(cls):
        code = getattr(vars(cls).get("__eq__"), "__code__", None)
        is_generated = code is not None and code.co_qualname.startswith("__create_fn__.")
        return is_generated and all(each.compare for each in dataclasses.fields(cls))
    config = getattr(cls, "model_config", {})
    return getattr(cls.__eq__, "__module__", "") == "pydantic.main" and config.get("extra") != "allow"
