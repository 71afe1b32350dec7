"""The limit on a node's long polls, and the choice of which one to evict.

A long poll can wait for minutes, and does not count against its user's concurrency limit, so one user could
use up the whole capacity. When the limit is reached, the user with the largest share loses a poll.
"""

from __future__ import annotations

from allsource.node.requests.context import RequestContext


class WaiterLimit:
    """Accounts for long polls by user. At most `count_max` may wait, with `bytes_max` bytes of requests."""

    def __init__(self, count_max: int, bytes_max: int) -> None:
        self.count = 0
        self.size = 0
        self._count_max = count_max
        self._bytes_max = bytes_max
        self._of_user: dict[str, dict[RequestContext, None]] = {}
        self._size_of_user: dict[str, int] = {}

    def eviction_candidate(self, context: RequestContext) -> RequestContext | None:
        """The read to evict before this one can be added, which may be this one. None if it fits."""
        if self.count < self._count_max and self.size + context.size <= self._bytes_max:
            return None
        largest = max(self._of_user, key=self._share_of, default=context.user)
        if self._share_of(largest) <= self._share_of(context.user, 1, context.size):
            return context
        return next(iter(self._of_user[largest]))

    def _share_of(self, user: str, more: int = 0, more_bytes: int = 0) -> float:
        """The user's fraction of the count limit or the byte limit, whichever is larger, with `more` reads
        of `more_bytes` added."""
        count = len(self._of_user.get(user, ())) + more
        size = self._size_of_user.get(user, 0) + more_bytes
        return max(count / self._count_max, size / self._bytes_max)

    def add(self, context: RequestContext) -> None:
        """Count a waiting read."""
        self._of_user.setdefault(context.user, {})[context] = None
        self._size_of_user[context.user] = self._size_of_user.get(context.user, 0) + context.size
        self.count += 1
        self.size += context.size

    def remove(self, context: RequestContext) -> bool:
        """Stop counting a read. Returns False if it was not counted."""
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
