"""Restores the classes that JSON does not record, so that an ordinary state can have an exact snapshot.

A decoder returns each field's declared type: the `0` of `discount: float = 0` comes back as `0.0`. A
snapshot therefore lists the conversions that turn the decoded copy into the original. They are only a
proposal, and `states` compares the result with the original before it stores them.
"""

import sys
from collections import Counter, OrderedDict, defaultdict
from copy import copy
from datetime import datetime
from decimal import Decimal
from enum import Enum
from functools import cached_property
from typing import Any
from zoneinfo import ZoneInfo

import msgspec

from allsource.typed.fields import Field, declared_types, fields_of, unparametrized

_BUILT_IN: dict[str, Any] = {
    cls.__name__: cls
    for cls in (int, float, str, Decimal, list, tuple, set, frozenset, dict, OrderedDict, Counter)
}


class Conversions(msgspec.Struct, array_like=True):
    """What turns one decoded object into its original."""

    steps: list[tuple[str, str]]
    """The kind and the argument of each step for the object itself."""
    parts: dict[int, "Conversions"]  # noqa: UP037 (msgspec 0.21 evaluates it before the class exists)
    """By the index in `_parts`."""


def conversions_of(value: Any, back: Any) -> Conversions | None:
    """None if the decoded copy `back` needs no conversion, or if none is known."""
    pairs = enumerate(zip(_parts(value), _parts(back), strict=False))
    parts = {index: found for index, pair in pairs if (found := conversions_of(*pair))}
    steps = _steps(value, back)
    return Conversions(steps, parts) if steps or parts else None


def converted(back: Any, conversions: Conversions, field: Field) -> Any:
    """`field` is the innermost field that holds the object. Unfit conversions can raise any error."""
    if (fields := fields_of(type(back))) is not None:
        back = copy(back)  # it may be a default, which other states share
    if conversions.parts:
        parts = _parts(back)
        for index, inner in conversions.parts.items():
            parts[index] = converted(parts[index], inner, fields[index] if fields else field)
        back = _with_parts(back, parts)
    for kind, argument in conversions.steps:
        back = _after_step(back, kind, argument, field)
    return back


def _steps(value: Any, back: Any) -> list[tuple[str, str]]:
    cls = type(value)
    if fields_of(cls) is not None:
        held = getattr(value, "__dict__", {})
        steps = [("cached", name) for name in held if isinstance(getattr(cls, name, None), cached_property)]
        if "__orig_class__" in held:  # `Cart[int]()` sets it
            steps.append(("alias", repr(held["__orig_class__"])))
        if cls is not type(back) and cls is unparametrized(type(back)):
            steps.append(("unparametrized", ""))
        return steps
    if cls is datetime and isinstance(value.tzinfo, ZoneInfo):
        return [("zone", value.tzinfo.key)]
    if cls is type(back):
        return []
    if cls is defaultdict and value.default_factory in _BUILT_IN.values():
        return [("defaultdict", value.default_factory.__name__)]
    if isinstance(value, Enum):
        return [("enum", f"{cls.__module__}:{cls.__qualname__}:{cls!r}")]
    return [("class", cls.__name__)] if cls in _BUILT_IN.values() else []


def _after_step(back: Any, kind: str, argument: str, field: Field) -> Any:
    match kind:
        case "class":
            return _BUILT_IN[argument](back)
        case "defaultdict":
            return defaultdict(_BUILT_IN[argument], back)
        case "zone":
            return back.astimezone(ZoneInfo(argument))
        case "enum":
            return _enum_named(argument, field)(back)
        case "alias":
            vars(back)["__orig_class__"] = declared_types(field)[argument]
        case "unparametrized":
            object.__setattr__(back, "__class__", unparametrized(type(back)))
        case "cached":
            getattr(back, argument)
        case _:
            raise ValueError(f"the conversion {kind!r} is unknown")
    return back


def _enum_named(argument: str, field: Field) -> type[Enum]:
    """A field of type `str` need not mention its enum. A stored name never causes an import."""
    module, qualified_name, printed = argument.split(":", 2)
    found: Any = declared_types(field).get(printed)
    if found is None:
        found = sys.modules[module]
        for name in qualified_name.split("."):
            found = vars(found)[name]
    if isinstance(found, type) and issubclass(found, Enum):
        return found
    raise ValueError(f"{qualified_name} is not an enum")


def _parts(value: Any) -> list[Any]:
    if (fields := fields_of(type(value))) is not None:
        return [getattr(value, field.name, None) for field in fields]
    if isinstance(value, dict):
        return [part for item in value.items() for part in item]
    return list(value) if isinstance(value, list | tuple) else []


def _with_parts(value: Any, parts: list[Any]) -> Any:
    if isinstance(value, dict):
        (value := copy(value)).clear()
        for key, item in zip(parts[::2], parts[1::2], strict=True):
            value[key] = item
        return value
    if isinstance(value, list | tuple):
        return getattr(value, "_make", type(value))(parts)
    assign: Any = msgspec.structs.force_setattr if isinstance(value, msgspec.Struct) else object.__setattr__
    for field, part in zip(fields_of(type(value)) or (), parts, strict=True):
        assign(value, field.name, part)
    return value
