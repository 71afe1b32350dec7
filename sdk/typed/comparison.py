"""Compares a value with what its encoding decodes to, by structure.

A class's own `==` may ignore fields, and a second encoding omits what the first one omitted, so neither
shows a loss. There is one comparison, with three standards:

* `other_value`: all fields have equal values. A downcast must meet it.
* `lost_field`: less than that, for events. A value may be converted to its field's type.
* `other_state`: more than that, for snapshots. No code may be able to tell the two apart.

A difference names a place and classes, but no value or key, because it ends up in logs.
"""

from collections import deque
from collections.abc import Collection, Iterable, Mapping
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from itertools import compress, repeat
from operator import attrgetter
from typing import Any, NamedTuple, get_origin
from uuid import UUID

import msgspec

from allsource.typed.columns import SCALARS, attributes_in, classes_in, has_class, items_in
from allsource.typed.fields import (
    Field,
    are_other_members,
    attributes_of,
    fields_of,
    is_frozen,
    unparametrized,
)

_PLAIN = frozenset((str, int, bool, bytes, date, timedelta, UUID))
"""The classes whose `==` compares all that an instance holds."""
_NUMBERS = (int, float, Decimal)
_SETS = (set, frozenset)
_SEQUENCES = (list, tuple, deque)
_COLLECTIONS = (*_SEQUENCES, *_SETS)
_PRINTED = ("pathlib", "ipaddress", "fractions", "pydantic.networks", "pydantic_core")
"""The modules of the immutable classes whose `repr` shows all that an instance holds."""
_ASTERISKS = "*" * 10
"""What pydantic writes in the place of a secret."""
_MISSING = object()
_NO_FIELD = Field("", "", Any, None)


class Difference(NamedTuple):
    """The first place at which two values differ."""

    what: str
    path: str = ""
    may_be_intended: bool = True
    """Whether a class's own serializer can have asked for it."""

    def within(self, step: str) -> Difference:
        return self._replace(path=step + self.path)

    def __str__(self) -> str:
        return f"{self.path.removeprefix('.') or 'it'} {self.what}"


_CHANGED = Difference("would come back with another value")
_LOST = Difference("would be lost")


class _Comparison:
    """Compares the values of all fields."""

    def compare(self, value: Any, back: Any, field: Field) -> Difference | None:
        """`field` is the innermost field that holds the value."""
        cls = type(value)
        if value is back:
            return None
        if cls is not type(back):
            return self._converted(value, back, field)
        if cls in _PLAIN:
            return None if value == back else _CHANGED
        return self._alike(value, back, field)

    def _alike(self, value: Any, back: Any, field: Field) -> Difference | None:
        """Compare two instances of one class."""
        if (fields := fields_of(type(value))) is not None:
            return self._records(value, back, fields)
        if isinstance(value, Mapping):
            return self._mappings(value, back, field)
        if isinstance(value, _COLLECTIONS):
            return self._collections(value, back, field)
        return self._scalars(value, back)

    def _converted(self, value: Any, back: Any, field: Field) -> Difference | None:
        """Compare instances of two classes."""
        if type(value) in _NUMBERS and type(back) in _NUMBERS:
            return self._scalars(value, back)
        return _other_class(value, back)

    def _records(self, value: Any, back: Any, fields: tuple[Field, ...]) -> Difference | None:
        for field in fields:
            one, other = getattr(value, field.name, _MISSING), getattr(back, field.name, _MISSING)
            if found := self._fields(one, other, field):
                return found.within(f".{field.name}")
        if extra := getattr(value, "__pydantic_extra__", None):
            return self._named(extra, back.__pydantic_extra__ or {})
        return None

    def _fields(self, value: Any, back: Any, field: Field) -> Difference | None:
        return self.compare(value, back, field)

    def _named(self, value: Mapping[str, Any], back: Mapping[str, Any]) -> Difference | None:
        for name, held in value.items():
            if found := self.compare(held, back.get(name, _MISSING), _NO_FIELD):
                return found.within(f".{name}")
        return None

    def _mappings(
        self, value: Mapping[Any, Any], back: Mapping[Any, Any], field: Field
    ) -> Difference | None:
        if len(value) != len(back):
            return Difference("would come back with other keys")
        for key, key_back in self._paired_keys(value, back):
            if found := self.compare(key, key_back, field):
                return found.within(".keys()")
            if found := self.compare(value[key], back[key_back], field):
                return found.within("[...]")
        return None

    def _paired_keys(self, value: Collection[Any], back: Collection[Any]) -> Iterable[tuple[Any, Any]]:
        keys = {key: key for key in back}
        if all(key in keys for key in value):
            return [(key, keys[key]) for key in value]
        return zip(value, back, strict=True)  # JSON has converted the keys

    def _collections(
        self, value: Collection[Any], back: Collection[Any], field: Field
    ) -> Difference | None:
        if len(value) != len(back):
            return Difference("would come back with other items")
        if isinstance(back, _SETS):
            return self._sets(value, back, field)
        for index, (item, item_back) in enumerate(zip(value, back, strict=True)):
            if found := self.compare(item, item_back, field):
                return found.within(f"[{index}]")
        return None

    def _sets(self, value: Iterable[Any], back: Iterable[Any], field: Field) -> Difference | None:
        left, unpaired = {item: item for item in back}, []
        for item in value:
            if type(item).__hash__ is None or item not in left:
                unpaired.append(item)
            elif found := self.compare(item, left.pop(item), field):
                return found.within("{...}")
        for item in unpaired:  # converted, or without an `==`
            found = None
            for candidate in left:
                if not (found := self._tried(item, candidate, field)):
                    del left[candidate]
                    break
            else:
                return (found or _LOST).within("{...}")
        return None

    def _tried(self, value: Any, back: Any, field: Field) -> Difference | None:
        """Compare two values that may not belong together."""
        return self.compare(value, back, field)

    def _scalars(self, value: Any, back: Any) -> Difference | None:
        try:
            if isinstance(value, datetime):  # across zones, `==` fails in the hour that is repeated
                return _CHANGED if value - back else None
            return None if value == back or (value != value and back != back) else _CHANGED
        except Exception:  # for example numpy arrays
            return _CHANGED


