"""Accounts for the bytes that a node buffers for slow callers.

Unread responses and incomplete frames wait in memory. Each connection has a limit, but a thousand
connections at their limits would be too much, so the total is limited too. Above `bytes_max`, the
connections with the largest buffers are closed, one by one. Well-behaved callers buffer little, and only
briefly.

The HTTP port has an account of its own. It asks for `room` before it buffers, and rejects what does not
fit, so it reports only each `change` of the total.

A stored event can be larger than the whole limit, and must stay readable. Each account therefore admits one
such response at a time beyond its limit: `exempt` on the native port, and `charge_for` on the HTTP port.
"""

from typing import Protocol


class MemoryUser(Protocol):
    """A connection with buffered bytes."""

    def held_bytes(self) -> int:
        """The exact number of bytes buffered now."""
        ...

    def drop_as_worst(self, total: int) -> None:
        """Close immediately: this connection has the largest part of the `total` buffered bytes."""
        ...


class MemoryAccount:
    """The buffered bytes of all connections. A recorded size may include bytes that have since been sent,
    so all sizes are recounted before a connection is closed."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.total = 0
        self.is_under_pressure = False
        """Whether over half the limit is used. A connection that already has buffered bytes should then get
        no more."""
        self._of: dict[MemoryUser, int] = {}
        self._exempt: MemoryUser | None = None
        self._exempt_bytes = 0

    def exempt(self, holder: MemoryUser, size: int) -> bool:
        """Do not count the connection's response of this size until `end_exemption`, if it is over half the
        limit and no other one is exempt. Returns whether it is."""
        if size <= self.bytes_max // 2 or self._exempt is not None:
            return False
        self._exempt, self._exempt_bytes = holder, size
        return True

    def end_exemption(self, holder: MemoryUser) -> None:
        """The connection has sent its large response."""
        if holder is self._exempt:
            self._exempt, self._exempt_bytes = None, 0

    def charge_for(self, size: int) -> int:
        """What a page of this size counts as. The most is over half the limit, so that only one such page
        fits. It fits beside all prefetched events, which may wait for this very response, and leaves a
        sixteenth of the limit for requests, including its own."""
        return min(size, self.bytes_max - self.charge_for_prefetched(self.bytes_max) - self.bytes_max // 16)

    def charge_for_prefetched(self, size: int) -> int:
        """What the events that all hosted members have prefetched count as, if they have this size."""
        return min(size, self.bytes_max * 3 // 8)

    def note(self, holder: MemoryUser, size: int) -> None:
        """Record the connection's current buffer size."""
        of = self._of
        self.change(size - of.get(holder, 0))
        if size:
            of[holder] = size
        else:
            of.pop(holder, None)
        if self.total > self.bytes_max + self._exempt_bytes:
            self._reduce_usage()

    def forget(self, holder: MemoryUser) -> None:
        """The connection has ended."""
        self.end_exemption(holder)
        self.change(-self._of.pop(holder, 0))

    def holders(self) -> tuple[MemoryUser, ...]:
        """The connections with buffered bytes."""
        return tuple(self._of)

    def recount(self) -> None:
        """Ask every connection for its current size."""
        self._of = {holder: size for holder in self._of if (size := holder.held_bytes())}
        self.change(sum(self._of.values()) - self.total)

    def room(self) -> int:
        """How many more bytes may be buffered."""
        return max(0, self.bytes_max - self.total)

    def change(self, by: int) -> None:
        """Adjust the total."""
        self.total += by
        self.is_under_pressure = self.total > self.bytes_max // 2

    def _counted(self, holder: MemoryUser) -> int:
        return self._of[holder] - (self._exempt_bytes if holder is self._exempt else 0)

    def _reduce_usage(self) -> None:
        self.recount()
        while self.total > self.bytes_max + self._exempt_bytes:
            worst = max(self._of, key=self._counted)
            total = self.total
            self.forget(worst)
            worst.drop_as_worst(total)
