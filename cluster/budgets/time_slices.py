"""A time budget per loop iteration, shared fairly among the work that others can request without limit.

One frame can ask for more than a suspicion timeout of work (rule 37), such as 4,000 page reads, and a
thousand connections may send frames at once. None of that may delay heartbeats. Workers (a connection with
requests, a caller with reads to serve) therefore run in small steps, and all steps of one loop iteration
together take about `budget_us`. The loop then handles heartbeats, peers and timers, and the remaining work
continues round-robin by user (`FairQueue`).

If budget is left and no one is waiting, a worker runs immediately, so an idle node adds no loop iteration
to a request. The overhead is one clock reading, and one callback per iteration with any work.

While users compete, only a user who was idle runs immediately. A user who always has work waits for the
next iteration even if no one else is queued yet, because another user's read may have been confirmed in the
same batch. Work for several users at once, such as responses to appends, is not attributed to any of them.
"""

from collections import deque
from collections.abc import Callable
from typing import Protocol

SHARED_US = 200
"""The budget while users compete (`fair_share`). Longer slices batch more and cost a fifth less, but a
light user has to wait for the end of each."""

MEMORY_US = 100_000
"""After this much idle time, no user counts as always having work."""

YIELDING_US = 500
"""The smallest budget of work that yields."""
YIELD_RATIO = 4
"""Above that, other work gets this many times as much. Some of the other time is caused by the slice
itself, such as sending its pages, so with equal shares the slices would grow to the full budget."""
YIELD_ITERATIONS = 4
"""The most loop iterations that yielding work skips after a time slice."""
YIELD_MEMORY_US = 3_000_000
"""Work yields for this long after other work has asked for it, so that infrequent work benefits too."""


class Worker(Protocol):
    """Work that runs in steps. Once it is finished or blocked, it must be added again to continue."""

    def step(self) -> bool:
        """Do one small piece of work. True if more can be done immediately."""
        ...


class FairQueue[WorkerT]:
    """The workers that wait to run, each at most once. Users are served round-robin, and a user who was
    idle goes first.

    This is the flow scheduling of FQ-CoDel (RFC 8290, section 4.2), with a step of work in place of a
    packet. A user with occasional small requests waits for at most one step of each other user, whatever
    their backlog. A user who always has work still makes progress, because no user goes first twice while
    others wait.
    """

    def __init__(self) -> None:
        self._workers: dict[str, dict[WorkerT, None]] = {}
        """By user, in arrival order. Empty for a user who had work a moment ago."""
        self._new: deque[str] = deque()
        self._old: deque[str] = deque()
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __contains__(self, user: str) -> bool:
        """Whether the user has work queued, or had some a moment ago. Any other user goes first."""
        return user in self._workers

    def add(self, worker: WorkerT, user: str) -> None:
        """Queue a worker for this user, unless it is already queued."""
        workers = self._workers.get(user)
        if workers is None:
            workers = self._workers[user] = {}
            self._new.append(user)
        if worker not in workers:
            workers[worker] = None
            self._count += 1

    def take(self) -> tuple[WorkerT, str]:
        """Remove and return the next `(worker, user)`. The queue must not be empty."""
        while True:
            users = self._new or self._old
            user = users.popleft()
            workers = self._workers[user]
            if workers or users is self._new:
                self._old.append(user)
            else:
                del self._workers[user]
            if workers:
                worker = next(iter(workers))
                del workers[worker]
                self._count -= 1
                return worker, user


class Scheduler:
    """Runs all work immediately. It replaces `TimeSlices` where no time passes within a loop iteration: in
    simulations and some tests."""

    def __init__(self, has_many_users: Callable[[], bool] = lambda: False) -> None:
        self.has_many_users = has_many_users
        """Whether several users are competing."""

    def add(self, worker: Worker, user: str = "") -> None:
        """Run the worker until it is done. A worker always has the same `user`; empty means several
        users."""
        while worker.step():
            pass

    def charge(self, cost_us: int) -> None:
        """Do nothing: this scheduler has no budget."""

    def yield_to_others(self) -> None:
        """Do nothing: only `YieldingTimeSlices` yields."""