class _OfEvents(_Comparison):
    """Allows what loses no field, such as a tuple in a list's field, or a time in a field of type `Any`."""

    def _fields(self, value: Any, back: Any, field: Field) -> Difference | None:
        found = self.compare(value, back, field)
        return None if found and found.may_be_intended and field.has_serializer else found

    def _converted(self, value: Any, back: Any, field: Field) -> Difference | None:
        if value is _MISSING or value is msgspec.UNSET:
            return None
        if back is None and isinstance(value, float):
            return Difference("is NaN or infinite, and would come back as None", may_be_intended=False)
        if back is None or back is _MISSING:
            return _other_class(value, back)
        if not _is_equivalent(value, back) and are_other_members(field.annotation, type(value), type(back)):
            found = _other_class(value, back, ", another member of its union")
            return found._replace(may_be_intended=fields_of(type(value)) is None)
        if (fields := fields_of(type(value))) is not None:
            return self._converted_record(value, back, fields, field)
        if isinstance(value, Mapping) and isinstance(back, Mapping):
            return self._mappings(value, back, field)
        if isinstance(value, _COLLECTIONS) and isinstance(back, _COLLECTIONS):
            return self._collections(value, back, field)
        if isinstance(value, _NUMBERS) and isinstance(back, _NUMBERS):
            return self._scalars(value, back)
        return _lost_zone(value, back) or _hidden_secret(value, back)

    def _converted_record(
        self, value: Any, back: Any, fields: tuple[Field, ...], field: Field
    ) -> Difference | None:
        if unparametrized(type(value)) is unparametrized(type(back)):
            return self._records(value, back, fields)
        if fields_of(type(back)) is not None:
            advice = ": name its class in the field's type, with a tag or discriminator if that is a union"
            return _other_class(value, back, advice)._replace(may_be_intended=False)
        if getattr(value, "__pydantic_root_model__", False):
            return self._fields(value.root, back, fields[0])
        if isinstance(value, tuple) and isinstance(back, _COLLECTIONS):
            return self._collections(value, back, field)
        if isinstance(value, msgspec.Struct):  # msgspec writes all fields, but may omit defaults
            fields = tuple(each for each in fields if isinstance(back, Mapping) and each.key in back)
        for each in fields:  # in a field of type `Any`, a record comes back as a dict
            held = back.get(each.key, _MISSING) if isinstance(back, Mapping) else _MISSING
            untyped = each._replace(annotation=Any)
            if found := self._fields(getattr(value, each.name, _MISSING), held, untyped):
                return found.within(f".{each.name}")
        return None

    def _scalars(self, value: Any, back: Any) -> Difference | None:
        if isinstance(value, (*_NUMBERS, datetime, time, Enum, str, bytes)):
            return _lost_zone(value, back) or super()._scalars(value, back)
        return _hidden_secret(value, back)  # any other class brings its own serializer


