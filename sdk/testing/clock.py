"""The clock of a test's store, which follows a frozen clock, and which the test can move forward."""

import asyncio
import logging
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from threading import Lock
from typing import NamedTuple

from allsource.storage.interface import Storage
from allsource.storage.model.arguments import describe_value
from allsource.storage.model.errors import InvalidRequest, Unavailable
from allsource.storage.model.times import rfc3339
from allsource.storage.reading.timers import NEVER, TimerQueue

_STUCK_S = 60.0
"""How long a due timer may stay pending."""
_ADVANCE_MAX = timedelta(days=100 * 366)
_EPOCH, _MICROSECOND = datetime(1970, 1, 1, tzinfo=UTC), timedelta(microseconds=1)
_STEP_US = 1_000_000
"""A smaller step back is taken for a correction of the machine's clock, and is not logged."""

_log = logging.getLogger("allsource.testing")


def microseconds_of(delta: timedelta) -> int:
    """Raises `InvalidRequest` unless the clock can advance by this much."""
    if not isinstance(delta, timedelta) or not timedelta() <= delta <= _ADVANCE_MAX:
        raise InvalidRequest(f"advance takes a timedelta of 0 to 100 years, not {describe_value(delta)}")
    return delta // timedelta(microseconds=1)


def _program_us() -> int:
    """Not `time.time_ns`, which freezegun freezes or not depending on the depth of the stack."""
    return (datetime.now(UTC) - _EPOCH) // _MICROSECOND


class StoreTimers(NamedTuple):
    """What `advance` needs from a store."""

    storage: Storage
    commit_index: Callable[[int], int]
    poll: Callable[[], object]
    """Makes the store look for due timers."""
    progress: Callable[[], int]
    """A number that grows when a timer fires."""
    obstacle: Callable[[], object]
    """Why timers do not fire."""


class AdjustableClock:
    """The program's time, plus all that `advance` has added.

    A test may freeze or move the program's time, and this clock follows it with two exceptions. It keeps
    running, because an effect is dated later than its cause. And it does not go back behind a stored
    timestamp, because timers count from those. `newest_us` returns the highest one.
    """

    def __init__(self, newest_us: Callable[[], int]) -> None:
        self._newest_us = newest_us
        self._ahead_us = 0
        self._advancing = asyncio.Lock()
        self._reading = Lock()
        self._program_us, self._steady_us = 0, 0
        """The last readings of the program's clock and of the monotonic one."""
        self._frozen_us = 0
        """How long the program's clock has stood still."""
        self._refused_us = 0
        """The steps back that this clock has not followed."""
        self._left_us = NEVER
        """The program's time before the first of those steps. A return to it undoes them."""

    def now_us(self) -> int:
        with self._reading:
            program_us, steady_us = _program_us(), time.monotonic_ns() // 1000
            if program_us == self._program_us:
                self._frozen_us += max(0, steady_us - self._steady_us)
            elif program_us < self._program_us:
                self._step_back(program_us)
            elif program_us >= self._left_us:
                self._refused_us = max(0, self._program_us + self._refused_us - program_us)
                self._left_us = NEVER
            self._program_us, self._steady_us = program_us, steady_us
            return program_us + self._frozen_us + self._refused_us + self._ahead_us

    def _step_back(self, program_us: int) -> None:
        if program_us + self._ahead_us > self._newest_us():
            self._frozen_us, self._refused_us, self._left_us = 0, 0, NEVER
            return
        self._refused_us += self._program_us - program_us
        if self._left_us == NEVER:
            self._left_us = self._program_us
        if self._program_us - program_us > _STEP_US:
            _log.warning(
                "the test's clock went back to %s, but the node has stored later records, so its clock"
                " continues. Freeze the time before you use the node, or compute due times from its now()",
                rfc3339(program_us),
            )

    async def advance(self, delta_us: int, timers: StoreTimers, *, only_to_next: bool = False) -> int:
        """Move the clock from one due time to the next, and wait at each until its timers have fired. Their
        events are then dated as if the time had passed. With `only_to_next`, stop at the first due time.
        Returns how far the clock was moved."""
        queues = [TimerQueue(timers.storage, each) for each in range(timers.storage.partition_count)]
        async with self._advancing:
            if only_to_next:
                delta_us = min(delta_us, max(0, self._next_due(queues, timers) - self.now_us()))
            goal_us, moved_at = self._ahead_us + delta_us, time.monotonic()
            fired, end_us = timers.progress(), self.now_us() + delta_us
            while (due_us := self._next_due(queues, timers)) <= end_us:
                early_us = due_us - self.now_us()
                self._ahead_us = min(goal_us, self._ahead_us + max(0, early_us))
                if early_us > 0 or timers.progress() != fired:
                    fired, moved_at = timers.progress(), time.monotonic()
                elif time.monotonic() - moved_at > _STUCK_S:
                    raise Unavailable(f"timers that are due do not fire: {timers.obstacle()}")
                timers.poll()
                await asyncio.sleep(0)
            self._ahead_us = goal_us
        return delta_us

    def _next_due(self, queues: list[TimerQueue], timers: StoreTimers) -> int:
        """The earliest due time of a pending timer, or an earlier time at which one was due."""
        now_us = self.now_us()
        return min(
            _first_due(queue, timers.commit_index(partition), now_us)
            for partition, queue in enumerate(queues)
        )


def _first_due(queue: TimerQueue, commit: int, now_us: int) -> int:
    after = ""
    while commit:
        page = queue.page(commit, now_us, after)
        if page.due:
            return page.due[0].timers.queued_us
        if not (after := page.next_after):
            return page.next_us
    return NEVER
