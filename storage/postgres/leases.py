"""Lets one process at a time do a kind of background work.

A lease is a row of `meta` that names its last holder, and the server's time at which that was last active.
It needs no session, so it works behind a pooler, and a suspended holder keeps no lock. The row changes only
from the value that the writer has read.

A lease only saves work. The work must be correct if two processes do it at once, because a holder may
continue after its lease has expired. So no commit waits for a disk.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from time import monotonic
from uuid import uuid4

import msgspec

from allsource.storage.model.cleanup.retention_plan import Progress
from allsource.storage.model.errors import AllsourceError
from allsource.storage.postgres.driver import Fetch

EXPIRES_S = 5.0
"""Another process can take a lease that was not renewed for this long."""
RENEW_S = 0.25
"""The shortest time between two renewals. A holder that is killed loses about this much progress."""
_RELEASE_S = 1.0
"""How long a holder tries to give the lease back. It must not delay `close` if the server is silent."""

MAY_LEASE = " AND ".join(f"has_table_privilege('meta', '{to}')" for to in ("SELECT", "INSERT", "UPDATE"))
_READ = "SELECT date_part('epoch', clock_timestamp()), (SELECT value FROM meta WHERE name = $1)"
_CREATE = """
    INSERT INTO meta VALUES ($1, $2) ON CONFLICT (name) DO NOTHING
    RETURNING set_config('synchronous_commit', 'off', true)
"""
_REPLACE = """
    UPDATE meta SET value = $2
    WHERE name = $1
      AND EXISTS (SELECT FROM meta WHERE name = $1 AND value = ANY ($3) FOR NO KEY UPDATE {if_locked})
    RETURNING set_config('synchronous_commit', 'off', true)
"""


class Turn(msgspec.Struct, frozen=True):
    """The stored value of a lease."""

    holder: str = ""
    at_s: float = 0.0
    """When the holder took, renewed or released it."""
    is_held: bool = False
    is_finished: bool = False
    """Whether the holder has completed its work."""
    progress: Progress | None = None
    """Where retention continues."""


class Lease:
    """One process's access to a lease."""

    def __init__(self, fetch: Fetch, name: str) -> None:
        self.holder = uuid4().hex
        self.progress: Progress | None = None
        """Read with the lease, and stored with each renewal and with the release."""
        self._fetch = fetch
        self._name = f"lease/{name}"
        self._values: list[bytes] = []
        """The values that the row can have if no other process has changed it."""
        self._offset_s = 0.0
        """The server's time minus this process's monotonic time."""
        self._written_s = 0.0

    @asynccontextmanager
    async def taken(self, is_due: Callable[[Turn, float], bool] | None = None) -> AsyncIterator[bool]:
        """Hold the lease in the block, and yield True. Yields False at once if another process holds it,
        or if `is_due` rejects the last turn and its age in seconds."""
        ((now_s, stored),) = await self._fetch(_READ, self._name)
        last = msgspec.json.decode(stored, type=Turn) if stored else Turn()
        age_s = abs(now_s - last.at_s)  # the server's clock may have stepped back
        is_busy = last.is_held and last.holder != self.holder and age_s < EXPIRES_S
        if is_busy or (is_due is not None and not is_due(last, age_s)):
            yield False
            return
        self._offset_s, self.progress = now_s - monotonic(), last.progress
        self._values, is_finished = [stored] if stored else [], False
        try:
            yield await self._write(is_held=True, if_locked="SKIP LOCKED")
            is_finished = True
        finally:
            if self._values:
                with suppress(AllsourceError, TimeoutError):  # the lease then expires
                    async with asyncio.timeout(_RELEASE_S):
                        await self._write(is_held=False, is_finished=is_finished)

    async def renew(self) -> bool:
        """Returns whether this process still holds the lease. Call it after each short step."""
        if self._values and monotonic() - self._written_s >= RENEW_S:
            await self._write(is_held=True)
        return bool(self._values)

    async def _write(self, *, is_held: bool, is_finished: bool = False, if_locked: str = "") -> bool:
        self._written_s, is_new = monotonic(), not self._values
        turn = Turn(self.holder, self._written_s + self._offset_s, is_held, is_finished, self.progress)
        value = msgspec.json.encode(turn)
        self._values.append(value)  # a statement that is cancelled or repeated may have stored it
        if is_new:
            rows = await self._fetch(_CREATE, self._name, value)
        else:
            rows = await self._fetch(_REPLACE.format(if_locked=if_locked), self._name, value, self._values)
        self._values = [value] if rows else []
        return bool(rows)
