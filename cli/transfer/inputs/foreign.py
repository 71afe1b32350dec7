"""Finds the stream, type and time in the objects and rows of other programs. Pure."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC
from decimal import Decimal, InvalidOperation

from allsource.cli.event_text.event_fields import EVENT_KEYS, Fields, id_in, shown_json, string_in
from allsource.cli.event_text.records import Record
from allsource.cli.transfer.export_format.layout import LAYOUT_KEYS
from allsource.cli.transfer.inputs.time_checks import check_offset, check_unambiguous, parse_with_format
from allsource.node.http import rawjson
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.times import TIME_FORMS, as_microseconds, read_time

_ORIGIN = ("version", "partition", "position", "tag", "tag_number", "timestamp")
KEYS = dict.fromkeys(("stream", *EVENT_KEYS, *LAYOUT_KEYS, "labels", "schema_version", *_ORIGIN, "erased"))
"""The keys that `import` knows."""

_UNITS = ((10**8, 10**6), (10**11, 10**3), (10**14, 1), (10**17, Decimal("0.001")))
"""For seconds, milliseconds, microseconds and nanoseconds: the lowest number that is taken as a Unix time
in that unit, and the microseconds per unit. Each covers the years 1973 to 5138."""
_SECOND_TIME = re.compile(r":\d\d[\d.,Z]*(\s+\d|\s*[-+](1[5-9]|2\d))")
"""Two times of day, as in `00:00:00 14:15`. The second would be read as a UTC offset."""


class FieldMissing(InvalidRequest):
    """The first object lacks a field that the options name. `present` are the named paths that it has."""

    def __init__(self, path: str, present: Mapping[str, str]) -> None:
        super().__init__(f"the field {path!r} is missing")
        self.present = present


class FieldNames:
    """Maps objects to the keys that `import` knows. With `--stream order.id --time at`, `paths` is
    `{"stream": "order.id", "timestamp": "at"}`. It can also have `type`, `date` and `schema_version`. Every
    object must have all these fields, except the schema version. `stream` is `--stream-name`.

    The first object decides how all are read. If its other keys are those of an event, they keep their
    meaning. Otherwise the whole object is the event's data, so nothing is dropped.
    """

    def __init__(
        self, paths: Mapping[str, str], time_format: str | None = None, stream: str | None = None
    ) -> None:
        defaults = {"type": "type"} if stream else {"stream": "stream", "type": "type"}
        self.paths = {**defaults, **paths}
        self._constants = {"stream": json.dumps(stream, ensure_ascii=False).encode()} if stream else {}
        self._given = paths
        self.time_format, self.stream = time_format, stream
        self._wraps: bool | None = None  # None until the first object is read

    @property
    def given(self) -> dict[str, str]:
        """By key, the paths that the user has named. The path of `stream` is empty with `--stream-name`."""
        return {**self._given, **dict.fromkeys(self._constants, "")}

    @property
    def wraps(self) -> bool:
        """Whether each whole object is the data of its event."""
        return bool(self._wraps)

    def renamed(self, record: Record, fields: Fields) -> Fields:
        """The object's fields under the usual keys. Raises `InvalidRequest`."""
        named = {key: value_at(fields, path) for key, path in self.paths.items()} | self._constants
        named.pop("schema_version", None)  # `RowVersions` reads it
        if missing := [self.paths[key] for key, value in named.items() if not value]:
            if self._wraps is not None:  # other options would change the ids of the earlier objects
                raise InvalidRequest(f"the field {missing[0]!r} is missing: add it, or remove this event")
            present = {key: path for key, path in self.given.items() if named.get(key)}
            raise FieldMissing(missing[0], present)
        if "timestamp" in named:
            named["timestamp"] = time_at(named, self.time_format)
            named.pop("date", None)
        if named["stream"].isdigit():  # a numeric id
            named["stream"] = json.dumps(named["stream"].decode()).encode()
        if is_number(named["type"]):  # a number becomes its text, as in CSV
            named["type"] = b'"%s"' % named["type"]
        if self._wraps:
            return {"data": record.text, **named}
        others = {key: value for key, value in fields.items() if key not in self.paths.values()}
        if self._wraps is None:
            self._wraps = not _is_event(others)
        return {"data": record.text, **named} if self._wraps else {**others, **named}


