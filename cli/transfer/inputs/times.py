"""Reads a row's time with `fromisoformat` or `strptime`. Pure.

A stored time cannot be corrected, so a text that these would read as another time is rejected.
"""

import json
import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from decimal import Decimal, InvalidOperation

from allsource.cli.event_text.event_fields import Fields, shown_json, text_of_value
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.times import as_microseconds, read_time

NO_EVENT = "If this row has totals, units or a note, remove it"
ROUNDED = re.compile(r"\d(\.\d{1,7})?E\+\d\d")
"""How a spreadsheet abbreviates a long number. Programs write exact numbers with a lower-case `e`."""
_UNITS = ((10**8, 10**6), (10**11, 10**3), (10**14, 1), (10**17, Decimal("0.001")))
"""For seconds, milliseconds, microseconds and nanoseconds: the lowest number that is taken as a Unix time
in that unit, and the microseconds per unit. Each covers the years 1973 to 5138."""
_OFFSET_MAX = timedelta(hours=14)
_FORMAT = "Pass --time with a --time-format such as"
_AMBIGUOUS = {
    r"(?=[0-2]|31[0-4])(\d{12}|\d{14,15}|\d{17,18})$": (  # as Unix times, before 1980 or after 2280
        f"can be a date or a Unix time. {_FORMAT} '%Y%m%d%H%M%S' or '%Y%m%d%H%M', or add .0 to a Unix time"
    ),
    r"6[2-6]\d{16}$": "can be .NET ticks or a Unix time. Convert ticks, or add .0 to a Unix time",
    ROUNDED.pattern + "$": "is rounded: write it with all its digits",
    r"\d\d?:\d\d": "has no date: --date names the field that has it",
    r"\d\d?[-./]\d\d?[-./]\d\d": f"can begin with the day or the month. {_FORMAT} '%d/%m/%Y' or '%m/%d/%Y'",
    r"\d{4}-.*:\d\d[\d.,Z]*(\s+\d|\s*[-+](1[5-9]|2\d))": (
        f"has two times of day. {_FORMAT} '%Y-%m-%d 00:00:00 %H:%M', or write an offset with its sign"
    ),
    r"\d{4}-?\d\d-?\d\d\D\d\d(-\d+$|(:?\d\d)?[.,]\d*[1-9])": f"lacks colons. {_FORMAT} '%Y-%m-%d %H-%M'",
}
"""How the texts begin that need a format or an edit, and why."""
_is_ambiguous = re.compile("|".join(_AMBIGUOUS)).match
_MISREADING = {
    r"^(?!.*%[mbBjcx]).*%d|^(?!.*%[HI]).*%M|%[HI]:%m": "%m is the month, and %M the minute",
    r"^(?!.*%p).*%I": "%I needs %p for AM and PM",
    r"^(?!.*%[aAwudj]).*%[UW]": "a week needs a weekday, such as %u",
    r"^(?!.*%z).*%[MSfpZ] ?(UTC|GMT)?[-+][0:]*[1-9]": "an offset needs %z",
    r"^(?!.*%z).*(?<!%)\b(?!GMT)([A-Z]{2,4}T|[ECMP]T|MSK|MES?Z)\b": "a zone needs its offset, and %z",
}
"""Formats with which `strptime` returns another time than the text has, and why."""
_HALF_OF_DAY = re.compile(r"(?<![a-z])([ap])\.?m(?![a-z]| \d+\.)", re.IGNORECASE)  # not German's "am 6.5."


def check_format(time_format: str) -> None:
    for pattern, why in _MISREADING.items():
        if re.search(pattern, time_format):
            raise InvalidRequest(f"--time-format would misread times: {why}")


def time_at(named: Fields, time_format: str | None) -> bytes:
    """The row's time as a JSON value for `time_in`: `date` and `timestamp` joined, and converted by
    `time_format` if there is one. Derived ids depend on this value."""
    raw = named["timestamp"]
    if "date" in named:
        parts = [text_of_value(each).strip() for each in (named["date"], raw) if each != b"null"]
        if len(parts) < 2 or not all(parts):
            raise InvalidRequest(f"the field of --date or --time is empty. {NO_EVENT}")
        raw = json.dumps(" ".join(parts)).encode()
    if time_format is None:
        return raw
    try:
        moment = datetime.strptime(text := text_of_value(raw), time_format)
        _check_parsed(text, time_format, moment)
    except (ValueError, re.error) as error:
        raise _unreadable(raw, f"does not fit --time-format: {error}") from None
    return json.dumps(moment.replace(tzinfo=moment.tzinfo or UTC).isoformat()).encode()


def _check_parsed(text: str, time_format: str, moment: datetime) -> None:
    """Raise `ValueError` if `strptime` has ignored a part of the text, or guessed where a number ends."""
    if "%Z" in time_format and moment.tzinfo is None and not re.search("(?i)UTC|GMT", text):
        raise ValueError("a zone needs its offset, and %z")
    if (half := _HALF_OF_DAY.search(text)) and (half[1] in "pP") != (moment.hour >= 12):
        raise ValueError("AM and PM need %I and %p")
    for adjacent in re.findall(r"(?:%[YymdjHIMS]){2,}", time_format):
        if moment.strftime(adjacent).lstrip("0") not in text:
            raise ValueError(f"{adjacent} needs the leading zeros of its numbers")


def time_in(fields: Fields, key: str) -> int:
    """A time in microseconds since 1970, from a text or a Unix time. Raises `InvalidRequest`."""
    if key not in fields:
        raise InvalidRequest(
            f"{key!r} is missing, so the event has no time to keep; --time names its field"
        )
    text = text_of_value(raw := fields[key]).strip()
    if _is_ambiguous(text):
        raise _unreadable(raw, next(why for pattern, why in _AMBIGUOUS.items() if re.match(pattern, text)))
    with suppress(InvalidOperation):
        number = Decimal(text)
        for lowest, unit_us in _UNITS:
            if lowest <= number < 1000 * lowest:
                return int(number * unit_us)
    with suppress(ValueError):
        moment = read_time(text)
        if (
            abs(moment.utcoffset() or timedelta()) <= _OFFSET_MAX
            and (time_us := as_microseconds(moment)) > 0
        ):
            return time_us
    raise _unreadable(raw, f"is no ISO 8601 time or Unix time after 1970. {_FORMAT} '%d %b %Y %H:%M'")


def _unreadable(raw: bytes, fault: str) -> InvalidRequest:
    if re.search(r"\d", text_of_value(raw)):
        return InvalidRequest(f"the time {shown_json(raw)} {fault}")
    return InvalidRequest(f"the row has {shown_json(raw)} in place of a time. {NO_EVENT}")