_Columns = tuple[list[Any], list[Any], Field]
"""A column of a value, the same column of its copy, and the innermost field that holds them."""


class _OfLargeEvents(_OfEvents):
    """Applies the same standard by `columns`, but cannot name the place of a difference."""

    def is_whole(self, value: object, back: object) -> bool:
        pending: list[_Columns] = [([value], [back], _NO_FIELD)]
        while pending:
            values, backs, field = pending.pop()
            if (inner := self._divided(values, backs, field)) is not None:
                pending += inner
            elif any(map(self._fields, values, backs, repeat(field))):
                return False
        return True

    def _divided(self, values: list[Any], backs: list[Any], field: Field) -> list[_Columns] | None:
        """The columns that remain to be compared. None if the objects must be compared one by one."""
        classes = classes_in(values)
        if time in classes and _has_time_with_zone(values):
            return None
        if classes <= SCALARS and _are_equal(values, backs):
            return []
        column, mixed = (values, classes) if len(classes) > 1 else (backs, classes_in(backs))
        if len(mixed) > 1:
            selectors = [has_class(column, cls) for cls in mixed]
            return [([*compress(values, each)], [*compress(backs, each)], field) for each in selectors]
        cls, cls_back = type(values[0]), type(backs[0])
        if cls is not cls_back and are_other_members(field.annotation, cls, cls_back):
            return None
        if cls in SCALARS or issubclass(cls, Enum):
            is_printed = cls_back is str and cls is not str  # as in a field of type `Any`
            return [] if is_printed or _are_equal(values, backs) else None
        if (fields := fields_of(cls)) is None:
            return self._items(values, backs, field)
        if unparametrized(cls) is not unparametrized(cls_back):
            return None
        if hasattr(cls, "__pydantic_extra__"):
            fields += (_NO_FIELD._replace(name="__pydantic_extra__"),)
        return [
            (attributes_in(values, each.name, _MISSING), attributes_in(backs, each.name, _MISSING), each)
            for each in fields
        ]

    def _items(self, values: list[Any], backs: list[Any], field: Field) -> list[_Columns] | None:
        value, back = values[0], backs[0]
        if isinstance(value, _SETS):
            classes = classes_in(items := items_in(values))
            is_plain = classes <= SCALARS and not (time in classes and _has_time_with_zone(items))
            return [] if is_plain and _are_equal(values, backs) else None
        are_dicts = isinstance(value, dict) and isinstance(back, dict)
        are_sequences = isinstance(value, _SEQUENCES) and isinstance(back, _SEQUENCES)
        if not (are_dicts or are_sequences) or [*map(len, values)] != [*map(len, backs)]:
            return None
        columns = [(items_in(values), items_in(backs), field)]
        if are_dicts:
            held, held_back = (map(type(column[0]).values, column) for column in (values, backs))
            columns.append((items_in(held), items_in(held_back), field))
        return columns


def _are_equal(value: object, back: object) -> bool:
    try:
        return bool(value == back)
    except Exception:  # for example numpy arrays
        return False


