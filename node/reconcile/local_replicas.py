"""The durable record of which replica of each partition this data directory holds, and which are corrupt.

A replica that restarts with an empty log has lost its Raft votes and entries, so it is a different replica
with a new number (`cluster.membership.replica_names`). The new number and the empty log are therefore
written atomically (`Storage.drop`).
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

from allsource.cluster.membership.replica_names import replica_name
from allsource.node.corruptions import Corruptions
from allsource.storage.interface import Storage, Suspect, is_block_fault
from allsource.storage.model.errors import Corrupt, StorageFault
from allsource.storage.model.log import INCOMPLETE, PartitionState, damage_key

_CHECKED_AT_ONCE_BYTES = 4 << 20
VERIFIED_AT_START_MAX = 50_000
"""The most entries and events that a start verifies in partitions that a repair also reads."""
_COPY = "copy/"
_NONE = b"-"


def founding_replicas(partitions: Iterable[int], number: int = 0) -> dict[str, bytes]:
    """The metadata, for `put_meta`, that records a founder's replicas. Their `number` is 0 unless they were
    restored."""
    return {f"{_COPY}{partition}": b"%d" % number for partition in partitions}


class LocalReplicas:
    """Creates and drops this node's replicas. `kept` maps each hosted partition to its replica number."""

    def __init__(self, store: Storage, partitions: int) -> None:
        """`partitions` is the number of partitions, including the cluster map's."""
        self._store = store
        numbers = {
            partition: store.get_meta(f"{_COPY}{partition}") or _NONE for partition in range(partitions)
        }
        self.kept = {
            partition: int(generation) for partition, generation in numbers.items() if generation != _NONE
        }

    def begin(self, generations: Mapping[int, int]) -> None:
        """Replace the local data with empty replicas, given as `partition -> number`. Raises
        `Unavailable`, after which the call can be repeated."""
        self._replace({partition: b"%d" % generation for partition, generation in generations.items()})
        self.kept.update(generations)

    def give_up(self, partitions: Iterable[int]) -> None:
        """Drop the replicas of these partitions. Raises as `begin` does."""
        given_up = [partition for partition in partitions if partition in self.kept]
        self._replace(dict.fromkeys(given_up, _NONE))
        for partition in given_up:
            del self.kept[partition]

    def _replace(self, numbers: Mapping[int, bytes]) -> None:
        """Apply all changes with one sync. A dozen replicas can end together after members have joined, and
        the node blocks while it waits for the disk."""
        if numbers:
            meta = {f"{_COPY}{partition}": generation for partition, generation in numbers.items()}
            meta.update({damage_key(partition): b"" for partition in numbers})
            self._store.drop(*(partition for partition in numbers if partition in self.kept), meta=meta)


class DamagedPartitions:
    """This node's quarantined partitions. `found` describes the corruption, by partition.

    One record that fails its checksum makes the whole replica suspect. The node stops serving that
    partition, and its peers serve it (RULES.md rule 17). The corruption may be in data that startup never
    reads, so it is recorded until the node has created a new replica (`controller`).

    If the node restarts before that, it verifies every record and index of the partition. If all are
    intact, for example because a bad cable or memory was replaced, the replica rejoins as if it had been
    offline.

    A large partition with a corrupt block would delay the start for too long. The store's repair decides
    instead, which reads the whole log in the background, and cannot end while a block of it is corrupt. The
    replica rejoins at the first start after that repair. A sole replica cannot wait for that, so its
    checksums are read first, and it is verified only if they hold. It also rejoins when a repair ends.
    """

    def __init__(self, store: Storage, partitions: Sequence[int]) -> None:
        """`partitions`: those on this node's disk. The unfinished copies among them are ignored."""
        self._store = store
        self._partitions = [p for p in partitions if recorded_damage(store, p) != INCOMPLETE]
        self.found: dict[int, str] = {}
        self.corruptions = Corruptions(store)
        for partition in self._partitions:
            if reason := recorded_damage(store, partition):
                self.found[partition] = reason

    def states(self) -> dict[int, PartitionState]:
        """Load the consensus state of the intact partitions, and quarantine any that fail to load."""
        states: dict[int, PartitionState] = {}
        for partition in self._partitions:
            if partition not in self.found:
                try:
                    states[partition] = self._store.load(partition)
                except Corrupt as error:
                    self.add(partition, error.message)
        return states

    def add(self, partition: int, reason: str) -> None:
        """Record a corrupt partition durably."""
        self.found[partition] = reason
        self.corruptions.add()
        self._store.put_meta({damage_key(partition): reason.encode()})

    def replica_replaced(self, partition: int) -> None:
        """Forget a corrupt replica that was replaced. `LocalReplicas` has cleared the durable record."""
        self.found.pop(partition, None)

    def verify_again(self) -> list[int]:
        """Verify the quarantined partitions. Release those that are now intact, and return them."""
        intact = [p for p in self.found if self._is_intact(p)]
        for partition in intact:
            del self.found[partition]
            self._store.put_meta({damage_key(partition): b""})
        return intact

    def release_repaired(self, node_id: str, kept: Mapping[int, int]) -> list[PartitionState]:
        """Call this when the store's repair has ended. Releases the sole replicas that a corrupt block had
        stopped, and returns their states. Any other replica is already being replaced from its peers."""
        states = []
        for partition in [p for p, reason in self.found.items() if p in kept and is_block_fault(reason)]:
            with suppress(Corrupt):
                state = self._store.load(partition)
                if _voters(state) == {replica_name(node_id, kept[partition])}:
                    states.append(state)
        if states:  # if a crash loses this write, the next start releases them
            self._store.stage_meta({damage_key(state.partition): b"" for state in states})
        for state in states:
            del self.found[state.partition]
        return states

    def _is_intact(self, partition: int) -> bool:
        store = self._store
        if isinstance(store, Suspect) and is_block_fault(self.found[partition]):
            try:
                state = store.load(partition)
            except StorageFault:
                return False
            if state.last_index + state.next_position > VERIFIED_AT_START_MAX // len(self.found):
                if any(len(at.configuration.voters) > 1 for at in state.configurations[-1:]):
                    return not store.is_suspect
                if not self._is_readable(partition):
                    return False
        return next(iter(store.verify(partition)), None) is None

    def _is_readable(self, partition: int) -> bool:
        index = 1
        try:
            while count := self._store.check(partition, index, _CHECKED_AT_ONCE_BYTES).entries:
                index += count
        except StorageFault:
            return False
        return True


def _voters(state: PartitionState) -> set[str]:
    newest = [at.configuration for at in state.configurations[-1:]]
    return {replica for each in newest for replica in (*each.voters, *each.outgoing)}


def recorded_damage(store: Storage, partition: int) -> str:
    """The recorded corruption of a partition, or an empty string."""
    return (store.get_meta(damage_key(partition)) or b"").decode()
