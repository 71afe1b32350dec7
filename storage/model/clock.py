"""The hybrid logical clock, which dates every effect later than its causes.

Suppose that a writer reads an event of 12:00:02, and then appends to a partition whose leader's clock says
12:00:01. An ordered reader would get the effect before its cause. So a writer sends the highest timestamp
that it has seen with each append, as `after_us`, and the entry gets a later one.

Timestamps never decrease within a partition, so a wrong `after_us` would date all later events too. It may
therefore be at most `AHEAD_MAX_US` ahead of the leader's *wall* clock. The limit does not count from the
partition's newest timestamp, because repeated requests could then move that forward without bound.

If a leader rejects `after_us` as too far ahead, the writer *gives that timestamp up*: it falls back to the
leader's time, and its later appends are no longer ordered after the event that had the timestamp.
"""

from collections.abc import Callable

from allsource.storage.model.answers import AppendResult
from allsource.storage.model.appends.append import AppendRequest
from allsource.storage.model.arguments import NUMBER_MAX, describe_value
from allsource.storage.model.errors import AllsourceError, EventIdConflict, InvalidRequest, TimestampAhead
from allsource.storage.model.events import Event
from allsource.storage.model.packing import new_tuple
from allsource.storage.model.partition import SYSTEM_PREFIX
from allsource.storage.model.reads.finding import FoundPage
from allsource.storage.model.reads.pages import PartitionPage, StreamPage, TagPage
from allsource.storage.model.times import rfc3339

AHEAD_MAX_US = 5_000_000
GIVEN_UP = "later appends are not ordered after events that are dated in the future: %s"
"""The warning that a writer logs when it gives a timestamp up. The caller usually sees no error, because
the append is sent again."""
_CREEP_US = 1_000_000
"""A margin above a rejected timestamp. A partition that is dated in the future advances by a microsecond
per entry, so its next million timestamps are ignored too."""

_NO_PARTITION = -1
_AFTER_AT = AppendRequest._fields.index("after_us")


def too_far_ahead(partition: int, after_us: int, now_us: int, wait_max_us: int = 0) -> TimestampAhead:
    """The rejection of an `after_us` beyond the limit. It asks for a retry of the same request if the clock
    catches up within `wait_max_us`."""
    error = TimestampAhead(
        f"the writer has seen the timestamp {rfc3339(after_us)}, which is"
        f" {(after_us - now_us) / 1e6:.1f} s ahead of the clock of partition {partition}; nothing was"
        " written. Check the clocks. An append without that timestamp can be ordered before its event",
        partition=partition,
        after_us=after_us,
        now_us=now_us,
    )
    wait_us = after_us - now_us - AHEAD_MAX_US
    if wait_us <= wait_max_us:
        error.details["retry_after_ms"] = wait_us // 1000 + 1
    return error


def with_after(request: AppendRequest, after_us: int) -> AppendRequest:
    """The append, to be dated later than `after_us`, unless it has a time of its own.

    This also applies to an append that only moves marks, such as a consumer group's position. Otherwise,
    `restore --until` could keep that position without the events that the group's handler has written.
    """
    if request.timestamp_us is not None or after_us <= request.after_us:
        return request
    fields = list(request)  # three times as fast as `_replace`
    fields[_AFTER_AT] = after_us
    return new_tuple(AppendRequest, fields)


def is_administrative(request: AppendRequest) -> bool:
    """Whether the append only moves marks, or is a record in a system stream, such as a deletion. No wrong
    clock may block one, so after `TimestampAhead` it is sent again without `after_us`."""
    if request.parts:
        return request.parts[0].stream.startswith(SYSTEM_PREFIX)
    return bool(request.marks) and not request.timers


def after_rejection(
    request: AppendRequest, error: TimestampAhead, observed_us: int
) -> AppendRequest | None:
    """The append to send after `TimestampAhead`, with a lower `after_us`. `observed_us` is the timestamp
    after which the caller has explicitly asked to be ordered. If that is itself too far ahead, the result
    is None and the caller gets the error, unless the append `is_administrative`."""
    now_us = error.details.get("now_us")
    if isinstance(now_us, int) and observed_us <= now_us + AHEAD_MAX_US:
        return request._replace(after_us=max(now_us, observed_us))
    return request._replace(after_us=0) if is_administrative(request) else None


