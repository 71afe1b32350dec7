"""Fires the timers that are due, in every kind of store.

An engine supplies the pages of the streams that are due, in the partitions that it may work on. Their
firings are ordinary appends (`timed_append`), so a timer fires once even if several leaders or processes
try. A firing that waits or fails holds back only the timers of its partition, and an invalid one only
those of its stream.

After a restore, none fires until a user resumes them (rule 132).
"""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing

from allsource.config.schema import Limits
from allsource.storage.engine import Engine
from allsource.storage.model.answers import AppendResult
from allsource.storage.model.appends.append import AppendRequest
from allsource.storage.model.errors import EventIdConflict, InvalidRequest, NotFound
from allsource.storage.model.partition import partition_of
from allsource.storage.reading.timers import NEVER, QueuePage

LATE_S = 1.0
"""If no firing ends for this long, a round goes on without the unfinished ones."""
_ALL = ""
"""In place of a stream, all of a partition's."""


class TimerFiring:
    """The firings of one node or repository. Rounds over different partitions may overlap."""

    def __init__(
        self,
        engine: Engine,
        limits: Limits,
        steady_us: Callable[[], int],
        pause_us: int,
        report: Callable[[int, Exception], None],
    ) -> None:
        """A failure postpones timers by `pause_us` of the monotonic clock `steady_us`. `report` gets its
        partition and its error, while that is being handled."""
        self._engine, self._limits = engine, limits
        self._steady_us, self._pause_us = steady_us, pause_us
        self._report = report
        self._unfinished: dict[int, list[asyncio.Task[None]]] = {}
        """By partition, the firings of its last page."""
        self._postponed: dict[int, dict[str, int]] = {}
        """By partition and stream, until when a failure has postponed the timers."""
        self.fired = 0
        """How many timers it has fired."""

    async def round(
        self, pages: AsyncGenerator[QueuePage], now_us: int, is_suspended: Callable[[], Awaitable[bool]]
    ) -> int | None:
        """Fire these pages, which are due at `now_us`. Returns when to look again, or None if timers are
        due and suspended. Raises the errors of the two callbacks."""
        next_us, has_begun, was_due = NEVER, False, False
        async with aclosing(pages):
            async for page in pages:
                # After the read, which may have been the first one from a restored database.
                if page.due and await is_suspended():
                    return None
                has_begun |= await self._fire(page, now_us)
                was_due |= bool(page.due)
                next_us = min(next_us, now_us if page.due else page.next_us)
        if was_due and not has_begun:  # timers that are held back must not cause one round after another
            return now_us + min(int(LATE_S * 1e6), self._pause_us)
        return next_us

    def holds_back(self, partition: int, stream: str = _ALL) -> bool:
        """Whether the timers of a whole partition, or of this stream in it, wait for an earlier firing."""
        postponed = self._postponed.get(partition, {})
        until_us = max(postponed.get(_ALL, 0), postponed.get(stream, 0))
        return self._is_busy(partition) or (until_us > 0 and self._steady_us() < until_us)

    def is_healthy(self, partition: int) -> bool:
        """Whether none of a partition's timers is held back."""
        return not any(
            self.holds_back(partition, each) for each in (_ALL, *self._postponed.get(partition, ()))
        )

    def abandon(self, partition: int | None = None) -> list[asyncio.Task[None]]:
        """Cancel and return the firings of a partition, or of all, and forget their failures."""
        firings = []
        for each in list(self._unfinished) if partition is None else [partition]:
            self._postponed.pop(each, None)
            firings += [firing for firing in self._unfinished.pop(each, ()) if firing.cancel()]
        return firings

    def _is_busy(self, partition: int) -> bool:
        return not all(firing.done() for firing in self._unfinished.get(partition, ()))

    async def _fire(self, page: QueuePage, now_us: int) -> bool:
        """Returns whether it has begun to fire any stream."""
        requests = []
        for due in page.due:
            partition = partition_of(stream := due.timers.stream, self._engine.partition_count)
            if not self.holds_back(partition, stream):
                requests.append((partition, stream, due.firing(now_us, self._limits)))
        has_begun = bool(requests)
        if (start := page.new_start) and start.partition is not None and not self._is_busy(start.partition):
            requests.append((start.partition, _ALL, start))
        firings: dict[int, list[asyncio.Task[None]]] = {}
        for partition, stream, request in requests:
            firing = asyncio.create_task(self._submit(partition, stream, request), name="timers")
            firings.setdefault(partition, []).append(firing)
        self._unfinished |= firings
        pending = {firing for some in firings.values() for firing in some}
        while pending:  # as long as any of them makes progress
            done, pending = await asyncio.wait(pending, timeout=LATE_S)
            if not done:
                break
        return has_begun

    async def _submit(self, partition: int, stream: str, request: AppendRequest) -> None:
        try:
            result: AppendResult = await self._engine.submit(request)
        except NotFound, EventIdConflict:
            return  # the timers have changed since they were read, so another round follows
        except Exception as error:
            now_us, scope = self._steady_us(), stream if isinstance(error, InvalidRequest) else _ALL
            earlier = {each: at for each, at in self._postponed.get(partition, {}).items() if now_us < at}
            self._postponed[partition] = earlier | {scope: now_us + self._pause_us}
            if scope not in earlier:
                self._report(partition, error)
        else:
            if result.streams and not result.duplicate:
                self.fired += len(request.parts)
