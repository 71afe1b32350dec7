"""The order of two changes of a timer by one handler, when its events can be delivered in other batches.

A consumer of one partition gets its events in the order of their points. An ordered group does not: if the
nodes' clocks differ, timestamps step back, and a second delivery merges the partitions differently. So the
stamp of its batch also has the group's position in every partition. An event was delivered before a change
only if its position and its point both say so. The point is needed because a restore reuses positions.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from hashlib import blake2b
from itertools import compress
from operator import le, lt
from typing import NamedTuple

from allsource.storage.model.packing import pack
from allsource.storage.model.timers import KEY_BYTES, Cause


class Stamp(NamedTuple):
    """A `Cause`, and what its consumer is known to have got by then."""

    call: bytes = b""
    """A digest of the call's events."""
    step: int = 0
    first: bytes = b""
    last: bytes = b""
    newest: bytes = b""
    """The highest point of this call and of earlier ones."""
    before: tuple[int, ...] = ()
    after: tuple[int, ...] = ()
    is_in_order: bool = True
    is_parked: bool = False

    @property
    def is_batch(self) -> bool:
        return self.first != self.last

    def follows(self, other: Stamp) -> bool:
        """Whether the handler makes this change after the other one, however the batches are cut."""
        return self.step > other.step if self.call == other.call else not self.overlaps(other)

    def precedes(self, other: Stamp) -> bool:
        """Whether the handler makes this change before the other one, however the batches are cut."""
        if self.call == other.call:
            return self.step <= other.step
        if self.after and other.before:
            return self.last <= other.newest and self._ends_within(other.before)
        return self.last < other.first

    def is_covered_by(self, other: Stamp) -> bool:
        """Whether the change may precede the other one, and has no event that is new to that."""
        return not self.follows(other) and self.is_within(other)

    def is_within(self, other: Stamp) -> bool:
        """Whether the consumer had got all of these events when it made the other change."""
        return self.last <= other.newest and self._ends_within(other.after)

    def overlaps(self, other: Stamp) -> bool:
        """Whether the consumer had got one of these events when it made the other change."""
        if self.first > other.newest:
            return False
        return not (self.after and other.after) or any(self._own(map(lt, self.before, other.after)))

    def may_hold(self, other: Stamp) -> bool:
        """Whether the other stamp is of another call, which may have an event of this one."""
        return other.call != self.call and self.first <= other.last and other.overlaps(self)

    def ends_with(self, other: Stamp) -> bool:
        """Whether the consumer had got the same events at both changes."""
        return (self.newest, self.after) == (other.newest, other.after)

    def _ends_within(self, positions: tuple[int, ...]) -> bool:
        return all(self._own(map(le, self.after, positions)))

    def _own(self, by_partition: Iterator[bool]) -> Iterator[bool]:
        """The values for the partitions in which the call has events."""
        return compress(by_partition, map(lt, self.before, self.after))

    def replacing(self, old: Stamp) -> Stamp:
        """The stamp to store in place of that of the last change. It keeps the events that preceded this
        change in the first delivery, even if the second has not reached them."""
        if not (self.after and old.after) or self.first > old.newest:
            return self
        stamp = self._replace(newest=max(self.newest, old.newest))
        if self.call == old.call or self.follows(old):
            known = old.after
        elif self.precedes(old):
            return stamp
        else:
            known = old.before
        spans = zip(self.before, self.after, known, strict=False)
        pairs = [(low, high) if low < high else (max(high, at),) * 2 for low, high, at in spans]
        before, after = zip(*pairs, strict=True)
        return stamp._replace(before=before, after=after)

    def including(self, old: Stamp) -> Stamp:
        """This stamp, extended to the events that the old one covers."""
        if self.first > old.newest:
            return self._replace(before=())
        after = tuple(map(max, self.after, old.after))
        return self._replace(newest=max(self.newest, old.newest), before=(), after=after)


NEVER = Stamp()


@lru_cache(maxsize=1)  # an append can have a thousand streams
def stamp_of(cause: Cause) -> Stamp:
    """The stamp of a change that a handler asks for."""
    _, first, last, step, is_in_order, _, _, before, after, is_parked = cause
    spans = [each for each in enumerate(zip(before, after, strict=False)) if lt(*each[1])]
    call = blake2b(pack((first, last, spans)), digest_size=KEY_BYTES).digest()
    return Stamp(call, step, first, last, last, before, after, is_in_order, is_parked)