class TimeSlices(Scheduler):
    """Runs workers within the budget of each loop iteration. `call_soon` is the loop's. `now_us` must not
    be the loop's cached time, which does not advance within an iteration."""

    def __init__(
        self,
        call_soon: Callable[[Callable[[], None]], object],
        now_us: Callable[[], int],
        budget_us: int,
        has_many_users: Callable[[], bool] = lambda: False,
    ) -> None:
        super().__init__(has_many_users)
        self._call_soon = call_soon
        self.now_us = now_us
        self._budget_us = budget_us
        self._waiting: FairQueue[Worker] = FairQueue()
        self.is_open = False
        """A time slice has started, and the next one is scheduled."""
        self._is_working = False
        self.time_us = 0
        """The latest reading of the clock. In a step, this is the time at which the step began."""
        self._end_us = 0

    def add(self, worker: Worker, user: str = "") -> None:
        """Run the worker now if this time slice allows it, and queue it otherwise."""
        if not self.has_time(user):
            self._waiting.add(worker, user)
            return
        while self._step(worker):
            if self._is_over():
                self._waiting.add(worker, user)
                return

    def has_time(self, user: str = "") -> bool:
        """Whether this user's work may run now. Starts this iteration's time slice if necessary."""
        if not self.is_open:
            self._open()
            return self.time_us < self._end_us and not self._has_to_wait(user)
        return not (self._is_working or self._has_to_wait(user) or self._is_over())

    def _is_over(self) -> bool:
        self.time_us = self.now_us()
        return self.time_us >= self._end_us

    def charge(self, cost_us: int) -> None:
        """Charge this time slice for work that it caused but that will run later, outside the scheduler."""
        self._end_us -= cost_us

    def _has_to_wait(self, user: str) -> bool:
        return user in self._waiting if user and self.has_many_users() else len(self._waiting) > 0

    def _open(self) -> None:
        self.is_open = True
        now = self.now_us()
        budget_us = min(self._budget_us, SHARED_US) if self.has_many_users() else self._budget_at(now)
        self.time_us = now
        if now - self._end_us > MEMORY_US and not self._waiting:
            self._waiting = FairQueue()
        self._end_us = now + budget_us
        self._call_soon(self._next)

    def _budget_at(self, now_us: int) -> int:
        """The budget of a time slice that starts now, unless users compete."""
        return self._budget_us

    def _next(self) -> None:
        """Start the next time slice. If users compete, let newly arrived work go first: the core must
        confirm a read before it can be queued here."""
        if self._waiting and self.has_many_users():
            self._call_soon(self._work)
        else:
            self._work()

    def _work(self) -> None:
        self.is_open = False
        waiting = self._waiting
        if not waiting:
            return
        self._open()
        while waiting:
            worker, user = waiting.take()
            if self._step(worker):
                waiting.add(worker, user)
            if self._is_over():
                return

    def _step(self, worker: Worker) -> bool:
        self._is_working = True
        try:
            return worker.step()
        finally:
            self._is_working = False


class YieldingTimeSlices(TimeSlices):
    """Time slices that shrink while the loop has other work that needs many iterations.

    An append takes several iterations on the leader and on a follower, so a backlog of reads would delay it
    by as many full time slices. While this scheduler yields, a slice is proportional to the time that the
    loop has spent on other things since the previous one. Beside a light load the slices are thus short,
    and beside a heavy load they grow to the full budget, so the backlog does not starve. A step cannot be
    divided, so a few iterations without a slice follow each slice. The loop never sleeps while work waits.

    While users compete, the slices are shorter still, and nothing changes.
    """

    def __init__(
        self,
        call_soon: Callable[[Callable[[], None]], object],
        now_us: Callable[[], int],
        budget_us: int,
        has_many_users: Callable[[], bool] = lambda: False,
    ) -> None:
        super().__init__(call_soon, now_us, budget_us, has_many_users)
        self._yields_until_us = 0
        self._skipped = 0

    def yield_to_others(self) -> None:
        """Yield for the next `YIELD_MEMORY_US`."""
        self._yields_until_us = self.now_us() + YIELD_MEMORY_US

    def _budget_at(self, now_us: int) -> int:
        if now_us >= self._yields_until_us:
            return self._budget_us
        return min(self._budget_us, max(YIELDING_US, (now_us - self.time_us) // YIELD_RATIO))

    def _next(self) -> None:
        if self._waiting and self._skipped < YIELD_ITERATIONS and self._is_too_soon():
            self._skipped += 1
            self._call_soon(self._next)
        else:
            self._skipped = 0
            super()._next()

    def _is_too_soon(self) -> bool:
        """Whether the work that this scheduler yields to has had too little time since the last slice."""
        if self.time_us >= self._yields_until_us or self.has_many_users():
            return False
        return self.now_us() - self.time_us < YIELDING_US
