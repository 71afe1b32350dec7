"""The value types of a partition's log: writes, startup state and index rows.

Consensus creates these values and a `Storage` stores them, so neither depends on the other. Positions,
versions and indexes count from 1, and 0 means none. Partitions count from 0.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from allsource.storage.model.entry import CONFIG, Configuration, Entry
from allsource.storage.model.errors import PARTITION_ADVICE, Corrupt
from allsource.storage.model.history import Lineage
from allsource.storage.model.structs import NativeStruct


class HardState(NamedTuple):
    """What a Raft group must remember over a restart (Raft §5.1, figure 2), and its commit index."""

    term: int = 0
    vote: str = ""
    """The replica that this one voted for in `term`, or empty."""
    commit: int = 0


class TermStart(NamedTuple):
    """The entries from `index` on have this `term`."""

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    term: int


class ConfigurationAt(NamedTuple):
    """The CONFIG entry at `index`."""

    index: int  # type: ignore[assignment]
    configuration: Configuration


def forks_in(configurations: Sequence[ConfigurationAt]) -> Lineage:
    """The log indexes at which a founding, restore or recovery began a new history, with the histories'
    ids."""
    return tuple(
        [configuration.fork for _, configuration in configurations if configuration.fork is not None]
    )


@dataclass(slots=True)
class PartitionState:
    """All that consensus needs to know of a partition's log when a node starts. A backend that holds
    it in memory updates it with every write."""

    partition: int
    hard: HardState = field(default_factory=HardState)
    last_index: int = 0
    last_term: int = 0
    terms: list[TermStart] = field(default_factory=list)
    """Every run of entries of one term, ascending."""
    next_position: int = 1
    """The position that the next event would get."""
    last_timestamp_us: int = 0
    configurations: list[ConfigurationAt] = field(default_factory=list)
    """Every CONFIG entry in the log, ascending."""

    def append(self, entry: Entry) -> bool:
        """Record an appended entry. Returns whether it starts a term."""
        self.last_index, self.last_term = entry.index, entry.term
        self.next_position, self.last_timestamp_us = entry.first_position + entry.count, entry.timestamp_us
        opens_term = not self.terms or entry.term != self.terms[-1].term
        if opens_term:
            self.terms.append(TermStart(entry.first_index, entry.term))
        if entry.kind == CONFIG:
            self.configurations.append(ConfigurationAt(entry.index, Configuration.decode(entry.payload())))
        return opens_term

    def end_with(self, last: Entry | None) -> None:
        """Make `last` the last entry, and forget all later ones. None stands for an empty log."""
        self.last_index = last.index if last else 0
        self.last_term = last.term if last else 0
        self.next_position = last.next_position if last else 1
        self.last_timestamp_us = last.timestamp_us if last else 0
        while self.terms and self.terms[-1].index > self.last_index:
            self.terms.pop()
        while self.configurations and self.configurations[-1].index > self.last_index:
            self.configurations.pop()

    def checked_copy(self, store: object) -> PartitionState:
        """The result of `Storage.load`. Raises `Corrupt`, which names `store`, if the log lacks a committed
        entry."""
        if self.hard.commit > self.last_index:
            raise Corrupt(
                f"{store}: partition {self.partition} was committed up to index {self.hard.commit}, but its"
                f" log ends at {self.last_index}; {PARTITION_ADVICE}",
                partition=self.partition,
            )
        return replace(self, terms=list(self.terms), configurations=list(self.configurations))


class PartitionWrite(NativeStruct):
    """One partition's part of an atomic write. The truncation applies before the entries."""

    partition: int
    hard: HardState | None = None
    truncate_from: int | None = None
    """Remove this entry and all later ones, with their index rows."""
    entries: Sequence[Entry] = ()
    may_be_lost: bool = False
    """The write only updates the commit index, so it needs no sync."""


def damage_key(partition: int) -> str:
    """The metadata key that says why a replica must not be served. Its value is empty for an intact one."""
    return f"damaged/{partition}"


INCOMPLETE = "the copy of this replica is incomplete"
"""The value under `damage_key` while a replica arrives as tables."""


def progress_key(partition: int) -> str:
    """The metadata key of a partition's `scavenge.ScavengeProgress`. Dropping the partition removes it."""
    return f"scavenged/{partition}"


class StreamHead(NativeStruct, frozen=True, gc=False):
    """A stream's newest state in the log (it may not be committed yet)."""

    version: int
    index: int
    """Log index of the entry that holds this version."""
    created_us: int
    updated_us: int


class StreamSlice(NamedTuple):
    """Where events of a stream are: part `part` of the entry at `index` (counting the parts of all its
    appends from 0) holds `count` events from `first_version`."""

    first_version: int
    count: int  # type: ignore[assignment]  # fields, not tuple's methods
    index: int  # type: ignore[assignment]
    part: int
    timestamp_us: int


class TagHead(NamedTuple):
    """A tag's newest event in the log (it may not be committed yet)."""

    number: int
    """The tag's numbers go from 1 to this."""
    index: int  # type: ignore[assignment]
    """Log index of the entry that holds it."""


class TagSlice(NamedTuple):
    """Where events of a tag are: part `part` of the entry at `index` holds `count` from `first_number`.
    The label index uses it too, where `first_number` can also be a position."""

    first_number: int
    count: int  # type: ignore[assignment]
    index: int  # type: ignore[assignment]
    part: int


class MarkAt(NamedTuple):
    """A mark, which is a named position with a fencing token (`generation`), as an append left it. That
    append has the number `ordinal` in the entry at `index`."""

    position: int
    generation: int
    index: int  # type: ignore[assignment]
    ordinal: int


def combined(writes: Sequence[PartitionWrite]) -> Sequence[PartitionWrite]:
    """The same change with each partition named once; `writes` itself if it already is so.

    One `Storage.write` call can name a partition more than once, for example a vote, then entries, then a
    truncation. A backend computes a truncation from the stored log, not from its half-built batch. Later
    writes are therefore folded into earlier ones, so each partition gets one truncation followed by one
    append.
    """
    if len(writes) < 2 or len({write.partition for write in writes}) == len(writes):
        return writes
    merged: dict[int, PartitionWrite] = {}
    for write in writes:
        earlier = merged.get(write.partition)
        merged[write.partition] = write if earlier is None else _folded(earlier, write)
    return list(merged.values())


def check_continues(write: PartitionWrite, last_index: int) -> None:
    """Assert that the entries continue a log that now ends at `last_index`. A gap (rule 113) is one entry
    for all indexes from its `first_index` to its `index`."""
    end = last_index
    if write.truncate_from is not None:
        end = min(end, write.truncate_from - 1)
    for entry in write.entries:
        assert entry.first_index == end + 1, f"entry {entry.partition}/{entry.index} where {end + 1} is due"
        assert entry.partition == write.partition, f"entry of partition {entry.partition}"
        end = entry.index


def _folded(earlier: PartitionWrite, later: PartitionWrite) -> PartitionWrite:
    """One write with the effect of both."""
    truncate_from, entries = earlier.truncate_from, list(earlier.entries)
    if later.truncate_from is not None:
        entries = [entry for entry in entries if entry.index < later.truncate_from]
        # A truncation within the earlier entries is past the end of the stored log, so it is harmless.
        truncate_from = min(truncate_from or later.truncate_from, later.truncate_from)
    return PartitionWrite(
        earlier.partition,
        later.hard if later.hard is not None else earlier.hard,
        truncate_from,
        [*entries, *later.entries],
    )
