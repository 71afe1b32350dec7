"""Lists the times that an earlier import, with an unknown `--time-format`, may have read in a row. Pure.

The derived id of a row is a hash that includes the row's parsed time. The same row therefore gets another
id under another format, and would be stored twice. Not every import has recorded its options, and a hash
cannot be reversed. So `other_reading` derives the id again for each time that the row could have meant, and
compares it with the stored one.

A guess counts only if the hash matches, and none is stored. A wrong one costs a hash, while a missing one
can let a duplicate pass. That is why the parser is loose. Instead of trying every format, it reduces a
value to its digits, and reads them in each usual order of year, month and day: `04.03.21` gives 4 March
2021, 3 April 2021 and 21 March 2004, among others. The limits below bound the work for a wide row.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime, tzinfo
from itertools import product

_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_DATES = (("%Y%m%d", 8), ("%d%m%Y", 8), ("%m%d%Y", 8), ("%y%m%d", 6), ("%d%m%y", 6), ("%m%d%y", 6))
"""The orders of a date's parts, with their number of digits."""
_CLOCK = re.compile(r"\d\d?:\d\d?(?::\d\d?)?")
_FRACTION = re.compile(r"(?<=[:.]\d\d)[.,](\d{1,6})\b")
_OFFSET = re.compile(r"[-+]\d\d:?\d\d\b")
_TIME_OF_DAY = re.compile(r"\d\d?(?:[:.h]?\d\d){0,2}(?:[.,]\d+)? ?(?:[ap]m|z|utc|gmt)? ?(?:[-+][\d:]+)?")
_LENGTH_MAX = 64
"""A longer value is not taken for a time."""
_DATES_MAX = 32
_CLOCKS_MAX = 8
"""Each date is combined with each time of day, so both are limited. Times with a colon are preferred."""


def possible_times(texts: Sequence[str]) -> list[datetime]:
    """The times in each of these values, alone or with another one as its time of day."""
    texts = [text.strip().lower() for text in texts if len(text) <= _LENGTH_MAX]
    dates = [text for text in texts if any(_readings(text))][:_DATES_MAX]
    clocks = sorted(filter(_TIME_OF_DAY.fullmatch, texts), key=lambda text: ":" not in text)[:_CLOCKS_MAX]
    return [moment for pair in product(dates, ["", *clocks]) for moment in _readings(" ".join(pair))]


def _readings(text: str) -> Iterator[datetime]:
    """The times in UTC, and in the zone of each part of the text that looks like an offset."""
    yield from _in_zone(text, UTC)
    for offset in _OFFSET.finditer(text):  # a match may also be the end of a date, as in 04-03-2021
        with suppress(ValueError, OverflowError):
            zone = datetime.strptime(offset[0], "%z").tzinfo
            yield from _in_zone(f"{text[: offset.start()]} {text[offset.end() :]}", zone or UTC)


def _in_zone(text: str, zone: tzinfo) -> Iterator[datetime]:
    """A time for each order in `_DATES` that fits the first digits. The rest is the time of day."""
    fraction = ""
    if clock := _CLOCK.search(text):  # it can precede the date, or the year
        end = _FRACTION.match(text, clock.end())
        fraction = end[1] if end else ""
        text = f"{text[: clock.start()]} {text[(end or clock).end() :]} {clock[0]}"
    words = re.findall("[0-9]+|[a-z]+", text)
    digits = "".join(map(_digits, words)) + fraction
    for date_format, size in _DATES:
        with suppress(ValueError, OverflowError):
            if len(digits) >= size:
                day, rest = datetime.strptime(digits[:size], date_format), digits[size:].ljust(12, "0")
                hour, minute, second, microsecond = map(int, (rest[:2], rest[2:4], rest[4:6], rest[6:]))
                if "am" in words or "pm" in words:
                    hour = hour % 12 + 12 * ("pm" in words)
                yield datetime(day.year, day.month, day.day, hour, minute, second, microsecond, zone)


def _digits(word: str) -> str:
    """A number or the name of a month, with two digits for each part of a time."""
    if word.isdigit():
        # Restore a dropped leading zero, as in 4 for a day, or in 930 and 93000 for 09:30.
        return "0" * (len(word) in (1, 3, 5)) + word
    return f"{_MONTHS.index(word[:3]) + 1:02}" if word[:3] in _MONTHS else ""
