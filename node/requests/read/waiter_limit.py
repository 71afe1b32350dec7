"""The reads that wait for news at a node: how many there may be, and who gives way when there are too many.

A read that waits takes none of its user's places, and may do so for minutes. So one user could fill the
room of all others. When there is no more, whoever has taken most of it gives way.
"""

from __future__ import annotations

from allsource.node.requests.context import Ticket


class Crowd:
    """See the module's page. `count_max` reads may wait, and their requests have `bytes_max` bytes."""

    def __init__(self, count_max: int, bytes_max: int) -> None:
        self.count = 0
        self.size = 0
        self._count_max = count_max
        self._bytes_max = bytes_max
        self._of_user: dict[str, dict[Ticket, None]] = {}
        self._size_of_user: dict[str, int] = {}

    def gives_way(self, ticket: Ticket) -> Ticket | None:
        """Which read has to go before this one can be added; None if there is room. It may be this one."""
        if self.count < self._count_max and self.size + ticket.size <= self._bytes_max:
            return None
        largest = max(self._of_user, key=self._share_of, default=ticket.user)
        if self._share_of(largest) <= self._share_of(ticket.user, 1, ticket.size):
            return ticket
        return next(iter(self._of_user[largest]))

    def _share_of(self, user: str, more: int = 0, more_bytes: int = 0) -> float:
        """Of the room of which the user takes most, with so many reads more."""
        count = len(self._of_user.get(user, ())) + more
        size = self._size_of_user.get(user, 0) + more_bytes
        return max(count / self._count_max, size / self._bytes_max)

    def add(self, ticket: Ticket) -> None:
        """It waits."""
        self._of_user.setdefault(ticket.user, {})[ticket] = None
        self._size_of_user[ticket.user] = self._size_of_user.get(ticket.user, 0) + ticket.size
        self.count += 1
        self.size += ticket.size

    def remove(self, ticket: Ticket) -> bool:
        """It waits no longer; False if it did not."""
        user = ticket.user
        if ticket not in self._of_user.get(user, ()):
            return False
        del self._of_user[user][ticket]
        self._size_of_user[user] -= ticket.size
        self.count -= 1
        self.size -= ticket.size
        if not self._of_user[user]:
            del self._of_user[user], self._size_of_user[user]
        return True
