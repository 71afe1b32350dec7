"""Writes the members of each set in an event in a fixed order.

The order of a set of texts differs from one process to the next. A worker that repeats an append after a
crash would send other bytes, and get a conflict. The libraries can sort sets only together with the keys of
dicts, whose order an event must keep.

A set whose members are made of numbers, UUIDs and times with a zone keeps its order. That does not depend
on the process, and a retry must still match the bytes that are already stored.
"""

from collections import OrderedDict, deque
from collections.abc import Iterable
from datetime import datetime, time, timedelta
from decimal import Decimal
from itertools import repeat
from typing import Any
from uuid import UUID

import msgspec

from allsource.typed.columns import LARGE_BYTES, sets_in
from allsource.typed.fields import fields_of, is_frozen

_SCALARS = frozenset((str, int, float, bool, Decimal, UUID, type(None)))
_NUMERIC_HASHES = frozenset(cls.__hash__ for cls in (int, float, Decimal, UUID, timedelta))

_items = msgspec.json.Decoder(list[msgspec.Raw]).decode
_members = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


def with_sorted_sets(value: Any, data: bytes, *, every: bool = False) -> bytes:
    """`data` is the JSON of the value. A part that does not have the value's structure stays as it is.
    `every` also sorts the sets that otherwise keep their order, for a comparison."""
    if b"[" not in data:
        return data
    if not any(map(_holds_set, sets_in(value) if len(data) >= LARGE_BYTES else [value], repeat(every))):
        return data
    if getattr(value, "__pydantic_root_model__", False):
        return with_sorted_sets(value.root, data, every=every)
    parts, fields = list(_parts(value)), fields_of(type(value))
    is_array = data.startswith(b"[") and not isinstance(
        value, msgspec.Struct
    )  # a tag would shift its fields
    if is_array and len(items := _items(data)) == len(parts):
        written = list(map(bytes, items))
        if data.count(b"[") > 1:
            written = [with_sorted_sets(*pair, every=every) for pair in zip(parts, written, strict=True)]
        return b"[%b]" % b",".join(sorted(written) if isinstance(value, (set, frozenset)) else written)
    if data.startswith(b"{"):
        members = _members(data)
        keys: Iterable[str] = [field.key for field in fields] if fields else members
        if isinstance(value, OrderedDict):  # its JSON can have another order
            keys = map(str, value)
        held = dict(zip(keys, parts, strict=False))
        pairs = [
            (key, with_sorted_sets(held.get(key), bytes(raw), every=every)) for key, raw in members.items()
        ]
        return b"{%b}" % b",".join(b"%b:%b" % (msgspec.json.encode(key), raw) for key, raw in pairs)
    return data


def _holds_set(value: Any, every: bool) -> bool:
    if isinstance(value, (set, frozenset)):
        return every or not all(map(_has_same_hash_everywhere, value))
    return any(_holds_set(part, every) for part in _parts(value) if type(part) not in _SCALARS)


def _has_same_hash_everywhere(member: Any) -> bool:
    cls: Any = type(member)
    if cls.__hash__ in _NUMERIC_HASHES or (cls in (datetime, time) and member.utcoffset() is not None):
        return True
    is_composed = isinstance(member, (tuple, frozenset)) or (fields_of(cls) and is_frozen(cls))
    is_salted = hasattr(cls, "__attrs_attrs__") or isinstance(member, msgspec.Struct)  # by its class
    return bool(is_composed) and not is_salted and all(map(_has_same_hash_everywhere, _parts(member)))


def _parts(value: Any) -> Iterable[Any]:
    if fields := fields_of(type(value)):
        return [None if field.has_serializer else getattr(value, field.name, None) for field in fields]
    if isinstance(value, dict):
        return value.values()
    return value if isinstance(value, (list, tuple, deque, set, frozenset)) else ()
