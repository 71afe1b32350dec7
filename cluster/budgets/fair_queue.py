"""A fair queue of workers: users are served round-robin, and a user who was idle goes first.

This is the flow scheduling of FQ-CoDel (RFC 8290, section 4.2), with a step of work in place of a packet. A
user with occasional small requests waits for at most one step of each other user, whatever their backlog. A
user who always has work still makes progress, because no user goes first twice while others wait.
"""

from __future__ import annotations

from collections import deque
from typing import Generic, TypeVar

_Worker = TypeVar("_Worker")


class FairQueue(Generic[_Worker]):
    """The workers that wait to run, grouped by user. Each is queued at most once, for one user."""

    def __init__(self) -> None:
        self._workers: dict[str, dict[_Worker, None]] = {}
        """By user, in arrival order. Empty for a user who had work a moment ago."""
        self._new: deque[str] = deque()
        self._old: deque[str] = deque()
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __contains__(self, user: str) -> bool:
        """Whether the user has work queued, or had some a moment ago. Any other user goes first."""
        return user in self._workers

    def add(self, worker: _Worker, user: str) -> None:
        """Queue a worker for this user, unless it is already queued."""
        workers = self._workers.get(user)
        if workers is None:
            workers = self._workers[user] = {}
            self._new.append(user)
        if worker not in workers:
            workers[worker] = None
            self._count += 1

    def take(self) -> tuple[_Worker, str]:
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
