"""The hybrid logical clock (`storage.model.clock`) of an HTTP caller, which travels in a header."""

from aiohttp import web

from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.times import as_microseconds, read_time

CLOCK_HEADER = "X-Allsource-Clock"

_SEEN = web.RequestKey("seen_us", int)
_DIGITS_MAX = len(str(NUMBER_MAX))


def clock_in(request: web.BaseRequest) -> int:
    """The highest timestamp that the caller has seen, or 0. Raises `InvalidRequest`."""
    if CLOCK_HEADER not in request.headers:
        return 0
    return max(map(_timestamp_in, request.headers.getall(CLOCK_HEADER)))


def _timestamp_in(text: str) -> int:
    try:
        is_number = text.isascii() and text.isdigit() and len(text) <= _DIGITS_MAX
        timestamp_us = int(text) if is_number else max(0, as_microseconds(read_time(text)))
    except ValueError, OverflowError:
        timestamp_us = -1
    if not 0 <= timestamp_us <= NUMBER_MAX:
        raise InvalidRequest(
            f"{CLOCK_HEADER} must be the value from a response, or the timestamp of an event, not"
            f" {text[:40]!r}"
        )
    return timestamp_us


def advance_clock(request: web.BaseRequest, timestamp_us: int) -> None:
    """Note a timestamp that the caller will have seen when it gets the response."""
    if timestamp_us > request.get(_SEEN, 0):
        request[_SEEN] = timestamp_us


def add_clock_header(request: web.BaseRequest, response: web.StreamResponse) -> None:
    """Add the highest timestamp that `advance_clock` has noted, if any."""
    if seen_us := request.get(_SEEN):
        response.headers[CLOCK_HEADER] = str(seen_us)
