"""Rejects the times that a parser would silently misread, because a stored time cannot be corrected. Pure.

`raw` is the time as JSON, for messages. A `_fault` function returns what is wrong, or an empty string.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime, timedelta
from functools import lru_cache
from itertools import accumulate, pairwise, product

from allsource.cli.event_text.event_fields import shown_json
from allsource.storage.model.errors import InvalidRequest

_DIGIT_FORMATS = {
    12: ("%Y%m%d%H%M", "%d%m%Y%H%M", "%m%d%Y%H%M", "%y%m%d%H%M%S"),
    14: ("%Y%m%d%H%M%S", "%d%m%Y%H%M%S", "%m%d%Y%H%M%S"),
    15: ("%Y%m%d%H%M%S%f", "%y%m%d%H%M%S%f"),
    17: ("%Y%m%d%H%M%S%f", "%d%m%Y%H%M%S%f", "%m%d%Y%H%M%S%f"),
    18: ("%Y%m%d%H%M%S%f", "%y%m%d%H%M%S%f"),
}
"""By their length, the dates without separators that resemble a Unix time."""
_OFFSET_MAX = timedelta(hours=14)
_ZONE_NAME = re.compile(r"\b(?:[A-Z]{2,4}T|[ECMP]T|MSK|MES?Z)\b")
_HALF_OF_DAY = re.compile(r"(?<![a-z])(?P<letter>[ap])\.?m(?![a-z])", re.IGNORECASE)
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


def parse_with_format(text: str, raw: bytes, time_format: str) -> datetime:
    try:
        moment = datetime.strptime(text, time_format)
    except (ValueError, re.error) as error:
        hint = f". If its zone is not UTC or GMT, {_USE_OFFSET}" if "%Z" in time_format else ""
        raise InvalidRequest(f"--time-format cannot read {shown_json(raw)}: {error}{hint}") from None
    if moment.tzinfo is None and (zone := _zone_name(text, time_format)) not in ("", "UTC", "GMT"):
        raise InvalidRequest(f"the zone {zone} in {shown_json(raw)} has no defined offset: {_USE_OFFSET}")
    fault = _format_fault(time_format) or _hour_fault(text, time_format, moment.hour)
    fault = fault or _width_fault(text, time_format, moment)
    if fault:
        raise InvalidRequest(f"--time-format misreads {shown_json(raw)}: {fault}. {_ONLY_NEW_ROWS}")
    return moment


def _zone_name(text: str, time_format: str) -> str:
    """The zone that `%Z` reads or that the format spells out, both of which `strptime` ignores."""
    if "%Z" in time_format:
        return (time.strptime(text, time_format).tm_zone or "").upper()
    spelled = _ZONE_NAME.search(re.sub("%.", " ", time_format))
    return spelled[0] if spelled else ""


@lru_cache(maxsize=8)
def _format_fault(time_format: str) -> str:
    return next((why for pattern, why in _MISREADING_FORMATS if re.search(pattern, time_format)), "")


def _hour_fault(text: str, time_format: str, hour: int) -> str:
    """`strptime` ignores PM without both `%I` and `%p`, and `%I` alone reads noon as midnight."""
    am_or_pm = _HALF_OF_DAY.search(text)
    if am_or_pm is None:
        is_wrong = "%I" in time_format and hour == 0
    else:
        is_german_word = am_or_pm[0] == "am" and "%p" not in time_format  # as in "19:08 am 6.5.2023"
        says_pm = am_or_pm["letter"] in "pP"
        is_wrong = not is_german_word and says_pm != (hour >= 12)
    return "use %I with %p for a 12-hour clock, and %H for a 24-hour clock" if is_wrong else ""


def _width_fault(text: str, time_format: str, moment: datetime) -> str:
    """`strptime` gives the first of adjacent directives all the digits it can: `130` becomes 13:00."""
    for adjacent in _ADJACENT.findall(time_format):
        if moment.strftime(adjacent) in re.findall(r"\d+", text):  # the common case
            continue
        directives = re.findall("%.", adjacent)
        separated = time_format.replace(adjacent, "|".join(directives))
        for number in re.finditer(r"\d+", text):
            for split in _splits(number[0], directives):
                with suppress(ValueError):
                    other = text[: number.start()] + split + text[number.end() :]
                    if datetime.strptime(other, separated) != moment:
                        return (
                            f"{adjacent} can divide {number[0]} in several ways, so add the leading zeros"
                        )
    return ""


def _splits(digits: str, directives: list[str]) -> Iterator[str]:
    """Each way to divide the digits among the directives, also with restored leading zeros. For `%H%M`,
    `130` gives `1|30`, `13|0` and `01|30`."""
    choices = [_WIDTHS.get(directive, (1, 2)) for directive in directives]
    padded = digits if directives[0] == "%Y" else digits.zfill(sum(map(max, choices)))
    for text, widths in product({digits, padded}, product(*choices)):
        if sum(widths) == len(text):
            yield "|".join(text[start:end] for start, end in pairwise(accumulate(widths, initial=0)))


def check_unambiguous(text: str, raw: bytes) -> None:
    """Check a time that is read without `--time-format`."""
    if CLOCK.fullmatch(text):
        raise InvalidRequest(f"the time {shown_json(raw)} has no date: --date names the field that has it")
    if time_format := _date_format_of(text):
        raise InvalidRequest(
            f"the time {shown_json(raw)} can be a date or a Unix time. For a date, pass --time with a"
            f" --time-format such as '{time_format}'. For a Unix time, add .0 to the number."
            f" {_ONLY_NEW_ROWS}"
        )
    if _ODD_CLOCK.match(text):
        raise InvalidRequest(
            f"the time of day in {shown_json(raw)} is ambiguous: write it with colons, or pass --time with"
            f" a --time-format such as '%Y-%m-%d %H-%M'. {_ONLY_NEW_ROWS}"
        )
    if ROUNDED.fullmatch(text):
        raise InvalidRequest(f"the time {text} is rounded: write it with all its digits. {_ONLY_NEW_ROWS}")
    if len(text) != 18 or not text.isdecimal():  # both `_TICKS` give current times 18 digits
        return
    for clock, before_s in _TICKS:
        if 0 <= int(text) // 10**7 - before_s < 1 << 32:  # as ticks, it is between 1970 and 2106
            raise InvalidRequest(
                f"the time {text} can be {clock} or a Unix time. To convert the former, divide it by"
                f" 10000000 and subtract {before_s}. For a Unix time, add .0 to the number."
                f" {_ONLY_NEW_ROWS}"
            )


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


def check_offset(moment: datetime, raw: bytes) -> None:
    if abs(moment.utcoffset() or timedelta()) > _OFFSET_MAX:
        raise InvalidRequest(
            f"{shown_json(raw)} has two times of day, or an offset that no zone has. Remove one, or pass"
            f" --time with a --time-format such as '%Y-%m-%d 00:00:00 %H%M'. {_ONLY_NEW_ROWS}"
        ) from None
