"""Bounds what one namespace's due timers put ahead of the appends of others.

The ingest queue is served in order. A user's requests wait outside it (`budgets.fair_share`), and so do the
firings of a namespace, from all partitions together.
"""

import asyncio
from typing import Any

from allsource.storage.engine import Engine
from allsource.storage.model.appends.append import AppendRequest
from allsource.storage.model.requests import LogRead

TIMERS_MAX = 256
"""The most timers in flight, unless they are in one firing. A firing itself counts as one."""
STALLED_S = 1.0
"""After this time a firing no longer counts, so that a partition without a quorum stops no other."""


class FiringWindow:
    """An `Engine` for firings, which admits them in order."""

    reads_all_partitions = False

    def __init__(self, engine: Engine) -> None:
        self._engine, self.partition_count = engine, engine.partition_count
        self._in_flight: dict[object, int] = {}
        self._turn, self._has_room = asyncio.Lock(), asyncio.Event()

    async def submit(self, request: AppendRequest | LogRead) -> Any:
        """Wait for room, and submit the firing. Raises its error."""
        assert isinstance(request, AppendRequest)
        key, weight = object(), 1 + len(request.parts)
        async with self._turn:
            while self._in_flight and sum(self._in_flight.values()) + weight > TIMERS_MAX:
                self._has_room.clear()
                await self._has_room.wait()
            self._in_flight[key] = weight
        stall = asyncio.get_running_loop().call_later(STALLED_S, self._release, key)
        try:
            return await self._engine.submit(request)
        finally:
            stall.cancel()
            self._release(key)

    def _release(self, key: object) -> None:
        self._in_flight.pop(key, None)
        self._has_room.set()
