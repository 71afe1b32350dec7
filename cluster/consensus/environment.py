"""The interface that a group needs from its node, and the settings for timing and flow control."""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, field

from allsource.storage.model.history import Fork


@dataclass(frozen=True, slots=True)
class ConsensusConfig:
    """Timing and flow control. Times in microseconds."""

    heartbeat_us: int = 100_000
    suspicion_us: int = 500_000
    """A leader that is silent for this long is considered dead. Until then its followers refuse to vote for
    another node (rule 12)."""
    stagger_us: int = 15_000
    """The delay between the campaigns of successors of consecutive rank (rule 13)."""
    retry_us: int = 60_000
    """A group without a leader campaigns again after one to two times this interval."""
    notice_us: int = 10_000
    """The longest delay before followers are told of a commit index that no append carried."""
    append_bytes_max: int = 128 << 10
    """The size limit of an Append message with more than one entry. A follower decodes a message in one
    step, at 1.5 us per append (not per entry): 0.8 ms for 128 KiB of 250-byte appends. A single entry may
    be larger, up to the size of one append or of one batch (`node.requests.write.pending`)."""
    inflight_messages_max: int = 64
    inflight_bytes_max: int = 8 << 20
    uncommitted_bytes_max: int = 32 << 20
    """Per partition. Appends beyond this limit are rejected (rule 21)."""
    catch_up_inflight_bytes_max: int = 1 << 20
    """The limit on entries read from disk and in flight to one follower of one group. All groups may have a
    lagging follower on the same slow connection, where they delay other messages."""
    link_inflight_bytes_max: int = 16 << 20
    """The limit on entries in flight to one peer, over all groups. They share a connection, also with
    requests, and the transport treats a peer with a much larger backlog as one that has stopped reading."""
    catch_up_bytes_per_s: int = 32 << 20
    """The rate at which the whole node reads entries from disk for lagging followers (rule 23)."""
    syncs_commits: bool = False
    """Whether a change of the commit index alone is synced. Some storage backends expose committed entries
    to outside readers only on a sync."""
    founding_history: int = 0
    """The history that the first leader of a new log starts (rule 40); 0 for none."""
    forks_due: Mapping[int, Fork] = field(default_factory=dict)
    """By partition, the fork that this node logs if it leads before it follows, because its data directory
    may be an older copy (rule 40)."""
    pause_memory_us: int = 0
    """How long a node that pauses repeatedly yields after its last pause (rule 48); 0 for not at all."""


class Environment(ABC):
    """The node, as one of its groups sees it. It is a base class and not a protocol, because compiled code
    calls a protocol's methods by name."""

    node_id: str
    config: ConsensusConfig

    @abstractmethod
    def touch(self, partition: int) -> None:
        """Mark the group as having output for the next Ready."""

    @abstractmethod
    def wake_at(self, when: int) -> None:
        """Schedule a call of the group's `tick` at `when`."""

    @abstractmethod
    def jitter(self, span: int) -> int:
        """A seeded random integer from 0 to `span`, both included."""

    @abstractmethod
    def reaches(self, peer: str) -> bool:
        """Whether sending to the peer is worthwhile: this node does not consider it down."""

    @abstractmethod
    def link_moved(self, peer: str, now: int) -> None:
        """Record that a message sent on our data connection has reached the peer."""

    @abstractmethod
    def link_moves(self, peer: str, now: int) -> bool:
        """Whether messages have reached the peer recently, allowing for the bytes in flight."""

    @abstractmethod
    def transit_us(self, peer: str) -> int:
        """How long the entries in flight to the peer may take to arrive, and a reply to return."""

    @abstractmethod
    def link_carries(self, peer: str, now: int) -> bool:
        """Whether a message sent now would reach the peer, provided that it is alive, as far as is
        known."""

    @abstractmethod
    def has_links_in_doubt(self) -> bool:
        """False if `link_carries` is certain to be true for every peer."""

    @abstractmethod
    def may_campaign(self) -> bool:
        """Whether this node may campaign: it is not shutting down and was not paused recently (rule 26)."""

    @abstractmethod
    def sync_us(self) -> int:
        """How long this node's recent writes waited for their sync; 0 before the first sync."""

    @abstractmethod
    def longest_trip_us(self) -> int:
        """The longest measured round trip to a peer that is not down, up to the suspicion timeout."""

    @abstractmethod
    def rank(self, partition: int, node: str) -> int | None:
        """A node's rank among the healthy successors (0 campaigns first); None if it is not one."""

    @abstractmethod
    def may_send(self, partition: int, now: int, *, from_disk: bool, is_urgent: bool) -> bool:
        """Whether the send budget allows entries to a follower now. If not, the group is touched again when
        it does (rules 23 and 37). `from_disk`: the entries must be read from storage. `is_urgent`: a
        quorum waits for them, so the rate limit does not apply."""

    @abstractmethod
    def may_read(self, partition: int, now: int) -> bool:
        """Whether the node has time to read entries from its disk now. If not, the group is touched again
        (rule 23)."""

    @abstractmethod
    def has_room(self, peer: str, partition: int, *, from_disk: bool) -> bool:
        """Whether more entries may be in flight to the peer, counting all groups. If not, this group is
        touched again when there may be capacity."""

    @abstractmethod
    def sent(self, size: int, *, from_disk: bool, is_urgent: bool) -> None:
        """Charge `size` bytes of entries to the send budget."""
