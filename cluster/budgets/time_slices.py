"""A share of each loop turn for work that others may ask for without bound, dealt fairly.

What one caller can put into one frame is more than a suspicion time of work (rule 37): 4000 reads of a
page, a thousand connections' frames at once. Nothing of that may keep the loop from its beats. So
workers (a connection with requests, a caller with reads to be served) do their work in small steps,
and all steps of one turn of the loop together take about `budget_us`: then the loop goes round, with
beats, peers and timers, and the rest follows, one step of each user in turn (`fair_queue`).

A worker whose work finds budget left and nobody waiting works at once: a node that is not busy adds no
turn to any request. It costs a look at the clock, and one callback for each turn with any work. While
several users ask, that is for those who had no work a moment ago. Who always has some waits for the next
turn even if nobody else does yet: what is confirmed together with it may be another's. Work for several
users, as answers to appends are, is nobody's flood.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from allsource.cluster.budgets.fair_queue import FairQueue

SHARED_US = 200
"""The budget while several users ask (`shares`). Long turns do more at a time, at a fifth less of cost; but
who asks for little waits for the end of each."""

MEMORY_US = 100_000
"""After so long without any work nobody counts as one who always has some."""


class Worker(Protocol):
    """Somebody with work to do in steps. When nothing is left, or it cannot go on, it has to be added
    again."""

    def step(self) -> bool:
        """Do one small piece. True if there is more to do at once."""
        ...


class Scheduler:
    """Stands in for `TimeSlices` where no time passes within a turn: in simulations, and in some tests."""

    def __init__(self, are_shared: Callable[[], bool] = lambda: False) -> None:
        self.are_shared = are_shared
        """Whether several users ask, who wait for each other's work."""

    def add(self, worker: Worker, user: str = "") -> None:
        """Let the worker do all that it has. `user`: for whom, always the same; empty: for several."""
        while worker.step():
            pass

    def charge(self, cost_us: int) -> None:
        """Nothing costs anything."""


class TimeSlices(Scheduler):
    """See the module's page. `call_soon` is the loop's; `now_us` must not be the loop's own time, which
    stands still within a turn."""

    def __init__(
        self,
        call_soon: Callable[[Callable[[], None]], object],
        now_us: Callable[[], int],
        budget_us: int,
        are_shared: Callable[[], bool] = lambda: False,
    ) -> None:
        super().__init__(are_shared)
        self._call_soon = call_soon
        self.now_us = now_us
        self._budget_us = budget_us
        self._waiting: FairQueue[Worker] = FairQueue()
        self._is_open = False
        """A turn has begun, and the next one will begin."""
        self._is_working = False
        self._end_us = 0

    def add(self, worker: Worker, user: str = "") -> None:
        """The worker has work: let it begin now, if there is time in this turn, or wait its turn."""
        if not self._is_open:
            self._open()
        if self._is_working or self._has_to_wait(user) or self.now_us() >= self._end_us:
            self._waiting.add(worker, user)
            return
        while self._step(worker):
            if self.now_us() >= self._end_us:
                self._waiting.add(worker, user)
                return

    def charge(self, cost_us: int) -> None:
        """Work was caused that will be done later, out of sight: count it as done in this turn."""
        self._end_us -= cost_us

    def _has_to_wait(self, user: str) -> bool:
        return user in self._waiting if user and self.are_shared() else len(self._waiting) > 0

    def _open(self) -> None:
        self._is_open = True
        budget_us = min(self._budget_us, SHARED_US) if self.are_shared() else self._budget_us
        now = self.now_us()
        if now - self._end_us > MEMORY_US and not self._waiting:
            self._waiting = FairQueue()
        self._end_us = now + budget_us
        self._call_soon(self._next)

    def _next(self) -> None:
        """The loop has gone round. If several users ask, what has come to it meanwhile goes first: a read
        has to be confirmed by the core before it can take its place here."""
        if self._waiting and self.are_shared():
            self._call_soon(self._work)
        else:
            self._work()

    def _work(self) -> None:
        self._is_open = False
        waiting = self._waiting
        if not waiting:
            return
        self._open()
        while waiting:
            worker, user = waiting.take()
            if self._step(worker):
                waiting.add(worker, user)
            if self.now_us() >= self._end_us:
                return

    def _step(self, worker: Worker) -> bool:
        self._is_working = True
        try:
            return worker.step()
        finally:
            self._is_working = False
