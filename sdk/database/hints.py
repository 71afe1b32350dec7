"""Tells the readers of all processes when to poll. A lost hint only leaves the events to the next poll.

A commit with NOTIFY holds a lock of the whole server until it is on disk. So the notification follows the
append as a statement of its own, which waits for no disk. Repositories send none, and a reader behind a
pooler gets none.
"""

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from math import inf
from zlib import crc32

from allsource.database import suspended
from allsource.database.queues import Tasks
from allsource.database.store import Store
from allsource.storage.model.backoff import poll_interval_s
from allsource.storage.postgres.failures import all_errors

_SEND_EVERY_S = 0.01
_RETRY_S = 5.0
_LATE_S = 0.05
"""A hint can arrive this long after a poll has found its events."""
HINTED_POLL_S = 0.1
"""The shortest pause between two polls without a hint, while hints announce all events."""


class PollSchedule:
    """Decides how long a reader waits for a hint. Events without one make it poll as if there were none.
    It compares counts, so that the hint for a reaction to an event does not pass for that event's."""

    def __init__(self, now: float) -> None:
        self._changed_at = self._unannounced_at = self._hinted_at = now
        self._unannounced = 0.0
        """The events that polls have found, less those that hints have announced."""
        self._found_at = inf
        """Since when that number is positive. The missing hints may still arrive."""

    def polled(self, began_at: float, now: float, count: int) -> None:
        """Note a poll, which has found `count` new events."""
        if count:
            self._changed_at = now
        self._add(now, count)
        if self._hinted_at <= began_at:  # this poll or an earlier one has found all announced events
            self._unannounced = max(0.0, self._unannounced)

    def hinted(self, now: float, count: int) -> None:
        """Note a hint for `count` events."""
        self._hinted_at = now
        self._add(now, -count)

    def pause_s(self, now: float) -> float:
        """The time until the next poll."""
        self._add(now, 0)
        unannounced_s = now - self._unannounced_at if self._found_at == inf else 0.0
        return max(poll_interval_s(now - self._changed_at), poll_interval_s(unannounced_s, HINTED_POLL_S))

    def _add(self, now: float, count: float) -> None:
        if now - self._found_at > _LATE_S:
            self._unannounced_at, self._found_at, self._unannounced = self._found_at, inf, 0.0
        self._unannounced += count
        self._found_at = min(self._found_at, now) if self._unannounced > 0 else inf


class Hints:
    """Calls `on_hint` with the number of events, after appends of this client or of another one."""

    def __init__(self, store: Store, tasks: Tasks, on_hint: Callable[[int], None]) -> None:
        self._store, self._tasks, self._on_hint = store, tasks, on_hint
        self._channel = f"allsource_{crc32(store.target.schema.encode()):08x}"
        self._sender = os.urandom(8).hex()
        self._unsent = 0
        """The number of this client's events that it has not announced."""
        self._has_appended, self._has_sent = asyncio.Event(), asyncio.Event()
        self._listening: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Announce this client's appends from now on."""
        self._store.on_appended = self._appended
        if self._store.expects_events:  # an administrative command ends too soon
            self._tasks.start(self._keep_sending())
            self._tasks.start(self._keep_ending_blocked_sessions())

    def listen(self) -> None:
        """Receive the hints of other clients. Call it at each poll, because a connection can end."""
        if self._store.expects_events and (self._listening is None or self._listening.done()):
            self._listening = self._tasks.start(self._listen())

    async def _listen(self) -> None:
        with suppress(*all_errors()):
            await self._store.listen(self._channel, self._receive)
        await asyncio.sleep(_RETRY_S)

    def _receive(self, payload: str) -> None:
        sender, _, count = payload.partition(" ")
        if sender != self._sender and count.isdecimal():  # anyone can notify the channel
            self._on_hint(int(count))

    def _appended(self, count: int) -> None:
        self._on_hint(count)
        self._unsent += count
        self._has_appended.set()

    async def _keep_sending(self) -> None:
        is_first = True
        while await self._has_appended.wait():
            self._has_appended.clear()
            self._has_sent.set()
            count, self._unsent = self._unsent, 0
            try:
                # A short-lived client ends blocked sessions only here.
                await self._store.notify(self._channel, f"{self._sender} {count}", ends_blocked=is_first)
            except all_errors():
                await asyncio.sleep(0 if is_first else _RETRY_S)
            is_first = False
            await asyncio.sleep(_SEND_EVERY_S)

    async def _keep_ending_blocked_sessions(self) -> None:
        """End the sessions that this client's hints have blocked (`suspended`)."""
        while await self._has_sent.wait():
            self._has_sent.clear()
            await asyncio.sleep(suspended.BLOCKED_S)
            with suppress(*all_errors()):
                await self._store.fetch(suspended.END_BLOCKED, suspended.BLOCKED_S)
