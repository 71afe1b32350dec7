"""Conversions between stored microseconds, `datetime` and RFC 3339 text."""

import re
from datetime import UTC, datetime, timedelta
from functools import lru_cache

from allsource.storage.model.arguments import describe_value
from allsource.storage.model.errors import InvalidRequest

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)
LAST_US = (datetime.max.replace(tzinfo=UTC) - _EPOCH) // _MICROSECOND
"""The end of the year 9999."""

# A date, an optional time, and an optional zone. A space counts as the offset's sign only after a time.
_TIME_TEXT = re.compile(
    r"(?P<date>\d{4}-\d\d-\d\d)(?:(?:T| +)(?P<time>\d\d?:\d\d(?::\d\d(?:[.,]\d+)?)?))?"
    r"(?: *(?:Z|UTC|GMT)| *(?P<sign>(?(time)[-+ ]|[-+]))(?P<offset>\d\d(?::?\d\d)?))?",
    re.ASCII | re.IGNORECASE,
)

TIME_FORMS = "a time like 2026-01-31, 2026-01-31 12:00 (both in UTC) or 2026-01-31T12:00:00+01:00"
"""What `read_time` accepts, for error messages."""


def read_time(text: str) -> datetime:
    """Parse a time from a command or a URL. Raises `ValueError`.

    A date alone means its midnight. Without a zone the time is in UTC, in which events are shown, so the
    same text selects the same events on every machine. A space before the offset is a `+` that a URL
    decoded.
    """
    match = _TIME_TEXT.fullmatch(text.strip())
    if match is not None:
        hour, _, rest = (match["time"] or "00:00").partition(":")
        zone = f"{match['sign'].strip() or '+'}{match['offset']}" if match["offset"] else "Z"
        text = f"{match['date']}T{hour:0>2}:{rest}{zone}"
    moment = datetime.fromisoformat(text)
    if moment.tzinfo is None:  # a compact form of ISO 8601, which a position or a Unix time can resemble
        raise ValueError(text)
    return moment


def as_datetime(microseconds: int) -> datetime:
    """Microseconds since 1970 as a time in UTC; later than the year 9999 becomes the end of that year."""
    return _EPOCH + timedelta(microseconds=min(microseconds, LAST_US))


def as_microseconds(moment: datetime) -> int:
    """A time as whole microseconds since 1970; raises `InvalidRequest` if it has no time zone."""
    if not isinstance(moment, datetime):
        raise InvalidRequest(f"a time must be a datetime, not {describe_value(moment)}")
    if moment.tzinfo is None:
        raise InvalidRequest("a time needs its time zone, for example datetime.now(UTC)")
    return (moment - _EPOCH) // _MICROSECOND


def rfc3339(timestamp_us: int) -> str:
    """A time in UTC with microseconds, like `2026-01-31T12:00:00.000001Z`."""
    seconds, microseconds = divmod(timestamp_us, 1_000_000)
    return f"{_second(seconds)}.{microseconds:06d}Z"


@lru_cache(maxsize=64)
def _second(seconds: int) -> str:
    return as_datetime(seconds * 1_000_000).strftime("%Y-%m-%dT%H:%M:%S")


def time_of_append(
    partition: int, given_us: int | None, newest_us: int, now_us: int, after_us: int = 0
) -> int:
    """The timestamp of an append: `given_us`, or else now. It never precedes `newest_us`, the partition's
    newest timestamp. Without a given time, it also follows `after_us`, the newest that the writer has seen.
    Raises `InvalidRequest` unless a given time lies between `newest_us` and now."""
    if given_us is None:
        return max(now_us, newest_us, after_us + 1)
    # Even in an empty partition, a timestamp must be positive.
    if given_us < max(newest_us, 1):
        fault = f"partition {partition} has reached {rfc3339(newest_us)}, and its times never decrease"
    elif given_us > now_us:
        fault = "it is in the future"
    else:
        return given_us
    raise InvalidRequest(
        f"cannot keep the time {rfc3339(given_us)}: {fault}; nothing was written",
        partition=partition,
        reason="time_out_of_order",
    )