class _OfStates(_Comparison):
    """Also compares classes, all attributes, the order of keys, and which objects are shared."""

    def __init__(self) -> None:
        self._counterparts: dict[int, int] = {}
        """The ids of the objects that were compared, in both directions."""

    def _converted(self, value: Any, back: Any, field: Field) -> Difference | None:
        return _other_class(value, back)

    def _alike(self, value: Any, back: Any, field: Field) -> Difference | None:
        cls = type(value)
        is_record = fields_of(cls) is not None
        if not (is_record or isinstance(value, (dict, *_COLLECTIONS))):
            return self._scalars(value, back)
        if not (is_frozen(cls) if is_record else isinstance(value, tuple | frozenset)):
            known = self._counterparts.get(id(value)), self._counterparts.get(id(back))
            if known == (id(back), id(value)):
                return None
            if known != (None, None):  # a change of one would no longer change the other
                return Difference("is the same object as another part of the state, and would be a copy")
            self._counterparts.update({id(value): id(back), id(back): id(value)})
        if cls not in (dict, *_COLLECTIONS) and (found := self._attributes(value, back)):
            return found
        if isinstance(value, deque) and value.maxlen != back.maxlen:
            return _CHANGED.within(".maxlen")
        if isinstance(value, dict):
            return self._mappings(value, back, field)
        return self._collections(value, back, field) if isinstance(value, _COLLECTIONS) else None

    def _attributes(self, value: Any, back: Any) -> Difference | None:
        held, held_back = attributes_of(value), attributes_of(back)
        for name in held_back.keys() - held.keys():
            return Difference("would be added", f".{name}")
        return self._named(held, held_back)

    def _paired_keys(self, value: Collection[Any], back: Collection[Any]) -> Iterable[tuple[Any, Any]]:
        return zip(value, back, strict=True)

    def _tried(self, value: Any, back: Any, field: Field) -> Difference | None:
        return _OfStates().compare(value, back, field)

    def _scalars(self, value: Any, back: Any) -> Difference | None:
        cls = type(value)
        if cls in (datetime, time):
            if _zone(value) != _zone(back):
                return Difference("would come back in another time zone")
            return _CHANGED if repr(value.replace(tzinfo=None)) != repr(back.replace(tzinfo=None)) else None
        if _is_secret(value):
            return self.compare(value.get_secret_value(), back.get_secret_value(), _NO_FIELD)
        if (
            cls in (float, Decimal, complex)
            or isinstance(value, Enum)
            or get_origin(value)  # the `__orig_class__` of a generic class's instance
            or cls.__module__.startswith(_PRINTED)
        ):
            return _CHANGED if repr(value) != repr(back) else None
        return Difference(f"is a {cls.__name__}, which cannot be compared")


def _other_class(value: object, back: object, more: str = "") -> Difference:
    if back is _MISSING:
        return _LOST
    name = "None" if back is None else type(back).__name__
    return Difference(f"has the class {type(value).__name__}, and would come back as {name}{more}")


def _is_equivalent(value: Any, back: Any) -> bool:
    """Whether another member of a union can stand for the value. The class of a record is information, and
    so is the choice between two enums."""
    if fields_of(type(value)) is not None or (isinstance(value, Enum) and isinstance(back, Enum)):
        return False
    return _are_equal(value, back)


def _is_secret(value: object) -> bool:
    return hasattr(value, "get_secret_value")


def _hidden_secret(value: Any, back: Any) -> Difference | None:
    if not _is_secret(value):
        return None
    stored = back.get_secret_value() if _is_secret(back) else back
    if stored in (_ASTERISKS, _ASTERISKS.encode()) and stored != value.get_secret_value():
        what = "is a secret, which pydantic stores as asterisks: give its field a serializer"
        return Difference(what, may_be_intended=False)
    return None


def _has_time_with_zone(column: list[Any]) -> bool:
    return any(map(attrgetter("tzinfo"), compress(column, has_class(column, time))))


def _lost_zone(value: object, back: object) -> Difference | None:
    """A named zone has no offset without a date, so JSON omits that of a `time`, and `==` ignores it."""
    if not isinstance(value, time) or value.tzinfo is None or value.utcoffset() is not None:
        return None
    if getattr(back, "tzinfo", None) is not None:  # the class has restored it
        return None
    return Difference(
        "would lose its time zone: store the zone's name in another field, or use a fixed offset"
    )


def _zone(moment: datetime | time) -> object:
    """pydantic has its own class for a fixed offset, which counts as the standard one."""
    zone = moment.tzinfo
    if isinstance(zone, timezone) or type(zone).__module__.startswith("pydantic_core"):
        return moment.utcoffset(), (moment.tzname() or "").removeprefix("UTC")
    return zone


_VALUES, _EVENTS = _Comparison(), _OfLargeEvents()


def other_value(value: object, back: object) -> Difference | None:
    """Where two decoded values differ."""
    return _VALUES.compare(value, back, _NO_FIELD)


def lost_field(value: object, back: object, *, is_large: bool = False) -> Difference | None:
    """Where an event would lose a field, its value, or the class of a record or of a union's member."""
    return None if is_large and _EVENTS.is_whole(value, back) else _EVENTS.compare(value, back, _NO_FIELD)


def other_state(value: object, back: object) -> Difference | None:
    """Where a state and its copy differ in any way. An object of an unknown kind is a difference."""
    return _OfStates().compare(value, back, _NO_FIELD)
