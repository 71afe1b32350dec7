"""The reads that wait for news at a node: how many there may be, and who gives way when there are too many.

A read that waits takes none of its user's places, and may do so for minutes. So one user could fill the
room of all others. When there is no more, whoever has taken most of it gives way.
"""

from __future__ import annotations

from allsource.node.requests.context import RequestContext


class WaiterLimit:
    """See the module's page. `count_max` reads may wait, and their requests have `bytes_max` bytes."""

    def __init__(self, count_max: int, bytes_max: int) -> None:
        self.count = 0
        self.size = 0
        self._count_max = count_max
        self._bytes_max = bytes_max
        self._of_user: dict[str, dict[RequestContext, None]] = {}
        self._size_of_user: dict[str, int] = {}

    def gives_way(self, context: RequestContext) -> RequestContext | None:
        """Which read has to go before this one can be added; None if there is room. It may be this one."""
        if self.count < self._count_max and self.size + context.size <= self._bytes_max:
            return None
        largest = max(self._of_user, key=self._share_of, default=context.user)
        if self._share_of(largest) <= self._share_of(context.user, 1, context.size):
            return context
        return next(iter(self._of_user[largest]))

    def _share_of(self, user: str, more: int = 0, more_bytes: int = 0) -> float:
        """Of the room of which the user takes most, with so many reads more."""
        count = len(self._of_user.get(user, ())) + more
        size = self._size_of_user.get(user, 0) + more_bytes
        return max(count / self._count_max, size / self._bytes_max)

    def add(self, context: RequestContext) -> None:
        """It waits."""
        self._of_user.setdefault(context.user, {})[context] = None
        self._size_of_user[context.user] = self._size_of_user.get(context.user, 0) + context.size
        self.count += 1
        self.size += context.size

    def remove(self, context: RequestContext) -> bool:
        """It waits no longer; False if it did not."""
        user = context.user
        if context not in self._of_user.get(user, ()):
            return False
        del self._of_user[user][context]
        self._size_of_user[user] -= context.size
        self.count -= 1
        self.size -= context.size
        if not self._of_user[user]:
            del self._of_user[user], self._size_of_user[user]
        return True
