"""Reads numbers and booleans from their texts, in data that does not fit its class otherwise.

An imported CSV row has only texts, and an event cannot be changed. So a text is replaced where the field's
type cannot be a text, and the text has exactly one meaning in that type. Any other text stays, and the
decoder reports it.
"""

import math
import re
from collections.abc import Callable, Collection, Mapping
from decimal import Decimal
from enum import Enum
from types import NoneType
from typing import Any, Literal, get_args, get_origin

import msgspec

from allsource.typed.fields import alternatives, declared_fields

_BOOLEANS = dict.fromkeys(("true", "t", "yes", "y", "1"), b"true") | dict.fromkeys(
    ("false", "f", "no", "n", "0"), b"false"
)
_INTEGER = re.compile(r"([+-]?[0-9]{1,100})(\.00?)?")
"""`1.000` may be a thousand, and a spreadsheet has rounded a number with an exponent."""
_FLOAT = re.compile(r"[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]{1,3})?")

_items = msgspec.json.Decoder(list[msgspec.Raw]).decode
_members = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_text = msgspec.json.Decoder(str).decode


def with_values(cls: Any, data: bytes, may_convert: Callable[[bytes], bool]) -> bytes:
    """The JSON `data` of a class or an annotation, with values in the place of the texts whose JSON
    `may_convert` accepts. Raises `ValueError` if it is not JSON."""
    allowed, data = list(alternatives(cls)), data.strip()
    if data.startswith(b'"'):
        return (_value_of(_text(data).strip(), allowed) if may_convert(data) else None) or data
    nested = [each for each in allowed if _has_parts(each)]
    if len(nested) != 1 or any(map(_takes_anything, allowed)):
        return data
    origin, arguments = get_origin(nested[0]) or nested[0], get_args(nested[0])
    if data.startswith(b"{"):
        return _with_members(origin, arguments, data, may_convert)
    if data.startswith(b"[") and (len(arguments) == 1 or arguments[1:] == (...,)):
        return b"[%b]" % b",".join(
            with_values(arguments[0], bytes(raw), may_convert) for raw in _items(data)
        )
    return data


def _with_members(
    cls: Any, arguments: tuple[Any, ...], data: bytes, may_convert: Callable[[bytes], bool]
) -> bytes:
    members = _members(data)
    types = {field.key: field.annotation for field in declared_fields(cls)}
    is_record = bool(types)
    if not is_record and issubclass(cls, Mapping):
        types = dict.fromkeys(members, arguments[-1])
    for key in types.keys() & members.keys():
        value = with_values(types[key], bytes(members[key]), may_convert)
        if is_record and value == b'""' and may_convert(value) and not _takes("", alternatives(types[key])):
            del members[key]  # an empty cell has no value, so the field's default applies
        else:
            members[key] = msgspec.Raw(value)
    return msgspec.json.encode(members)


def _has_parts(annotation: Any) -> bool:
    cls = get_origin(annotation) or annotation
    is_container = isinstance(cls, type) and issubclass(cls, Collection) and bool(get_args(annotation))
    return is_container or (isinstance(cls, type) and bool(declared_fields(cls)))


def _takes_anything(annotation: Any) -> bool:
    """Whether it allows every value, or is not known."""
    return annotation in (Any, object, msgspec.Raw) or not isinstance(
        get_origin(annotation) or annotation, type
    )


def _constants(annotation: Any) -> list[Any] | None:
    """The values of a `Literal` or an enum."""
    if get_origin(annotation) is Literal:
        return [getattr(each, "value", each) for each in get_args(annotation)]
    is_enum = isinstance(annotation, type) and issubclass(annotation, Enum)
    return [member.value for member in annotation] if is_enum else None


def _takes(text: str, allowed: Any) -> bool:
    """Whether the text is a value of one of these types as it stands."""
    return any(
        text in constants
        if (constants := _constants(each)) is not None
        else _takes_anything(each) or issubclass(get_origin(each) or each, str | bytes | bytearray)
        for each in allowed
    )


def _value_of(text: str, allowed: list[Any]) -> bytes | None:
    """The JSON of the one value that the text can mean, if there is one."""
    if _takes(text, allowed):
        return None
    classes: set[Any] = set()
    for each in allowed:
        constants = _constants(each)
        classes.update([each] if constants is None else map(type, constants))
    if not text:
        return b"null" if NoneType in classes else None
    if not classes <= {int, float, bool, NoneType, msgspec.UnsetType}:  # such as a date, or a Decimal
        return None
    number = (int in classes and _integer(text)) or (float in classes and _float(text))
    boolean = bool in classes and _BOOLEANS.get(text.lower())
    return None if number and boolean else number or boolean or None


def _integer(text: str) -> bytes | None:
    return b"%d" % int(match[1]) if (match := _INTEGER.fullmatch(text)) else None


def _float(text: str) -> bytes | None:
    """None for an integer that a float would round, and for a number outside its range."""
    if not _FLOAT.fullmatch(text) or not math.isfinite(number := float(text)):
        return None
    must_be_exact = number == 0 or _INTEGER.fullmatch(text)
    return None if must_be_exact and Decimal(text) != number else repr(number).encode()
