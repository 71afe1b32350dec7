"""The cluster map: the members, and the replicas that should host each partition. A map is immutable.

Each version is an event in the stream `$cluster`, which has its own partition, numbered after the last one
(`ClusterMap.control`) and replicated to every node. A change is therefore an append with an expected
version, all nodes agree on each version, and the cluster's history can be read like any stream. Version 0
is not an event: it consists of the founders' config file and the replica ids that they exchanged when they
met.

Three concepts stay separate (RULES.md): the map says which nodes *should* host a partition, each group's
configuration says which replicas *vote*, and the registry says which nodes are *alive*.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum

import msgspec

from allsource.cluster.membership.replica_names import generation_of, node_of, replica_name
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.partition import CONTROL_STREAM as CONTROL_STREAM  # the versions' stream

MAP_TYPE = "cluster-map"
"""The type of its events; the data is `ClusterMap.encode()`."""
CONTROL_VOTERS_MAX = 5
"""The most members that vote in the map's partition; the others are non-voters."""
NUMBERS_PER_OFFSET = 1_000_000
"""`ClusterMap.copy_offset` is a multiple of this. The map assigns numbers from the lower half of each such
range; the upper half begins with `ClusterMap.spare_number`."""


class MemberState(StrEnum):
    """The stage of a member's life cycle."""

    JOINING = "joining"
    """The node is a member but does not have all its partitions yet."""
    MEMBER = "member"
    LEAVING = "leaving"
    """The map assigns it no partitions. It is removed once the others have taken them over."""


@dataclass(frozen=True, slots=True)
class Member:
    """A node that belongs to the cluster."""

    id: str
    host: str
    port: int
    http_port: int
    zone: str = ""
    """The failure domain. A partition's replicas are spread over zones; empty means a zone of its own."""
    replica_id: str = ""
    """The id of its data directory (`Identity`). Empty until the node has joined."""
    state: MemberState = MemberState.MEMBER
    machine: str = ""
    """The id of the first node of its machine, if that is another node (`config.machines`). No two replicas
    of a partition share a machine."""


@dataclass(frozen=True, slots=True)
class ClusterMap:
    """One version of the cluster map."""

    version: int
    cluster_id: str
    partitions: int
    replication_factor: int
    members: tuple[Member, ...]
    """Sorted by id, with numbers compared by value: n2 before n10."""
    replicas: tuple[tuple[str, ...], ...]
    """The names of each partition's target replicas (`replica_names`), the preferred leader first. The last
    row, at `control`, is the map's own partition."""
    removed: dict[str, int] = field(default_factory=dict)
    """The ids of data directories that may never rejoin, each with the version that removed it."""
    copy_offset: int = 0
    """Added to `version` to number new replicas. A restore and a forced recovery raise it (rule 41)."""
    cordoned: tuple[str, ...] = field(default_factory=tuple)
    """The members that lead only where no other replica can."""
    catch_up_bytes_per_s: int = 0
    """If not 0, every node uses this instead of its setting `storage.catch_up_bytes_per_s`."""
    lost: tuple[str, ...] = field(default_factory=tuple)
    """The members that were silent for `reassign_after`. They get a new replica only if no other member can
    take it (rule 52)."""
    paused: bool = False
    """An operator has stopped all copies and all automatic changes."""
    barred: tuple[str, ...] = field(default_factory=tuple)
    """The machines whose first node was removed with an empty disk. Each start may bring another empty
    directory, so `removed` cannot keep them out. They join again only after `apply` has named them."""

    @property
    def new_generation(self) -> int:
        """The number given to the replicas that this version creates."""
        return self.copy_offset + self.version

    @property
    def spare_number(self) -> int:
        """The first of the replica numbers that no map assigns, and a node may take by itself."""
        return self.copy_offset + NUMBERS_PER_OFFSET // 2

    @property
    def control(self) -> int:
        """The number of the partition that holds `$cluster`."""
        return self.partitions

    def name_of(self, partition: int) -> str:
        """What a message about the members calls a partition."""
        return "the cluster map" if partition == self.control else f"partition {partition}"

    def member(self, node: str) -> Member | None:
        """The member with this id, or None."""
        return next((member for member in self.members if member.id == node), None)

    def machines(self) -> dict[str, str]:
        """By member, the id of the first node of its machine."""
        return {member.id: member.machine or member.id for member in self.members}

    def nodes_of(self, partition: int) -> tuple[str, ...]:
        """The nodes that should host a partition, the preferred leader first."""
        return tuple(map(node_of, self.replicas[partition]))

    def generation_at(self, partition: int, node: str) -> int | None:
        """The number of the replica that the node should host (`replica_names.generation_of`); None if it
        should host none."""
        for replica in self.replicas[partition]:
            if node_of(replica) == node:
                return generation_of(replica)
        return None

    def replacements_on(self, node: str) -> list[int]:
        """The partitions in which a joining node takes the place of a lost data directory. The version that
        removed that directory has numbered their replicas."""
        member = self.member(node)
        if member is None or member.state is not MemberState.JOINING:
            return []
        return [
            partition
            for partition in range(len(self.replicas))
            if (generation := self.generation_at(partition, node)) is not None
            and generation % NUMBERS_PER_OFFSET in self.removed.values()
        ]

    def generation_to_begin(self, named: int, kept: int | None) -> int:
        """The number of an empty replica that a node begins where this map asks for the number `named`.
        `kept`: the number of the replica that it replaces, if any.

        A number below the offset was assigned before a forced recovery. The node may have used and dropped
        that replica under map versions that were lost, so it takes a number that no map assigns."""
        if named >= self.copy_offset:
            return named
        return max(self.spare_number, (kept or 0) + 1)

    def with_rows(self, rows: Sequence[Sequence[str]]) -> ClusterMap:
        """The next version, in which these nodes host each partition. A node that already hosts a partition
        keeps its replica; any other starts a new one."""
        number = self.new_generation + 1
        replicas = tuple(
            tuple(
                replica_name(
                    node,
                    number if (generation := self.generation_at(partition, node)) is None else generation,
                )
                for node in row
            )
            for partition, row in enumerate(rows)
        )
        return replace(self, version=self.version + 1, replicas=replicas)

    def encode(self) -> bytes:
        """The map as JSON."""
        return msgspec.json.encode(self)

    @classmethod
    def decode(cls, data: bytes) -> ClusterMap:
        """Parse the output of `encode`. Raises `Corrupt`."""
        try:
            return _decode(data)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise Corrupt(f"unreadable cluster map: {error}") from error


_decode = msgspec.json.Decoder(ClusterMap).decode
