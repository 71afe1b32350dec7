"""What a cluster must hold, from what it has acknowledged. Pure. A restore returns to an earlier copy."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from allsource.client import Event, RetentionPolicy
from allsource.storage.model.stream_names.snapshots import SNAPSHOT

DATA_BYTES = 400
OVERHEAD_BYTES_MAX = 60
"""The most that an event's id and type add to its size under `max_bytes`."""
SNAPSHOT_METADATA_BYTES_MAX = 200


class Filter(NamedTuple):
    """The events that a group follows."""

    prefix: str | tuple[str, ...] = ""
    types: tuple[str, ...] = ()

    def has_streams_of(self, other: Filter) -> bool:
        theirs = [other.prefix] if isinstance(other.prefix, str) else other.prefix
        return all(prefix.startswith(self.prefix) for prefix in theirs)

    def matches(self, event: Stored) -> bool:
        return event.stream.startswith(self.prefix) and (not self.types or event.type in self.types)

    def handles(self, event: Stored) -> bool:
        """Whether a group with this filter gets the event. A subscription gets all that match."""
        return self.matches(event) and not event.is_snapshot


def key_of(event: Stored | Event) -> bytes:
    """What identifies an event in every cluster. An id alone does not: a deleted event's can be reused."""
    return event.id + event.version.to_bytes(4)


@dataclass
class Stored:
    """An acknowledged event."""

    id: bytes
    stream: str
    version: int
    type: str
    data: bytes
    partition: int
    position: int
    """0 if the event was deleted before an import brought its stream here."""
    time_us: int
    """The true time of its append, whatever the nodes' clocks showed."""
    step: int
    """The step that appended it. The order of one step's events is known only within a partition."""
    erased: bool = False
    deleted: bool = False
    expired: bool = False
    """Whether a policy has allowed its deletion, now or earlier. So does a snapshot's outdated state."""
    labels: tuple[str, ...] = ()
    is_effect: bool = False
    """Whether its writer had read the events of all earlier steps."""
    cause: bytes = b""
    """The key of an event of the same step that its writer had appended."""
    folded: tuple[tuple[bytes, bool], ...] = ()
    """For a snapshot: the key of each event in its state, and whether that was erased already."""

    def __str__(self) -> str:
        return f"{self.stream} version {self.version}"

    @property
    def key(self) -> bytes:
        return key_of(self)

    @property
    def visible_labels(self) -> tuple[str, ...]:
        return () if self.erased else self.labels

    @property
    def place(self) -> tuple[int, int]:
        return self.partition, self.position

    @property
    def is_snapshot(self) -> bool:
        return self.type == SNAPSHOT

    @property
    def bytes_max(self) -> int:
        """The most that it counts under `max_bytes`."""
        return len(self.data) + OVERHEAD_BYTES_MAX + SNAPSHOT_METADATA_BYTES_MAX * self.is_snapshot


@dataclass
class Stream:
    """A stream that was appended to."""

    version: int = 0
    state: str = "open"
    """`deleted` until the next append, or `closed` forever."""
    deleted_at: int = 0
    """The version at which a user last deleted it."""

    def delete(self, state: str = "deleted") -> None:
        self.state, self.deleted_at = state, self.version


class Pending(NamedTuple):
    """A timer that was acknowledged."""

    due_us: int
    data: bytes
    labels: tuple[str, ...]
    may_be_lost: bool = False
    """Whether a restore has warned that it may lack this timer."""


class Ended(NamedTuple):
    """The final state of a stream's last timer. A deletion of the stream makes it a cancelled one."""

    has_fired: bool
    step: int


