"""Calls a handler until it succeeds or has used up its attempts."""

from __future__ import annotations

import asyncio
import logging

from allsource.client.consuming.claim import Claim
from allsource.client.consuming.errors import HandlerFailed, PartitionLost
from allsource.client.consuming.options import Context, Handle, Options
from allsource.client.consuming.parking import Parking
from allsource.client.consuming.retry import RetryAbandoned, pause
from allsource.storage.model.events import Event

CAREFUL_EVENTS = 100
"""After an attempt that crashed its process, this many events are handled one at a time."""

_log = logging.getLogger("allsource.consumer")


class Attempts:
    """Runs the handler for one partition. Once `given_up` is set, no further attempt starts."""

    def __init__(
        self,
        options: Options,
        handle: Handle,
        claim: Claim,
        parking: Parking,
        given_up: asyncio.Event,
    ) -> None:
        self._options = options
        self._handle = handle
        self._claim = claim
        self._parking = parking
        self._given_up = given_up
        self._places = asyncio.Semaphore(options.concurrency)
        self._ended_before = claim.attempts
        """How many times the next event may have crashed a member."""
        self._careful = CAREFUL_EVENTS if claim.attempts else 0
        self._has_begun = False
        self.failure: HandlerFailed | None = None
        """The handler failure that ended work on the partition."""

    @property
    def is_careful(self) -> bool:
        """Whether one of the next events may crash this process, so that each is handled alone."""
        return self._careful > 0

    def to_be_written(self) -> int:
        """The number of the next attempt if it must be recorded first; otherwise 0."""
        if self._has_begun and not self.is_careful:
            return 0
        self._has_begun = True
        return self._ended_before + 1

    async def handle(self, events: list[Event]) -> bool:
        """Handle or park events. Returns False if they are left to the next member, possibly after a
        `failure`. Raises `PartitionLost` and `RetryAbandoned`."""
        if self._careful:
            self._careful -= 1
        ended, self._ended_before = self._ended_before, 0
        if ended >= self._options.retry.attempts:
            why = f"{ended} members crashed while they handled it"
            return await self._give_in(events[0], HandlerFailed(why), ended)
        free = []
        for event in events:
            if self._parking.holds_up(event):
                await self._parking.park(event, "an earlier event of its stream is parked", 0)
            else:
                free.append(event)
        error = await self._attempt(free) if free else None
        if error is None:
            return True
        if self._given_up.is_set():
            return False
        if len(free) == 1:
            return await self._give_in(free[0], error, self._options.retry.attempts)
        for event in free:  # find the one that fails
            if not await self.handle([event]):
                return False
        return True

    async def replay(self, event: Event) -> bool:
        """Handle a parked event. Returns False if it failed again. Raises as `handle` does."""
        return await self._attempt([event], is_replay=True) is None

    async def _attempt(self, events: list[Event], *, is_replay: bool = False) -> BaseException | None:
        """Call the handler up to the allowed number of times. Returns its last error, or None on success.
        Raises `RetryAbandoned` instead of calling it once the partition is being released."""
        retry, claim = self._options.retry, self._claim
        position = events[-1].position
        attempt = 1
        while True:
            context = Context(self._options.group, claim.partition, position, claim.generation, attempt)
            try:
                async with self._places:
                    if self._given_up.is_set():
                        raise RetryAbandoned
                    if is_replay and attempt == 1:
                        await self._parking.replay_begins(events[0])
                    await self._handle(events, context)
            except (PartitionLost, RetryAbandoned):
                raise
            except (Exception, asyncio.CancelledError) as error:
                if _is_cancelled():
                    raise
                _log.warning(
                    "group %s: attempt %d at event %d of partition %d failed: %r",
                    self._options.group,
                    attempt,
                    position,
                    claim.partition,
                    error,
                )
                if attempt >= retry.attempts or self._given_up.is_set():
                    return error
            else:
                return None
            await pause(retry.wait_s(attempt), self._given_up)
            attempt += 1

    async def _give_in(self, event: Event, error: BaseException, attempts: int) -> bool:
        if self._options.poison == "park":
            await self._parking.park(event, repr(error), attempts)
            return True
        self.failure = HandlerFailed(
            f"group {self._options.group!r}: the handler failed {attempts} times at event {event.version} "
            f"of stream {event.stream!r}: {error!r}",
            stream=event.stream,
            version=event.version,
            partition=event.partition,
            position=event.position,
        )
        self.failure.__cause__ = error
        self._given_up.set()  # other events in progress still finish
        return False


def _is_cancelled() -> bool:
    """Whether this task is being cancelled. If not, a `CancelledError` came from something that the handler
    awaited, and counts as its failure."""
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0
