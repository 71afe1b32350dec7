"""Appends the events of a schedule. Its workers have no leader, and share nothing but its stream.

An event's id contains its due time, so the newest event says where the schedule stands, also after an
erasure or an import. Each append expects the version that its worker has read. That keeps the due times
ascending, and does not rely on the deduplication window. The time is the store's, by which timers fire.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import datetime
from functools import partial

from allsource.client.consuming.retry import FIRST_S, MOST_S, unless_given_up
from allsource.client.due_times import DueTimes, due_of, id_of
from allsource.client.errors import ClientClosed
from allsource.client.writes import ClientWrites
from allsource.cluster.protocol.requests import Ping, Pong
from allsource.storage.model import queries
from allsource.storage.model.appends.append import append_part
from allsource.storage.model.arguments import describe_value, is_async, text
from allsource.storage.model.backoff import backoff_s
from allsource.storage.model.clock import AHEAD_MAX_US, with_after
from allsource.storage.model.errors import (
    AllsourceError,
    EventIdConflict,
    InvalidRequest,
    NotFound,
    OutcomeUnknown,
    QuotaExceeded,
    Unavailable,
    WrongExpectedVersion,
)
from allsource.storage.model.events import NewEvent
from allsource.storage.model.partition import check_stream_id
from allsource.storage.model.stream_names.namespaces import SCHEDULES

POLL_S = 30.0
"""The longest sleep, because the store's clock can step, and this machine can be suspended."""
GRACE_S = 5.0
"""How long a starting worker waits before it skips due times. After an outage, a worker that has run
throughout still owes them, and retries within `MOST_S`."""
_IDS_KNOWN_S = 86_400
"""The default deduplication window. An import can date a whole truncated stream like an older event of its
partition. Only the remembered ids then prevent a repeat, so older due times count as done."""
_RENAME = "To continue at once, give the schedule a new name; deleting its stream does not help"
_LOG_INTERVAL_S = 60.0
_PAGE_EVENTS = 16
_SECOND_US = 1_000_000

_log = logging.getLogger("allsource.schedule")


class Schedule:
    """The result of `Client.schedule`. It appends to `stream`. `last_error` is the outage that it is
    waiting out, or None."""

    def __init__(
        self,
        client: ClientWrites,
        name: str,
        times: DueTimes,
        event_type: str | None,
        event: Callable[[datetime], NewEvent] | None,
    ) -> None:
        if not text("name", name):
            raise InvalidRequest("a schedule needs a name")
        self.name, self.stream = name, SCHEDULES + name
        self.last_error: AllsourceError | None = None
        check_stream_id(self.stream)
        if event_type is not None and event is None:
            event = partial(_plain_event, text("type", event_type))
            append_part(self.stream, event(times.local(0)), "any", compress=False)  # checks the type
        elif event_type is not None or not callable(event) or is_async(event):
            raise InvalidRequest(
                "a schedule needs either `type`, or `event`: a plain function of the due time"
            )
        self._client, self._times, self._event = client, times, event
        self._poll_s, self._grace_s = POLL_S, GRACE_S
        self._stop = asyncio.Event()
        self._is_running = self._has_started = False
        self._series: Series | None = None
        """The run in progress."""

    def stop(self) -> None:
        """Let `run` return, even if it has not started yet."""
        self._stop.set()

    async def run(self) -> None:
        """Append the due events until `stop`. It waits out outages and an exceeded quota, and is safe to
        cancel. It raises other errors, such as `AccessDenied`."""
        if self._is_running:
            raise InvalidRequest(f"schedule {self.name!r} is already running")
        self._is_running = True
        try:
            await unless_given_up(self._append_forever(), self._stop)
        finally:
            self._is_running = self._has_started = False
            self._stop, self.last_error, self._series = asyncio.Event(), None, None

    async def _append_forever(self) -> None:
        series = self._series = Series(self)
        await self._persist(partial(series.start, self._grace_s))
        self._has_started = True
        while True:
            wait_us = await self._persist(series.append_due)
            await asyncio.sleep(min(wait_us / _SECOND_US, self._poll_s))

    async def _persist[T](self, call: Callable[[], Awaitable[T]]) -> T:
        failures, report_at = 0, time.monotonic()
        while True:
            try:
                result = await call()
            except ClientClosed:
                raise
            except (Unavailable, OutcomeUnknown, QuotaExceeded) as error:
                self.last_error, failures = error, failures + 1
                if time.monotonic() >= report_at:
                    report_at = time.monotonic() + _LOG_INTERVAL_S
                    _log.warning("schedule %r keeps trying: %s [%s]", self.name, error.message, error.code)
                await asyncio.sleep(backoff_s(failures, FIRST_S, MOST_S))
            else:
                self.last_error = None
                return result


def _plain_event(event_type: str, due: datetime) -> NewEvent:
    return NewEvent.json(event_type, {"due": due.isoformat()})