@dataclass
class Model:
    """The state of one cluster."""

    origin: int = 0
    """The number of the cluster that began this history."""
    events: dict[bytes, Stored] = field(default_factory=dict)
    """By `key_of`, oldest first."""
    streams: dict[str, Stream] = field(default_factory=dict)
    appends: dict[bytes, list[bytes]] = field(default_factory=dict)
    """By its first id, the keys of each append."""
    policies: dict[str, RetentionPolicy] = field(default_factory=dict)
    suspended: bool = False
    """Whether a restore has suspended the policies and the timers."""
    is_restored: bool = False
    """Whether a restore is part of this history."""
    may_be_postdated: bool = False
    """Whether a node was started beside a wrong clock, which it follows until it hears a third."""
    filters: dict[str, Filter] = field(default_factory=dict)
    """The consumer groups that exist."""
    done: dict[str, set[bytes]] = field(default_factory=dict)
    """By group, the events that it has handled, or need not handle."""
    cursors: set[str] = field(default_factory=set)
    """The cursors that subscribers got in this history."""
    timers: dict[str, Pending] = field(default_factory=dict)
    """By stream."""
    ended: dict[str, Ended] = field(default_factory=dict)
    """By stream without a pending timer, unless a restore has warned that it may be wrong."""
    commands: dict[bytes, tuple[str, Pending | None]] = field(default_factory=dict)
    """By `key_of` an event, the stream whose timer the scheduler sets or cancels for it."""
    keys_without_events: set[tuple[str, str]] = field(default_factory=set)
    """The stream and the key of each command that has changed nothing."""
    charged: tuple[int, int] = (0, 0)
    """The least and the most bytes that the user with the quota has stored."""
    removed_timers: list[bytes] = field(default_factory=list)
    """The data of the timers that deletions and erasures have cancelled."""

    def live(self, prefix: str = "") -> list[Stored]:
        return [one for one in self.events.values() if not one.deleted and one.stream.startswith(prefix)]

    def has(self, places: dict[bytes, tuple[int, int]]) -> bool:
        """Whether this history has all these events at these places, even if they are deleted."""
        return all(key in self.events and self.events[key].place == at for key, at in places.items())

    def outdated_snapshots(self, is_gone: Callable[[Stored], bool]) -> list[Stored]:
        """The live snapshots with an event that has since been erased, or `is_gone` (rule 107)."""

        def has_changed(key: bytes, was_erased: bool) -> bool:
            event = self.events.get(key)
            return event is not None and (event.erased > was_erased or is_gone(event))

        with_data = (one for one in self.live() if not one.erased)
        return [one for one in with_data if any(has_changed(*each) for each in one.folded)]

    def superseded_snapshots(self) -> list[Stored]:
        """The live snapshots that are not the last of their stream (rule 161)."""
        return [
            one for one in self.live() if one.is_snapshot and one.version < self.streams[one.stream].version
        ]

    def has_lost_only_snapshots(self, partition: int | None = None) -> bool:
        """Whether readers can tell that only snapshots were deleted, in this partition or in any. They
        cannot after a restore, which may have kept a gap without its deletion record."""
        gone = [one for one in self.events.values() if one.deleted or one.expired]
        kinds = {one.is_snapshot for one in gone if partition in (None, one.partition)}
        return kinds == {True} and not self.is_restored

    def policy_of(self, stream: str) -> RetentionPolicy | None:
        prefixes = [prefix for prefix in self.policies if stream.startswith(prefix)]
        return self.policies[max(prefixes, key=len)] if prefixes else None

    def over_limit(
        self, now_us: int, is_held: Callable[[Stored], bool], *, surely: bool
    ) -> Iterator[Stored]:
        """The events that the policies delete, possibly or `surely`: sizes are known only roughly."""
        held_from: dict[str, int] = {}
        for event in filter(is_held, self.live()):
            held_from.setdefault(event.stream, event.version)
        policies = {stream: self.policy_of(stream) for stream in self.streams}

        def bytes_from(event: Stored) -> int:
            """The size of this event and the newer ones of its policy."""
            others = [one for one in self.live() if policies[one.stream] is policies[event.stream]]
            if surely:
                return sum(len(one.data) for one in others if one.step > event.step and not one.erased)
            return sum(one.bytes_max for one in others if one.step >= event.step)

        for event in self.live():
            if (policy := policies[event.stream]) is None:
                continue
            exceeds = (
                0 < policy.age_us <= now_us - event.time_us
                or 0 < (policy.max_count or 0) <= self.streams[event.stream].version - event.version
                or (0 < policy.size < bytes_from(event) and not (surely and event.erased))
            )
            waits = policy.wait_for_groups and event.version >= held_from.get(event.stream, 1 << 62)
            if exceeds and not waits:
                yield event
