"""What every request passes between the HTTP door and the service: is it granted, is it within its user's
limits, and whose turn is it?

The native door does the same in `node.native`, and requests wait in its connections. Here each has a task
that waits.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import NamedTuple
from weakref import WeakValueDictionary

from allsource.cluster.budgets.fair_share import FairShares, UserWindow
from allsource.cluster.protocol.requests import Request, Result
from allsource.node.admission.accounts import Accounts
from allsource.node.admission.authorization import refusal
from allsource.node.admission.redaction import Reply, veiled
from allsource.node.admission.users import User
from allsource.storage.model.errors import AllsourceError, Overloaded


class Admission:
    """What users have under way at this node, and used of it. `now_us`: a monotonic clock. `refused` hears
    of each request that does not get through."""

    def __init__(
        self,
        shares: FairShares,
        accounts: Accounts,
        now_us: Callable[[], int],
        refused: Callable[[AllsourceError], None] = lambda error: None,
    ) -> None:
        self.accounts = accounts
        self.refused = refused
        self._shares = shares
        self._now_us = now_us
        self._queues: WeakValueDictionary[str, _Queue] = WeakValueDictionary()

    def queue_of(self, user: str) -> _Queue:
        """Where the user's requests wait."""
        queue = self._queues.get(user)
        if queue is None:
            queue = self._queues[user] = _Queue(self._shares.of(user), self._now_us)
        return queue


class Entry(NamedTuple):
    """A request whose turn it is: what is left of its time, how to answer it, and who asks."""

    timeout_ms: int
    reply: Reply
    user: str = ""


class UserAdmission:
    """The way of one user's requests to the service. Without a `admission` nobody waits."""

    def __init__(self, user: User, admission: Admission | None) -> None:
        self._user = user
        self._name = "" if user.has_key else user.name
        self._admission = admission
        self._queue = None if admission is None else admission.queue_of(self._name)

    def allows(self, request: Request) -> bool:
        """Whether the user may ask this."""
        return refusal(self._user, request) is None

    def check(self, request: Request) -> None:
        """Raise `AccessDenied` unless the user may ask this."""
        if (refused := refusal(self._user, request)) is not None:
            if self._admission is not None:
                self._admission.refused(refused)
            raise refused

    async def enter(self, request: Request, timeout_ms: int, reply: Reply) -> Entry:
        """Wait until it is the request's turn; the service has to answer it then. Raises as `check`, or
        `Overloaded` if the user has used too much, or its turn does not come in time."""
        self.check(request)
        reply = veiled(self._user, request, reply)
        admission, queue = self._admission, self._queue
        if admission is None or queue is None:
            return Entry(timeout_ms, reply, self._name)
        try:
            left_ms = await queue.turn(request, timeout_ms)
            if not self._user.has_key:
                reply = self._admitted(request, reply, admission.accounts, queue)
        except Overloaded as error:
            admission.refused(error)
            raise

        def answered(outcome: Result | AllsourceError) -> None:
            queue.share.ended(1)
            reply(outcome)

        return Entry(left_ms, answered, self._name)

    def rests(self, more: int) -> None:
        """So many more of its requests (or fewer) wait for news: they take no place."""
        if self._queue is not None:
            self._queue.share.ended(more)

    def _admitted(self, request: Request, reply: Reply, accounts: Accounts, queue: _Queue) -> Reply:
        """As `Accounts.admit`; who is refused gives back the place that it was given."""
        try:
            return accounts.admit(self._user.name, request, reply)
        except Overloaded:
            queue.share.ended(1)
            raise


class _Queue:
    """One user's requests over HTTP that wait for their turn (`shares.Waiter`). Who came first goes first,
    and is given the place itself: one that was only promised would go to whoever asks just then."""

    def __init__(self, share: UserWindow, now_us: Callable[[], int]) -> None:
        self.share = share
        self._now_us = now_us
        self._turns: deque[tuple[Request, asyncio.Future[None]]] = deque()

    async def turn(self, request: Request, timeout_ms: int) -> int:
        """Return when the request counts as under way, with what is left of its time in milliseconds."""
        begun_us = self._now_us()
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._turns.append((request, turn))
        self.go_on()
        if turn.done():
            return timeout_ms
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                await turn
        except BaseException as error:
            if not turn.cancelled():  # its turn came in the same moment
                self.share.ended(1)
            if isinstance(error, TimeoutError):
                raise Overloaded("its time was over before its turn; nothing was done") from None
            raise
        return max(1, timeout_ms - (self._now_us() - begun_us) // 1000)

    def go_on(self) -> None:
        """Let those begin for whom there is room."""
        while self._turns:
            request, turn = self._turns[0]
            if not turn.done():  # else nobody waits for it any more
                if self.share.room(self, self._now_us(), request) <= 0:
                    return
                self.share.under_way += 1
                turn.set_result(None)
            self._turns.popleft()
        self.share.forget(self)