def _is_event(fields: Fields) -> bool:
    """Whether the fields besides stream, type and time are all those of an event."""
    try:
        id_in(fields)
    except InvalidRequest:
        return False
    return "data" in fields and fields.keys() <= {*EVENT_KEYS, "version"} - {"type"}


def value_at(fields: Fields, path: str) -> bytes:
    """The value of a field; empty if it is missing."""
    if path in fields:
        return fields[path]
    key, _, rest = path.partition(".")
    if rest and fields.get(key, b"")[:1] == b"{":
        return value_at(rawjson.members(fields[key]), rest)
    return b""


def scalars(fields: Fields, depth: int = 3) -> dict[str, bytes]:
    """By path, the strings and numbers that an option can name, the outer ones first."""
    found = {key: raw for key, raw in fields.items() if raw[:1] == b'"' or raw[:1].isdigit()}
    for key, raw in fields.items():
        if raw[:1] == b"{" and depth > 1:
            with suppress(InvalidRequest):  # such as a duplicate key, which is valid in an event's data
                for path, value in scalars(rawjson.members(raw), depth - 1).items():
                    found.setdefault(f"{key}.{path}", value)
    return found


def is_number(raw: bytes) -> bool:
    """Whether a JSON value is a number."""
    return raw.removeprefix(b"-")[:1].isdigit()


def text_of_value(raw: bytes) -> str:
    """A JSON string without its quotes, or another value as written."""
    return string_in({"": raw}, "") if raw[:1] == b'"' else raw.decode()


def joined_time(date: bytes, clock: bytes) -> bytes:
    """A date and a time of day as one JSON string."""
    return json.dumps(f"{text_of_value(date).strip()} {text_of_value(clock).strip()}").encode()


def time_at(named: Fields, time_format: str | None) -> bytes:
    """The row's time as a JSON value for `time_in`: `date` and `timestamp` joined, and converted by
    `time_format` if there is one."""
    raw = named["timestamp"]
    if "date" in named:
        for key, option in (("date", "--date"), ("timestamp", "--time")):
            if named[key] == b"null" or not text_of_value(named[key]).strip():
                raise InvalidRequest(f"the field of {option} is empty: fill it in, or remove this event")
        raw = joined_time(named["date"], raw)
        if time_format is None and _SECOND_TIME.search(text_of_value(raw)):
            raise InvalidRequest(
                f"--date and --time give {shown_json(raw)}, which has two times of day. Remove one, or"
                " spell it out in a --time-format such as '%Y-%m-%d 00:00:00 %H:%M'"
            )
    if time_format is None:
        return raw
    moment = parse_with_format(text_of_value(raw), raw, time_format)
    return json.dumps(moment.replace(tzinfo=moment.tzinfo or UTC).isoformat()).encode()


def time_in(fields: Fields, key: str) -> int:
    """A time in microseconds since 1970, from a text or a Unix time. Raises `InvalidRequest`."""
    if key not in fields:
        raise InvalidRequest(
            f"{key!r} is missing, so the event has no time to keep; --time names its field"
        )
    raw = fields[key]
    text = text_of_value(raw)
    check_unambiguous(text.strip(), raw)
    time_us = None
    try:
        number = Decimal(text)
        for lowest, unit_us in _UNITS:
            if lowest <= number < 1000 * lowest:
                return int(number * unit_us)
    except InvalidOperation:  # not a number
        try:
            moment = read_time(text)
            time_us = as_microseconds(moment)
        except ValueError:
            pass
        if time_us:
            check_offset(moment, raw)
    if time_us is None or time_us <= 0:
        raise InvalidRequest(
            f"the time must be after 1970, as a Unix time or {TIME_FORMS}, not {shown_json(raw)}. For"
            " another form, pass --time with a --time-format such as '%d.%m.%Y %H:%M'"
        )
    return time_us
