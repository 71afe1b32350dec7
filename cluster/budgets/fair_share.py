"""A fair order between users: who asks for more than the node can do at once waits, and nobody else.

Whatever a node has begun is served in the order of its arrival: one log, one disk, one loop. So the
latency of everybody is the length of what is under way, and whoever puts thousands of requests there takes
the latency of those who ask for one. A user's requests wait in front of that instead, in its connections
(`intake`), as soon as anybody else asks too. No more are under way than the loop can do in `WORK_US`:
many tiny appends, or few large pages, by what was measured last. Where the loop waits for the disk
meanwhile, more are let in, for they share its syncs.

A user alone is never held up. A `UserWindow` is one user's, over all connections. All who have no name are one
together: in a cluster that knows no users nobody waits here.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Protocol
from weakref import WeakValueDictionary

from allsource.cluster.protocol.requests import DescribeCluster, Ping, Request
from allsource.storage.model.errors import InvalidRequest

WORK_US = 500
"""How much work for the loop one user may put in front of others."""
LEAST = 1
"""Requests that one user may have under way in any case."""
FIRST = 64
"""What is tried first."""
IDLE_MAX = 2
"""How many times more may be under way where the loop mostly waits for the disk."""
QUIET = 10
"""A loop that works for less than one part in so many holds nobody up."""
SAMPLE_US = 10_000
"""What requests cost is worked out for so much work at a time."""
LOOK_EVERY = 16
"""Answers between two looks at the clock."""
PAUSE_US = 100_000
"""What was done before such a pause says nothing of what is asked for now."""
MEMORY_US = 3_000_000
"""Users compete for so long after two of them have asked in turn, so that who asks seldom finds no crowd
either."""
UNBOUNDED = 1 << 30
_NO_WORK = (DescribeCluster, Ping)


class Waiter(Protocol):
    """Somebody who has requests of a share."""

    def go_on(self) -> None:
        """There may be room: look again, and wait again if there is none."""
        ...


class FairShares:
    """See the module's page. `worked_us` says for how long the loop's thread has computed, so that other
    processes of the machine do not count. `limit_of`: how many requests a user may have under way in any
    case."""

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
        """Who asked last. Who only asks who is there competes with nobody."""
        self.compete_until_us = 0
        self.held: dict[UserWindow, None] = {}
        """Those who had more to ask than they might."""
        self._held_at_us = -PAUSE_US
        self._begin()
        self._limit_of = limit_of
        self._by_user: WeakValueDictionary[str, UserWindow] = WeakValueDictionary()
        self._forwarded: WeakValueDictionary[str, UserWindow] = WeakValueDictionary()

    def of(self, user: str) -> UserWindow:
        """The user's share; with an empty name, that of all who have none."""
        share = self._by_user.get(user)
        if share is None:
            share = self._by_user[user] = UserWindow(self, user)
            share.limit = self._limit_within(user)
        return share

    def of_forwarded(self, user: str) -> UserWindow:
        """The user's share in what other nodes forward here. It is apart from the other one, because they
        keep a place there meanwhile: two nodes could wait for each other's places for ever."""
        share = self._forwarded.get(user)
        if share is None:
            share = self._forwarded[user] = UserWindow(self, user)
        return share

    def look_again(self) -> None:
        """Users may have other limits by now."""
        for user, share in list(self._by_user.items()):
            share.limit = self._limit_within(user)
            share.pass_on()

    def _limit_within(self, user: str) -> int:
        limit = self._limit_of(user)
        return UNBOUNDED if limit is None else limit

    def compete(self) -> bool:
        """Whether several users ask in these seconds."""
        return self._now_us() < self.compete_until_us

    def met(self, user: str, now_us: int) -> None:
        """Another user than the last one asks."""
        if self.last is not None:
            if now_us >= self.compete_until_us:
                self._begin()
            self.compete_until_us = now_us + MEMORY_US
        self.last = user

    @property
    def most(self) -> int:
        """How many requests each user may have under way while they compete."""
        return max(LEAST, int(self._window) // (len(self.held) or 1))

    def hold(self, share: UserWindow, now_us: int) -> None:
        """The share has more to ask than it may."""
        self.held[share] = None
        if now_us - self._held_at_us >= PAUSE_US:
            self._begin()
        self._held_at_us = now_us

    def _begin(self) -> None:
        """Begin to measure."""
        self._began_us, self._began_worked_us = self._now_us(), self._worked_us()
        self._answered, self._look_at = 0, LOOK_EVERY

    def answered(self, count: int) -> None:
        """So many requests were answered, of whichever share, since users began to compete: what did they
        cost?"""
        self._answered += count
        if self._answered < self._look_at:
            return
        worked_us = self._worked_us() - self._began_worked_us
        if worked_us < SAMPLE_US:  # answers come in crowds, and the work was before them
            self._look_at = self._answered + LOOK_EVERY
            return
        took_us = max(worked_us, self._now_us() - self._began_us)
        # The more of the time was no work, but waiting, the less does what is under way hold up others.
        wanted = WORK_US * self._answered / worked_us * min(took_us / worked_us, IDLE_MAX)
        if took_us > QUIET * worked_us:  # much of that little was no work for any request
            wanted = max(wanted, FIRST)
        self._window = (self._window + wanted) / 2
        self._begin()
        self.held = {share: None for share in self.held if share.waits}


class UserWindow:
    """What one user has under way. `limit`: the most it ever may."""

    __slots__ = ("__weakref__", "_shares", "_waiting", "limit", "under_way", "user")

    def __init__(self, shares: FairShares, user: str) -> None:
        self._shares = shares
        self.user = user
        self._waiting: dict[Waiter, None] = {}
        self.limit = UNBOUNDED
        self.under_way = 0

    def room(self, waiter: Waiter, now_us: int, request: Request | InvalidRequest) -> int:
        """How many more requests may begin, of which this is the first. If none, the waiter is told when to
        look again; else it begins one, or calls `pass_on`."""
        shares = self._shares
        if shares.last != self.user and type(request) not in _NO_WORK:
            shares.met(self.user, now_us)
        room = self.limit - self.under_way
        if now_us < shares.compete_until_us:
            room = min(shares.most - self.under_way, room)
        if room <= 0:
            self._waiting[waiter] = None
            if self.under_way < self.limit:
                shares.hold(self, now_us)
        elif self._waiting:
            self.forget(waiter)
        return room

    def ended(self, count: int) -> None:
        """So many requests are under way no longer; less than none: so many more are."""
        self.under_way -= count
        if count > 0:
            if self._shares.compete_until_us:
                self._shares.answered(count)
            if self._waiting:
                self.pass_on()

    def pass_on(self) -> None:
        """There is room: let those look again who wait for it."""
        shares = self._shares
        room = (min(shares.most, self.limit) if shares.compete() else self.limit) - self.under_way
        for waiter in tuple(islice(self._waiting, max(0, room))):
            self.forget(waiter)
            waiter.go_on()

    def forget(self, waiter: Waiter) -> None:
        """It waits no longer."""
        self._waiting.pop(waiter, None)

    @property
    def waits(self) -> bool:
        """Whether it has more to ask than it may."""
        return bool(self._waiting)
