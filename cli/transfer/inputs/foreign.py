"""Finds the stream, type and time in the objects and rows of other programs. Pure.

`FieldNames` renames their fields, and `time_in` parses a time. Most of the other functions reject a time
that a parser would silently misread, because a stored time cannot be corrected.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from decimal import Decimal, InvalidOperation
from functools import lru_cache
from itertools import accumulate, pairwise, product

from allsource.cli.event_text.event_fields import EVENT_KEYS, Fields, id_in, shown_json, string_in
from allsource.cli.event_text.records import Record
from allsource.cli.transfer.export_format.layout import LAYOUT_KEYS
from allsource.node.http import rawjson
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.times import TIME_FORMS, as_microseconds, read_time

_ORIGIN = ("version", "partition", "position", "tag", "tag_number", "timestamp")
KEYS = dict.fromkeys(("stream", *EVENT_KEYS, *LAYOUT_KEYS, "labels", "schema_version", *_ORIGIN, "erased"))
"""The keys that `import` knows."""

_UNITS = ((10**8, 10**6), (10**11, 10**3), (10**14, 1), (10**17, Decimal("0.001")))
"""For seconds, milliseconds, microseconds and nanoseconds: the lowest number that is taken as a Unix time
in that unit, and the microseconds in it. Each covers the years 1973 to 5138."""
_DIGIT_FORMATS = {
    12: ("%Y%m%d%H%M", "%d%m%Y%H%M", "%m%d%Y%H%M", "%y%m%d%H%M%S"),
    14: ("%Y%m%d%H%M%S", "%d%m%Y%H%M%S", "%m%d%Y%H%M%S"),
    15: ("%Y%m%d%H%M%S%f", "%y%m%d%H%M%S%f"),
    17: ("%Y%m%d%H%M%S%f", "%d%m%Y%H%M%S%f", "%m%d%Y%H%M%S%f"),
    18: ("%Y%m%d%H%M%S%f", "%y%m%d%H%M%S%f"),
}
"""By their length, the dates without separators that resemble a Unix time."""
_SECOND_TIME = re.compile(r":\d\d[\d.,Z]*(\s+\d|\s*[-+](1[5-9]|2\d))")
"""A time that follows another one would be read as its offset."""
_OFFSET_MAX = timedelta(hours=14)
_ZONE_NAME = re.compile(r"\b(?:[A-Z]{2,4}T|[ECMP]T|MSK|MES?Z)\b")
_HALF_OF_DAY = re.compile(r"(?<![a-z])([ap])\.?m(?![a-z])", re.IGNORECASE)
_MISREADING_FORMATS = (
    (r"^(?!.*%[mbBjcx]).*%d", "it has a day but no month: %m is the month, and %M the minute"),
    (r"^(?!.*%[HI]).*%M", "it has a minute but no hour: %m is the month, and %M the minute"),
    (r"%[HI]:%m", "%m is the month, and %M the minute"),
    (r"^(?!.*%[aAwudj]).*%[UW]", "a week is ignored without a weekday: add one, and read it with %u"),
    (r"^(?!.*%z).*%[MSfpZ] ?(UTC|GMT)?[-+][0:]*[1-9]", "it ignores the offset: read that with %z"),
)
"""Patterns of formats with which `strptime` returns another time than the text has, and why."""
_TICKS = (("a Windows FILETIME", 11_644_473_600), (".NET ticks", 62_135_596_800))
"""Clocks that count 100 nanoseconds, and their seconds before 1970."""
ROUNDED = re.compile(r"\d(\.\d{1,7})?E\+\d\d")
"""How a spreadsheet abbreviates a long number. Programs write exact numbers with a lower-case `e`."""
_ODD_CLOCK = re.compile(r"\d{4}-?\d\d-?\d\d\D\d\d(-\d+$|(:?\d\d)?[.,]\d*[1-9])")
"""The minutes of `14-15` would be read as an offset, and those of `14.15Z` as a fraction of a second."""
_ADJACENT = re.compile(r"(?:%[YymdjHIMS]){2,}")
_WIDTHS = {"%Y": (4,), "%y": (2,), "%j": (1, 2, 3)}
"""The numbers of digits that `strptime` accepts for a directive. The others accept one or two."""
_ONLY_NEW_ROWS = "If you have imported this file before, first remove the rows that are stored"
"""Advice for errors that ask for an edit, which gives a row another derived id."""
_USE_OFFSET = (
    "replace the name with the offset, such as +0200, and read that with %z in --time-format."
    f" {_ONLY_NEW_ROWS}"
)
CLOCK = re.compile(r"\d\d?:\d\d(?::\d\d(?:[.,]\d+)?)?(?: ?(?:[AP]M|Z|UTC|[-+][\d:]+))?", re.IGNORECASE)
"""A time of day."""


class FieldMissing(InvalidRequest):
    """The first object lacks a field that the options name. `present` are the named paths that it has."""

    def __init__(self, path: str, present: Mapping[str, str]) -> None:
        super().__init__(f"the field {path!r} is missing")
        self.present = present


class FieldNames:
    """Maps objects to the keys that `import` knows. `paths` holds, for some of the keys `stream`, `type`,
    `timestamp`, `date` and `schema_version`, the field that has the value; dots lead into nested objects.
    An object may lack only the field of `schema_version`. `time_format` is the `strptime` format of the
    time, and `stream` is the stream of all events.

    The first object decides how all are read. If its other keys are those of an event, they keep their
    meaning. Otherwise the whole object is the event's data, so nothing is dropped.
    """

    def __init__(
        self, paths: Mapping[str, str], time_format: str | None = None, stream: str | None = None
    ) -> None:
        self.paths = {**({} if stream else {"stream": "stream"}), "type": "type", **paths}
        self._constants = {"stream": json.dumps(stream, ensure_ascii=False).encode()} if stream else {}
        self._given = paths
        self.time_format, self.stream = time_format, stream
        self._wraps: bool | None = None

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
            raise FieldMissing(
                missing[0], {key: path for key, path in self.given.items() if named.get(key)}
            )
        if "timestamp" in named:
            named["timestamp"] = time_at(named, self.time_format)
            named.pop("date", None)
        if named["stream"].isdigit():  # a numeric id
            named["stream"] = json.dumps(named["stream"].decode()).encode()
        if self._wraps:
            return {"data": record.text, **named}
        others = {key: value for key, value in fields.items() if key not in self.paths.values()}
        if self._wraps is None:
            self._wraps = not _is_event(others)
        return {"data": record.text, **named} if self._wraps else {**others, **named}


def value_at(fields: Fields, path: str) -> bytes:
    """The value of a field; empty if it is missing."""
    if path in fields:
        return fields[path]
    key, _, rest = path.partition(".")
    if rest and fields.get(key, b"")[:1] == b"{":
        return value_at(rawjson.members(fields[key]), rest)
    return b""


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
    return raw if time_format is None else _in_iso_format(raw, time_format)


def _in_iso_format(raw: bytes, time_format: str) -> bytes:
    """Convert a time to an ISO 8601 string in JSON. Raises `InvalidRequest` if the format fails or misreads
    it."""
    text = text_of_value(raw)
    try:
        moment = datetime.strptime(text, time_format)
    except (ValueError, re.error) as error:
        hint = f". If its zone is not UTC or GMT, {_USE_OFFSET}" if "%Z" in time_format else ""
        raise InvalidRequest(f"--time-format cannot read {shown_json(raw)}: {error}{hint}") from None
    if moment.tzinfo is None and (zone := _zone_name(text, time_format)) not in ("", "UTC", "GMT"):
        raise InvalidRequest(f"the zone {zone} in {shown_json(raw)} has no defined offset: {_USE_OFFSET}")
    fault = _format_fault(time_format) or _hour_fault(text, time_format, moment.hour)
    if fault := fault or _width_fault(text, time_format, moment):
        raise InvalidRequest(f"--time-format misreads {shown_json(raw)}: {fault}. {_ONLY_NEW_ROWS}")
    return json.dumps(moment.replace(tzinfo=moment.tzinfo or UTC).isoformat()).encode()


@lru_cache(maxsize=8)
def _format_fault(time_format: str) -> str:
    return next((why for pattern, why in _MISREADING_FORMATS if re.search(pattern, time_format)), "")


def _hour_fault(text: str, time_format: str, hour: int) -> str:
    """Advice if the hour was misread, or else empty. `strptime` ignores PM without both `%I` and `%p`, and
    `%I` alone reads noon as midnight."""
    half = _HALF_OF_DAY.search(text)
    if half and ("%p" in time_format or half[0] != "am"):  # "am" is also a German word
        is_wrong = (half[1] in "pP") != (hour >= 12)
    else:
        is_wrong = not half and "%I" in time_format and hour == 0
    return "use %I with %p for a 12-hour clock, and %H for a 24-hour clock" if is_wrong else ""


def _width_fault(text: str, time_format: str, moment: datetime) -> str:
    """Advice if digits without separators are ambiguous, or else empty. `strptime` gives the first of
    adjacent directives all the digits it can: `130` becomes 13:00."""
    for run in _ADJACENT.findall(time_format):
        if moment.strftime(run) in re.findall(r"\d+", text):  # the common case
            continue
        directives = re.findall("%.", run)
        separated = time_format.replace(run, "|".join(directives))
        for number in re.finditer(r"\d+", text):
            for split in _splits(number[0], directives):
                with suppress(ValueError):
                    other = text[: number.start()] + split + text[number.end() :]
                    if datetime.strptime(other, separated) != moment:
                        return f"{run} can divide {number[0]} in several ways, so add the leading zeros"
    return ""


def _splits(digits: str, directives: list[str]) -> Iterator[str]:
    """Each way to divide the digits among the directives, joined by `|`, with and without restored leading
    zeros."""
    choices = [_WIDTHS.get(directive, (1, 2)) for directive in directives]
    padded = digits if directives[0] == "%Y" else digits.zfill(sum(each[-1] for each in choices))
    for text, widths in product({digits, padded}, product(*choices)):
        if sum(widths) == len(text):
            yield "|".join(text[start:end] for start, end in pairwise(accumulate(widths, initial=0)))


def _check_unix_time(text: str) -> None:
    """Reject a number that would be read as a Unix time, but is probably none."""
    if ROUNDED.fullmatch(text):
        raise InvalidRequest(f"the time {text} is rounded: write it with all its digits. {_ONLY_NEW_ROWS}")
    for clock, before_s in _TICKS if len(text) == 18 and text.isdecimal() else ():
        if 0 <= int(text) // 10**7 - before_s < 1 << 32:  # as ticks, it is between 1970 and 2106
            raise InvalidRequest(
                f"the time {text} can be {clock} or a Unix time. To convert the former, divide it by"
                f" 10000000 and subtract {before_s}. For a Unix time, add .0 to the number."
                f" {_ONLY_NEW_ROWS}"
            )


def _zone_name(text: str, time_format: str) -> str:
    """The zone that `%Z` reads or that the format spells out, both of which `strptime` ignores."""
    if "%Z" in time_format:
        return (time.strptime(text, time_format).tm_zone or "").upper()
    spelled = _ZONE_NAME.search(re.sub("%.", " ", time_format))
    return spelled[0] if spelled else ""


def _date_format_of(text: str) -> str | None:
    """The format in which these digits are a date. No Unix time from 1980 to 2280 is taken for one."""
    # Compares the leading digits: 1980 began at about 315,000,000 seconds of Unix time.
    if not text.isdigit() or text >= "315":
        return None
    for time_format in _DIGIT_FORMATS.get(len(text), ()):
        with suppress(ValueError):
            moment = datetime.strptime(text, time_format)
            if 1970 <= moment.year < 2100 and moment.strftime(time_format).startswith(text):
                return time_format
    return None


def scalars(fields: Fields, depth: int = 3) -> dict[str, bytes]:
    """By path, the strings and numbers that an option can name, the outer ones first."""
    found = {key: raw for key, raw in fields.items() if raw[:1] == b'"' or raw[:1].isdigit()}
    for key, raw in fields.items():
        if raw[:1] == b"{" and depth > 1:
            with suppress(InvalidRequest):  # such as a duplicate key, which is valid in an event's data
                for path, value in scalars(rawjson.members(raw), depth - 1).items():
                    found.setdefault(f"{key}.{path}", value)
    return found


def _is_event(fields: Fields) -> bool:
    """Whether the fields besides stream, type and time are all those of an event."""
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
    text = text_of_value(raw)
    if CLOCK.fullmatch(text.strip()):
        raise InvalidRequest(f"the time {shown_json(raw)} has no date: --date names the field that has it")
    if time_format := _date_format_of(text.strip()):
        raise InvalidRequest(
            f"the time {shown_json(raw)} can be a date or a Unix time. For a date, pass --time with a"
            f" --time-format such as '{time_format}'. For a Unix time, add .0 to the number."
            f" {_ONLY_NEW_ROWS}"
        )
    if _ODD_CLOCK.match(text.strip()):
        raise InvalidRequest(
            f"the time of day in {shown_json(raw)} is ambiguous: write it with colons, or pass --time with"
            f" a --time-format such as '%Y-%m-%d %H-%M'. {_ONLY_NEW_ROWS}"
        )
    _check_unix_time(text.strip())
    try:
        number = Decimal(text)
        # The number's size determines its unit. 0 stands for an unreadable time, and is rejected below.
        time_us = next((int(number * unit) for low, unit in _UNITS if low <= number < 1000 * low), 0)
    except InvalidOperation:
        try:
            time_us = as_microseconds(moment := read_time(text))
        except ValueError:
            time_us = 0
        if time_us and abs(moment.utcoffset() or timedelta()) > _OFFSET_MAX:
            raise InvalidRequest(
                f"{shown_json(raw)} has two times of day, or an offset that no zone has. Remove one, or"
                " pass --time with a --time-format such as '%Y-%m-%d 00:00:00 %H%M'."
                f" {_ONLY_NEW_ROWS}"
            ) from None
    if time_us <= 0:
        raise InvalidRequest(
            f"the time must be after 1970, as a Unix time or {TIME_FORMS}, not {shown_json(raw)}. For"
            " another form, pass --time with a --time-format such as '%d.%m.%Y %H:%M'"
        )
    return time_us
