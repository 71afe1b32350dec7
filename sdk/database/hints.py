"""Tells the readers of all processes when to poll. A lost hint only leaves the events to the next poll.

A commit with NOTIFY holds a lock of the whole server until it is on disk. So the notification follows the
append as a statement of its own, which waits for no disk. Repositories and release 0.7 send none, and a
reader behind a pooler gets none.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from math import inf
from zlib import crc32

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
    """Decides how long a reader waits for a hint. Events without one make it poll as if there were none."""

    def __init__(self, now: float) -> None:
        self._changed_at = self._unannounced_at = now
        self._found_at = inf
        """When a poll has first found events whose hint may still arrive."""

    def changed(self, now: float, *, is_announced: bool) -> None:
        """Note that a poll has found events."""
        self._changed_at = now
        if not is_announced:
            self._expire(now)
            self._found_at = min(self._found_at, now)

    def hinted(self, now: float) -> None:
        """Note a hint."""
        self._expire(now)
        self._found_at = inf

    def pause_s(self, now: float) -> float:
        """The time until the next poll."""
        self._expire(now)
        unannounced_s = now - self._unannounced_at if self._found_at == inf else 0.0
        return max(poll_interval_s(now - self._changed_at), poll_interval_s(unannounced_s, HINTED_POLL_S))

    def _expire(self, now: float) -> None:
        if now - self._found_at > _LATE_S:
            self._unannounced_at, self._found_at = self._found_at, inf


class Hints:
    """Calls `on_hint` after an append of this client, or of another one."""

    def __init__(self, store: Store, tasks: Tasks, on_hint: Callable[[], None]) -> None:
        self._store, self._tasks, self._on_hint = store, tasks, on_hint
        self._channel = f"allsource_{crc32(store.target.schema.encode()):08x}"
        self._sender = os.urandom(8).hex()
        self._is_unsent = asyncio.Event()
        self._listening: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Announce this client's appends from now on."""
        self._tasks.start(self._watch_appends())
        if self._store.expects_events:  # an administrative command ends too soon
            self._tasks.start(self._keep_sending())

    def listen(self) -> None:
        """Receive the hints of other clients. Call it at each poll, because a connection can end."""
        if self._store.expects_events and (self._listening is None or self._listening.done()):
            self._listening = self._tasks.start(self._listen())

    async def _listen(self) -> None:
        with suppress(*all_errors()):
            await self._store.listen(self._channel, self._receive)
        await asyncio.sleep(_RETRY_S)

    def _receive(self, sender: str) -> None:
        if sender != self._sender:
            self._on_hint()

    async def _watch_appends(self) -> None:
        while await self._store.has_appended.wait():
            self._store.has_appended.clear()
            self._on_hint()
            self._is_unsent.set()

    async def _keep_sending(self) -> None:
        while await self._is_unsent.wait():
            self._is_unsent.clear()
            try:
                await self._store.notify(self._channel, self._sender)
            except all_errors():
                await asyncio.sleep(_RETRY_S)
            await asyncio.sleep(_SEND_EVERY_S)
