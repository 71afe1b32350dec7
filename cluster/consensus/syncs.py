"""Tracks unsynced writes, and holds back the messages that depend on them.

All groups that changed in a loop iteration share one write number. A message that depends on a write is
held until a sync that began after the write has returned (rules 1 and 2). The same numbers measure the
recent sync latency, which election timeouts must allow for (rule 13).
"""

from collections import deque

from allsource.cluster.consensus.messages import Message, is_of
from allsource.storage.model.log import PartitionWrite
from allsource.storage.model.structs import NativeStruct

MEMORY_SHIFT = 3
"""The measured latency decays by an eighth after each sync."""


class StoredEnd(NativeStruct, frozen=True, gc=False):
    """The last entry of a partition's log that is known to be stored on some node."""

    partition: int
    term: int
    last_index: int


class Held(NativeStruct):
    """The messages and log ends that have waited since `written_us` for the sync of write `number`."""

    number: int
    written_us: int
    messages: list[tuple[str, Message]]
    """`(peer, message)`: plain tuples, as everywhere on the hot path."""
    ends: list[StoredEnd]
    """How far each log is durable once the sync has returned."""


class Syncs:
    """The writes of one node that are not durable yet, and what waits for them."""

    def __init__(self) -> None:
        self.longest_us = 0
        """The longest that a recent write waited for its sync: a decaying maximum."""
        self._written = 0
        self._persisted = 0
        self._group_written: dict[int, int] = {}
        self._held: deque[Held] = deque()

    def is_awaited(self, partition: int) -> bool:
        """Whether a write of the partition is not durable yet."""
        return self._group_written.get(partition, 0) > self._persisted

    def written(self, writes: list[PartitionWrite]) -> int:
        """Assign one number to these writes, which are made together."""
        self._written += 1
        for write in writes:
            self._group_written[write.partition] = self._written
        return self._written

    def hold(self, messages: list[tuple[str, Message]], ends: list[StoredEnd], now: int) -> None:
        """Hold these until the newest write is durable."""
        self._held.append(Held(self._written, now, messages, ends))

    def persisted(self, number: int, now: int) -> list[Held]:
        """Record that the writes up to `number` are durable. Returns what waited for them, oldest first."""
        self._persisted = max(self._persisted, number)
        held = self._held
        freed: list[Held] = []
        while held and held[0].number <= number:
            freed.append(held.popleft())
        if freed:
            took_us = now - freed[0].written_us
            self.longest_us = max(took_us, self.longest_us - (self.longest_us >> MEMORY_SHIFT))
        return freed

    def forget(self, partition: int) -> None:
        """Drop everything that is held for the partition."""
        for held in self._held:
            held.messages = [(peer, m) for peer, m in held.messages if not is_of(m, partition)]
            held.ends = [end for end in held.ends if end.partition != partition]

    def in_flight(self) -> list[Held]:
        """Everything that is held."""
        return list(self._held)
