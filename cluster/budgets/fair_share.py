"""Fairness between users: only the user who asks for more than the node can do has to wait.

A node serves started requests in arrival order, with one log, one disk and one event loop. Everyone's
latency thus depends on the total work in flight, and a user with thousands of requests delays a user with
one. As soon as two users compete, each user's excess requests wait in its own connections instead
(`request_inbox`). The window admits as many requests as the loop can process in `WORK_US`, according to the
latest measurement: many tiny appends, or a few large pages. If the loop mostly waits for the disk, it
admits more, because they share syncs.

A user with no competition is never delayed. One `UserWindow` covers all connections of a user. All
anonymous callers count as one user, so in a cluster without users no request waits here.
"""

from collections.abc import Callable
from itertools import islice
from typing import Protocol
from weakref import WeakValueDictionary

from allsource.cluster.protocol.requests import DescribeCluster, Ping, Request
from allsource.storage.model.errors import Rejected

WORK_US = 500
"""How much loop time one user may queue ahead of others."""
LEAST = 1
"""The smallest window, in requests per user."""
FIRST = 64
"""The initial window."""
IDLE_MAX = 2
"""The largest factor by which the window grows when the loop mostly waits for the disk."""
QUIET = 10
"""A loop that is busy for less than 1/QUIET of the time delays no one."""
SAMPLE_US = 10_000
"""The CPU time over which the cost of a request is averaged."""
CHECK_EVERY = 16
"""Responses between two readings of the clock."""
PAUSE_US = 100_000
"""After a pause of this length, earlier measurements are discarded."""
MEMORY_US = 3_000_000
"""Users count as competing for this long after two of them have alternated, so that an infrequent user also
finds a short queue."""
UNBOUNDED = 1 << 30
NO_WORK = (DescribeCluster, Ping)


class Waiter(Protocol):
    """A connection with requests that wait for a user's window."""

    def go_on(self) -> None:
        """The window may have opened: check again, and wait again if it has not."""
        ...


class FairShares:
    """The windows of all users, and the measurement that sizes them.

    `worked_us` returns the CPU time of the loop's thread, so that other processes do not count. `limit_of`
    returns a user's fixed limit on requests in flight, if there is one.
    """

    def __init__(
        self,
        now_us: Callable[[], int],
        worked_us: Callable[[], int],
        limit_of: Callable[[str], int | None] = lambda user: None,
    ) -> None:
        self._now_us = now_us
        self._worked_us = worked_us
        self._window = float(FIRST)
        self.last: str | None = None
        """The user of the last request. Pings and cluster descriptions do not count as competition."""
        self.compete_until_us = 0
        self.held: dict[UserWindow, None] = {}
        """The windows that were full when more requests arrived."""
        self._held_at_us = -PAUSE_US
        self._begin()
        self._limit_of = limit_of
        self._by_user: WeakValueDictionary[str, UserWindow] = WeakValueDictionary()
        self._forwarded: WeakValueDictionary[str, UserWindow] = WeakValueDictionary()

    def of(self, user: str) -> UserWindow:
        """The user's window. The empty name stands for all anonymous callers."""
        share = self._by_user.get(user)
        if share is None:
            share = self._by_user[user] = UserWindow(self, user)
            share.limit = self._limit_within(user)
        return share

    def of_forwarded(self, user: str) -> UserWindow:
        """The user's window for requests that other nodes forward here. It is separate because such a
        request also holds a slot on the forwarding node: with one window, two nodes could deadlock."""
        share = self._forwarded.get(user)
        if share is None:
            share = self._forwarded[user] = UserWindow(self, user)
        return share

    def reload_limits(self) -> None:
        """Reload the users' limits."""
        for user, share in list(self._by_user.items()):
            share.limit = self._limit_within(user)
            share.pass_on()

    def _limit_within(self, user: str) -> int:
        limit = self._limit_of(user)
        return UNBOUNDED if limit is None else limit

    def compete(self) -> bool:
        """Whether several users have sent requests in the last few seconds."""
        return self.compete_until_us > 0 and self._now_us() < self.compete_until_us

    def record_user_change(self, user: str, now_us: int) -> None:
        """Record a request from a different user than the last one."""
        if self.last is not None:
            if now_us >= self.compete_until_us:
                self._begin()
            self.compete_until_us = now_us + MEMORY_US
        self.last = user

    @property
    def most(self) -> int:
        """How many requests each user may have in flight while users compete."""
        return max(LEAST, int(self._window) // (len(self.held) or 1))

    def hold(self, share: UserWindow, now_us: int) -> None:
        """Record that the window is full and has requests waiting."""
        self.held[share] = None
        if now_us - self._held_at_us >= PAUSE_US:
            self._begin()
        self._held_at_us = now_us

    def _begin(self) -> None:
        """Start a new measurement."""
        self._began_us, self._began_worked_us = self._now_us(), self._worked_us()
        self._answered, self._check_at = 0, CHECK_EVERY

    def answered(self, count: int) -> None:
        """Count responses to any user, and resize the window once their cost can be measured."""
        self._answered += count
        if self._answered < self._check_at:
            return
        worked_us = self._worked_us() - self._began_worked_us
        if worked_us < SAMPLE_US:  # responses come in bursts, after their work
            self._check_at = self._answered + CHECK_EVERY
            return
        took_us = max(worked_us, self._now_us() - self._began_us)
        # The more time the loop spends waiting, the less the requests in flight delay others.
        wanted = WORK_US * self._answered / worked_us * min(took_us / worked_us, IDLE_MAX)
        if took_us > QUIET * worked_us:  # mostly background work, not requests
            wanted = max(wanted, FIRST)
        self._window = (self._window + wanted) / 2
        self._begin()
        self.held = {share: None for share in self.held if share.waits}


class UserWindow:
    """One user's requests in flight. `limit` is the user's fixed maximum."""

    __slots__ = ("__weakref__", "_shares", "_waiting", "in_flight", "limit", "user")

    def __init__(self, shares: FairShares, user: str) -> None:
        self._shares = shares
        self.user = user
        self._waiting: dict[Waiter, None] = {}
        self.limit = UNBOUNDED
        self.in_flight = 0

    def room(self, waiter: Waiter, now_us: int, request: Request | Rejected) -> int:
        """How many more requests may start, counting this one. If none, the waiter is notified later.
        Otherwise the caller must start one or call `pass_on`."""
        shares = self._shares
        if shares.last != self.user and type(request) not in NO_WORK:
            shares.record_user_change(self.user, now_us)
        room = self.limit - self.in_flight
        if now_us < shares.compete_until_us:
            room = min(shares.most - self.in_flight, room)
        if room <= 0:
            self._waiting[waiter] = None
            if self.in_flight < self.limit:
                shares.hold(self, now_us)
        elif self._waiting:
            self.forget(waiter)
        return room

    def ended(self, count: int) -> None:
        """Release `count` slots. A negative count takes slots again."""
        self.in_flight -= count
        if count > 0:
            if self._shares.compete_until_us:
                self._shares.answered(count)
            if self._waiting:
                self.pass_on()

    def pass_on(self) -> None:
        """Wake as many waiters as there are free slots."""
        shares = self._shares
        room = (min(shares.most, self.limit) if shares.compete() else self.limit) - self.in_flight
        for waiter in tuple(islice(self._waiting, max(0, room))):
            self.forget(waiter)
            waiter.go_on()

    def forget(self, waiter: Waiter) -> None:
        """Remove a waiter."""
        self._waiting.pop(waiter, None)

    @property
    def waits(self) -> bool:
        """Whether requests are waiting for this window."""
        return bool(self._waiting)