class Series:
    """One run of a schedule. Both of its calls are safe to repeat after an error."""

    def __init__(self, schedule: Schedule) -> None:
        self._name, self._stream = schedule.name, schedule.stream
        self._client, self._times, self._event = schedule._client, schedule._times, schedule._event
        self._done_s = 0
        """No due time up to this one needs an event."""
        self._version = 0
        """The version of the stream that `_done_s` accounts for."""
        self.next_due_s = self._times.after(int(time.time()))
        """The first due time without an event. Until the store has responded, it is an estimate."""
        self.is_ahead = False
        """Whether a future due time already counts as done, because the store's clock was ahead."""

    async def start(self, grace_s: float = 0.0) -> None:
        """Pass over the past: all of it for a new schedule, and otherwise all but the newest due time."""
        await self._read()
        now_s = await self._now_us() // _SECOND_US
        last_s = self._done_s = self._done_s or now_s
        first_s, newest_s = self._times.after(last_s), self._times.newest(last_s, now_s)
        if first_s < newest_s:
            await asyncio.sleep(grace_s)
            await self._read()
            if self._done_s == last_s:
                _log.warning(
                    "no worker has run schedule %r since %s, so it skips the due times before %s",
                    *(self._name, self._times.local(first_s), self._times.local(newest_s)),
                )
                self._done_s = newest_s - 1

    async def append_due(self) -> int:
        """Append what is due and missing. Returns the microseconds until the next due time."""
        while True:
            expected = await self._read()
            due_s = self.next_due_s = self._times.after(self._done_s)
            now_us = await self._now_us()
            if (wait_us := due_s * _SECOND_US - now_us) > 0:
                self._check_clock(now_us)
                return wait_us
            with suppress(WrongExpectedVersion):  # another writer was faster
                await self._append(due_s, expected)

    def _check_clock(self, now_us: int) -> None:
        """Update `is_ahead`, and warn when it begins. Nodes' clocks may differ by `AHEAD_MAX_US`."""
        coming_s = self._times.after((now_us + AHEAD_MAX_US) // _SECOND_US)
        was_ahead, self.is_ahead = self.is_ahead, coming_s < self.next_due_s
        if self.is_ahead and not was_ahead:
            _log.warning(
                "schedule %r appends nothing until %s, because the store's clock has gone back to %s, and"
                " no due time is repeated. Check the store's clocks. %s",
                *(self._name, self._times.local(self.next_due_s)),
                *(self._times.local(now_us // _SECOND_US), _RENAME),
            )

    async def _append(self, due_s: int, expected: int) -> None:
        event = self._event(self._times.local(due_s))
        if not isinstance(event, NewEvent):
            raise InvalidRequest(
                f"`event` of schedule {self._name!r} must return a NewEvent, as `types.to_event` does, and"
                f" not {describe_value(event)}"
            )
        event = event._replace(id=id_of(self._name, due_s))
        part = append_part(self._stream, event, expected or "no_stream", compress=False)
        request = with_after(queries.append_of((part,), None, ()), due_s * _SECOND_US)
        with suppress(EventIdConflict):  # another declaration has appended this due time
            result = await self._client._append_reserved(request, None)
            if (version := result.streams[0].first_version) <= self._version:
                _log.warning(
                    "schedule %r appends no event for %s, because that event was appended while the store's"
                    " clock was ahead, and then deleted. %s",
                    *(self._name, self._times.local(due_s), _RENAME),
                )
            self._version = max(self._version, version)
        self._done_s = due_s

    async def _read(self) -> int:
        """Account for what others have appended, and return the version that an append must expect."""
        read = partial(self._client.read_stream, self._stream, backward=True, limit=_PAGE_EVENTS)
        try:
            page = await read()
            version, oldest_us, last_s = page.current_version, page.info.updated_us, None
            if not page.events and oldest_us == page.info.created_us:  # it may be imported
                oldest_us = max(oldest_us, await self._now_us() - _IDS_KNOWN_S * _SECOND_US)
            while version != self._version and last_s is None:
                for event in page.events:  # an application may append its own events to the stream
                    last_s, oldest_us = last_s or due_of(self._name, event.id), event.timestamp_us
                if last_s is None and page.next_from:
                    page = await read(from_version=page.next_from)
                elif last_s is None:  # a truncated event was due before its timestamp, and all later ones
                    last_s = oldest_us // _SECOND_US if page.first_version > self._version + 1 else 0
            expected = version
        except NotFound as missing:
            version, expected, last_s = missing.details.get("deleted_at", 0), 0, None
            if version > self._version:  # the deleted events may be of any past time
                last_s = await self._now_us() // _SECOND_US
        self._version, self._done_s = version, max(self._done_s, last_s or 0)
        return expected

    async def _now_us(self) -> int:
        pong = await self._client._fetch(Ping(wants_time=True), Pong)
        if not pong.time_us:
            raise Unavailable("the node hears from no other machine, so it cannot check its clock")
        return pong.time_us
