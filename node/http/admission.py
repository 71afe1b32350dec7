"""Admits HTTP requests to the service: checks grants and per-user limits, and queues for a slot.

`node.native` does the same for the native API, where requests wait in their connections. Here each request
waits in its own task.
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
from allsource.node.admission.redaction import Reply, redacting
from allsource.node.admission.users import User
from allsource.storage.model.errors import AllsourceError, Overloaded


class Admission:
    """The users' queues and accounts on this node. `now_us` is a monotonic clock. `refused` is called for
    each rejected request."""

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
    """An admitted request: its remaining time, its reply callback and its user."""

    timeout_ms: int
    reply: Reply
    user: str = ""


class UserAdmission:
    """Admits the requests of one user. Without an `admission`, no request waits."""

    def __init__(self, user: User, admission: Admission | None) -> None:
        self._user = user
        self._name = "" if user.has_key else user.name
        self._admission = admission
        self._queue = None if admission is None else admission.queue_of(self._name)

    def allows(self, request: Request) -> bool:
        """Whether the user may make this request."""
        return refusal(self._user, request) is None

    def check(self, request: Request) -> None:
        """Raise `AccessDenied` unless the user may make this request."""
        if (refused := refusal(self._user, request)) is not None:
            if self._admission is not None:
                self._admission.refused(refused)
            raise refused

    async def enter(self, request: Request, timeout_ms: int, reply: Reply) -> Entry:
        """Wait for an in-flight slot, which is released when the returned `reply` is called.

        Raises `AccessDenied`, or `Overloaded` if the user is over a limit or no slot is free in time.
        """
        self.check(request)
        reply = redacting(self._user, request, reply)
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

    def release_slots(self, more: int) -> None:
        """Release the slots of `more` requests that start a long poll; a negative number takes slots
        back."""
        if self._queue is not None:
            self._queue.share.ended(more)

    def _admitted(self, request: Request, reply: Reply, accounts: Accounts, queue: _Queue) -> Reply:
        """Like `Accounts.admit`, but releases the request's slot on rejection."""
        try:
            return accounts.admit(self._user.name, request, reply)
        except Overloaded:
            queue.share.ended(1)
            raise


class _Queue:
    """One user's HTTP requests that wait for a slot, first come first served (`fair_share.Waiter`).

    A freed slot is handed directly to the first waiter, so a newer request cannot take it.
    """

    def __init__(self, share: UserWindow, now_us: Callable[[], int]) -> None:
        self.share = share
        self._now_us = now_us
        self._turns: deque[tuple[Request, asyncio.Future[None]]] = deque()

    async def turn(self, request: Request, timeout_ms: int) -> int:
        """Wait for a slot, and return the request's remaining time in milliseconds."""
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
            if not turn.cancelled():  # it was given a slot at the same moment
                self.share.ended(1)
            if isinstance(error, TimeoutError):
                raise Overloaded(
                    "the request timed out while waiting for an in-flight slot; nothing was done, retry "
                    "later"
                ) from None
            raise
        return max(1, timeout_ms - (self._now_us() - begun_us) // 1000)

    def go_on(self) -> None:
        """Start as many waiting requests as there are free slots."""
        while self._turns:
            request, turn = self._turns[0]
            if not turn.done():  # else it has timed out or was cancelled
                if self.share.room(self, self._now_us(), request) <= 0:
                    return
                self.share.in_flight += 1
                turn.set_result(None)
            self._turns.popleft()
        self.share.forget(self)
