"""The clock of a test's node, which the test can move forward."""

from __future__ import annotations

import asyncio
import time
from datetime import timedelta
from typing import TYPE_CHECKING

from allsource.storage.model.arguments import describe_value
from allsource.storage.model.errors import InvalidRequest, Unavailable
from allsource.storage.reading.timers import NEVER, TimerQueue

if TYPE_CHECKING:
    from allsource.node.replica.member import ServingNode
    from allsource.storage.interface import Storage

_STUCK_S = 60.0
"""How long a due timer may stay pending."""
_ADVANCE_MAX = timedelta(days=100 * 366)


def microseconds_of(delta: timedelta) -> int:
    """Raises `InvalidRequest` unless the clock can advance by this much."""
    if not isinstance(delta, timedelta) or not timedelta() <= delta <= _ADVANCE_MAX:
        raise InvalidRequest(f"advance takes a timedelta of 0 to 100 years, not {describe_value(delta)}")
    return delta // timedelta(microseconds=1)


class AdjustableClock:
    """The machine's time, plus all that `advance` has added."""

    def __init__(self) -> None:
        self._ahead_us = 0
        self._advancing = asyncio.Lock()

    def now_us(self) -> int:
        return time.time_ns() // 1000 + self._ahead_us

    async def advance(
        self, delta_us: int, member: ServingNode, storage: Storage, *, only_to_next: bool = False
    ) -> int:
        """Move the clock from one due time to the next, and wait at each until its timers have fired. Their
        events are then dated as if the time had passed. With `only_to_next`, stop at the first due time.
        Returns how far the clock was moved."""
        queues = [TimerQueue(storage, partition) for partition in range(storage.partition_count)]
        async with self._advancing:
            if only_to_next:
                delta_us = min(delta_us, max(0, self._next_due(queues, member) - self.now_us()))
            goal_us, moved_at = self._ahead_us + delta_us, time.monotonic()
            fired, end_us = member.timers.fired, self.now_us() + delta_us
            while (due_us := self._next_due(queues, member)) <= end_us:
                early_us = due_us - self.now_us()
                self._ahead_us = min(goal_us, self._ahead_us + max(0, early_us))
                if early_us > 0 or member.timers.fired != fired:
                    fired, moved_at = member.timers.fired, time.monotonic()
                elif time.monotonic() - moved_at > _STUCK_S:
                    raise Unavailable(f"timers that are due do not fire: {member.timers.counts().waiting}")
                member.timers.poll()
                await asyncio.sleep(0)
            self._ahead_us = goal_us
        return delta_us

    def _next_due(self, queues: list[TimerQueue], member: ServingNode) -> int:
        """The earliest due time of a pending timer, or an earlier time at which one was due."""
        now_us = self.now_us()
        return min(
            _first_due(queue, member.replica.commit_index(partition), now_us)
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
