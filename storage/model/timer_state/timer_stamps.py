"""Orders two changes of a timer by the events that caused them, even if a redelivery batches those
differently (rule 124).

For example, a change for event 5 `follows` one for the batch 1-4, and `precedes` one for the batch 6-9.
Its order against the batch 3-7 is unknown. It `overlaps` both 3-7 and 6-9, because event 5 had been
delivered by then.

A *call* is one invocation of a group's handler, with one event or a batch. An event's *point* is its
timestamp, partition and position, as sortable bytes.

Within a partition, events are delivered in the order of their points. An ordered group merges partitions,
and may merge them differently the second time if clocks differ. So its stamps also have its position in
every partition. An event counts as already delivered only if both its position and its point say so; the
position alone is not enough, because a restore reuses positions.
"""

from collections.abc import Iterator
from functools import lru_cache
from hashlib import blake2b
from itertools import compress
from operator import le, lt
from typing import NamedTuple

from allsource.storage.model.packing import pack
from allsource.storage.model.timers import KEY_BYTES, Cause


class Stamp(NamedTuple):
    """When a change was made: in which call, and after the delivery of which events."""

    call: bytes = b""
    """A digest of the call's events."""
    step: int = 0
    """Orders the changes within the call."""
    first: bytes = b""
    """The point of the call's oldest event."""
    last: bytes = b""
    """The point of its newest event."""
    newest: bytes = b""
    """The highest point of this call and of earlier ones."""
    before: tuple[int, ...] = ()
    """For an ordered group with batches, its position in each partition before the call. Otherwise
    empty."""
    after: tuple[int, ...] = ()
    """The same after the call."""
    is_in_order: bool = True
    """Whether all earlier events were handled before the call."""
    is_parked: bool = False
    """Whether the call replays a parked event."""

    @property
    def is_batch(self) -> bool:
        return self.first != self.last

    def follows(self, other: Stamp) -> bool:
        """Whether the handler makes this change after the other one, however the batches are cut."""
        return self.step > other.step if self.call == other.call else not self.overlaps(other)

    def precedes(self, other: Stamp) -> bool:
        """Whether the handler makes this change before the other one, however the batches are cut. Also
        true for the same change."""
        if self.call == other.call:
            return self.step <= other.step
        # Only the stamps of an ordered group with batches have positions.
        if self.after and other.before:
            return self.last <= other.newest and self._ends_within(other.before)
        return self.last < other.first

    def is_covered_by(self, other: Stamp) -> bool:
        """Like `is_within`, but false for a later step of the same call."""
        return not self.follows(other) and self.is_within(other)

    def is_within(self, other: Stamp) -> bool:
        """Whether all events of this call had been delivered at the other change."""
        return self.last <= other.newest and self._ends_within(other.after)

    def overlaps(self, other: Stamp) -> bool:
        """Whether any event of this call had been delivered at the other change."""
        if self.first > other.newest:
            return False
        # Without positions, the points decide. With them, this call must also begin before the other one
        # ends, in a partition where this call has events.
        return not (self.after and other.after) or any(
            self._in_own_partitions(map(lt, self.before, other.after, strict=False))
        )

    def may_hold(self, other: Stamp) -> bool:
        """Whether `other` is a different call that may share an event with this one."""
        return other.call != self.call and self.first <= other.last and other.overlaps(self)

    def ends_with(self, other: Stamp) -> bool:
        """Whether the same events had been delivered at both changes."""
        return (self.newest, self.after) == (other.newest, other.after)

    def _ends_within(self, positions: tuple[int, ...]) -> bool:
        """Whether no event of the call lies after these positions. True if there are none to compare."""
        return all(self._in_own_partitions(map(le, self.after, positions, strict=False)))

    def _in_own_partitions(self, by_partition: Iterator[bool]) -> Iterator[bool]:
        """The values for the partitions in which the call has events."""
        return compress(by_partition, map(lt, self.before, self.after, strict=False))

    def replacing(self, old: Stamp) -> Stamp:
        """The stamp to store when this change replaces `old` as the last one.

        In an ordered group's redelivery, the partitions without events in this call may lag behind the
        first delivery. Their positions are raised to those that `old` shows to precede this change.
        """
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
        # A partition with events in this call (`low < high`) keeps its positions. In the others, both rise
        # to the known position.
        pairs = [(low, high) if low < high else (max(high, at),) * 2 for low, high, at in spans]
        before, after = zip(*pairs, strict=True)
        return stamp._replace(before=before, after=after)

    def including(self, old: Stamp) -> Stamp:
        """This stamp, extended to the events that the old one covers."""
        if self.first > old.newest:
            return self._replace(before=())
        after = tuple(map(max, self.after, old.after, strict=False))
        return self._replace(newest=max(self.newest, old.newest), before=(), after=after)


NEVER = Stamp()
"""The stamp of a change that was never made. Every real change follows it."""


@lru_cache(maxsize=1)  # an append can have a thousand streams
def stamp_of(cause: Cause) -> Stamp:
    """The stamp of a change that a handler asks for."""
    first, last, before, after = cause.first, cause.last, cause.before, cause.after
    positions = enumerate(zip(before, after, strict=False))
    spans = [(partition, (low, high)) for partition, (low, high) in positions if low < high]
    call = blake2b(pack((first, last, spans)), digest_size=KEY_BYTES).digest()
    return Stamp(call, cause.step, first, last, last, before, after, cause.is_in_order, cause.is_parked)