def newest_timestamp(result: object) -> int:
    """The highest timestamp that a request's result shows, or 0. A page is in the order of time, forward or
    backward, so its ends suffice."""
    if type(result) is AppendResult:
        return result.timestamp_us
    if type(result) is StreamPage:
        return result.updated_us
    if isinstance(result, (PartitionPage, TagPage, FoundPage)) and result.slices:
        return max(result.slices[0].timestamp_us, result.slices[-1].timestamp_us)
    return 0


class HybridClock:
    """The highest timestamp that one writer has seen. `steady_s` is a monotonic clock, in seconds."""

    __slots__ = (
        "_ignored_us",
        "_limit_base_us",
        "_partition",
        "_raised_by_observe_us",
        "_steady_s",
        "observed_us",
        "seen_us",
    )

    def __init__(self, steady_s: Callable[[], float]) -> None:
        self._steady_s = steady_s
        self.seen_us = 0
        """The highest timestamp from any source: responses, and `observe`."""
        self.observed_us = 0
        """The highest timestamp that the application has passed to `observe`, unless it was given up."""
        self._partition = _NO_PARTITION
        """The only partition in which `seen_us` was seen; `_NO_PARTITION` for several or an unknown one."""
        self._raised_by_observe_us = 0
        """The value to which `observe` last raised `seen_us`. Such a timestamp need not be in the store."""
        self._ignored_us = 0
        """Timestamps up to this one were rejected, and are ignored while they are beyond the limit."""
        self._limit_base_us = 0
        """Added to the monotonic clock, it gives the highest `after_us` that the rejecting leader accepts
        now."""

    def advance(self, timestamp_us: int, partition: int = _NO_PARTITION) -> None:
        """Note a timestamp in a response."""
        if timestamp_us > self.seen_us:
            # Accept it if no leader has rejected it, or if that leader would accept it by now.
            if timestamp_us > self._ignored_us or timestamp_us <= self._limit_base_us + self._steady_us():
                self.seen_us, self._partition = timestamp_us, partition
        elif timestamp_us == self.seen_us and partition != self._partition:
            self._partition = _NO_PARTITION

    def observe(self, seen: object) -> None:
        """Note an event or an append's result that another writer has seen. Raises `InvalidRequest`."""
        timestamp_us = seen.timestamp_us if isinstance(seen, (Event, AppendResult)) else None
        if type(timestamp_us) is not int or not 0 <= timestamp_us <= NUMBER_MAX:
            raise InvalidRequest(
                f"observe takes an Event or an AppendResult with its timestamp, not {describe_value(seen)}"
            )
        self.observed_us = max(self.observed_us, timestamp_us)
        if timestamp_us > self.seen_us:
            self.seen_us = self._raised_by_observe_us = timestamp_us
        if timestamp_us == self.seen_us:
            self._partition = _NO_PARTITION

    def after_us(self, partition: int) -> int:
        """The `after_us` for an append to this partition. It is 0 if `seen_us` comes from that partition
        alone, because positions already order the events there."""
        return 0 if partition == self._partition else self.seen_us

    def learn_from(self, error: AllsourceError) -> bool:
        """Update the clock from a rejection, and return whether it gave a timestamp up. An
        `EventIdConflict` can carry the timestamp of the stored events."""
        before_us = self.seen_us
        match error, error.details:
            case EventIdConflict(), {"timestamp_us": int(timestamp_us)}:
                self.advance(timestamp_us)
            case TimestampAhead(), {"retry_after_ms": _}:
                pass  # the leader's clock will soon catch up, so the timestamp is kept
            case TimestampAhead(), {"after_us": int(after_us), "now_us": int(now_us)}:
                self._give_up(after_us, now_us)
        return self.seen_us < before_us

    def _give_up(self, after_us: int, now_us: int) -> None:
        """Give up an `after_us` that is too far ahead of a leader's time, and continue from that time.

        If the store itself holds such timestamps, the next read would bring them back, and every append
        after a read would fail. So they are ignored until the leader's clock has caught up with them.
        """
        limit_us = now_us + AHEAD_MAX_US
        if after_us != self._raised_by_observe_us:  # it came from the store
            self._ignored_us = max(self._ignored_us, after_us + _CREEP_US)
            self._limit_base_us = limit_us - self._steady_us()
        # Fall back if `seen_us` is too far ahead, unless it has since risen above what was rejected.
        if limit_us < self.seen_us <= max(after_us, self._ignored_us):
            if self.observed_us > limit_us:
                self.observed_us = 0
            self.seen_us, self._partition = max(now_us, self.observed_us), _NO_PARTITION

    def _steady_us(self) -> int:
        return int(self._steady_s() * 1e6)
