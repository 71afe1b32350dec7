"""Finds the stream, type and time in the JSON objects of other programs. Pure."""

from __future__ import annotations

import json
from collections.abc import Mapping
from decimal import Decimal, InvalidOperation

from allsource.cli.event_fields import EVENT_KEYS, Fields, id_in, shown_json, string_in
from allsource.cli.records import Record
from allsource.node.http import rawjson
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.times import TIME_FORMS, as_microseconds, read_time

_UNITS = ((10**8, 10**6), (10**11, 10**3), (10**14, 1), (10**17, Decimal("0.001")))
"""For seconds, milliseconds, microseconds and nanoseconds: the lowest number that is taken as a Unix time
in that unit, and the microseconds in it. Each covers the years 1973 to 5138."""


class FieldNames:
    """Maps objects to the keys that `import` knows. `paths` holds, for some of the keys `stream`, `type`
    and `timestamp`, the field that has the value; dots lead into nested objects.

    The first object decides for all. If its other keys are those of an event, they keep their meaning.
    Otherwise the whole object is the event's data, so nothing is dropped.
    """

    def __init__(self, paths: Mapping[str, str]) -> None:
        self._paths = {"stream": "stream", "type": "type", **paths}
        self._wraps: bool | None = None

    def renamed(self, record: Record, fields: Fields) -> Fields:
        """The object's fields under the usual keys. Raises `InvalidRequest`."""
        named = {key: _value_at(fields, path) for key, path in self._paths.items()}
        if named["stream"].isdigit():  # a numeric id
            named["stream"] = json.dumps(named["stream"].decode()).encode()
        others = {key: value for key, value in fields.items() if key not in self._paths.values()}
        if self._wraps is None:
            self._wraps = not _is_event(others)
        return {"data": record.text, **named} if self._wraps else {**others, **named}


def _value_at(fields: Fields, path: str) -> bytes:
    key, _, rest = path.partition(".")
    if path in fields:
        return fields[path]
    if rest and fields.get(key, b"")[:1] == b"{":
        return _value_at(rawjson.members(fields[key]), rest)
    raise InvalidRequest(f"the field {path!r} is missing; the fields are {', '.join(list(fields)[:20])}")


def _is_event(fields: Fields) -> bool:
    try:
        id_in(fields)
    except InvalidRequest:
        return False
    return "data" in fields and fields.keys() <= {*EVENT_KEYS, "version"} - {"type"}


def time_in(fields: Fields, key: str) -> int:
    """A time in microseconds since 1970, from a text or a Unix time. Raises `InvalidRequest`."""
    if key not in fields:
        raise InvalidRequest(
            f"{key!r} is missing, so the event has no time to keep; --time names its field"
        )
    raw = fields[key]
    text = string_in(fields, key) if raw[:1] == b'"' else raw.decode()
    try:
        number = Decimal(text)
        found = next((int(number * unit) for low, unit in _UNITS if low <= number < 1000 * low), 0)
    except InvalidOperation:
        try:
            found = as_microseconds(read_time(text))
        except ValueError:
            found = 0
    if found <= 0:
        raise InvalidRequest(
            f"the time must be after 1970, as a Unix time or {TIME_FORMS}, not {shown_json(raw)}"
        )
    return found
