"""The cluster map: who belongs to the cluster, and who is to keep what. Each change makes a new value.

Each version of the map is an event of the stream `$cluster`, which has a partition of its own: the one
behind the last (`ClusterMap.control`), whose group every node follows. So a change is an append that
expects the version that it was made from, all nodes agree on each version, and the history of the cluster
can be read like any stream. Version 0 is no event: it is what the founders' file says, with the data
directories that they showed when they met.

Three things stay apart (RULES.md): the map says who *should* keep a partition; each group's own
configuration says who *votes*; the registry says who is *alive*.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum

import msgspec

from allsource.cluster.membership.replica_names import copy_of, node_of, replica_name
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.partition import CONTROL_STREAM as CONTROL_STREAM  # the versions' stream

MAP_TYPE = "cluster-map"
"""The type of its events; the data is `ClusterMap.encode()`."""
CONTROL_VOTERS_MAX = 5
"""Members that vote about the map; the others follow."""
NUMBERS_PER_OFFSET = 1_000_000
"""`ClusterMap.copy_offset` is a multiple of this. The map assigns numbers from the lower half of each such
range; the upper half begins with `ClusterMap.spare_number`."""


class MemberState(StrEnum):
    """Where a member is in its life."""

    JOINING = "joining"
    """It belongs to the cluster, and does not have all that it is to keep yet."""
    MEMBER = "member"
    LEAVING = "leaving"
    """It keeps nothing any more by the map, and is taken out when the others have all that it kept."""


@dataclass(frozen=True, slots=True)
class Member:
    """A node that belongs to the cluster."""

    id: str
    host: str
    port: int
    http_port: int
    zone: str = ""
    """What fails together: replicas of one partition are spread over zones. Empty: a zone of its own."""
    replica_id: str = ""
    """The id of its data directory (`Identity`). Empty until its node has come."""
    state: MemberState = MemberState.MEMBER


@dataclass(frozen=True, slots=True)
class ClusterMap:
    """See the module's page."""

    version: int
    cluster_id: str
    partitions: int
    replication_factor: int
    members: tuple[Member, ...]
    """In the order of their ids, numbers within them by value: n2 before n10."""
    replicas: tuple[tuple[str, ...], ...]
    """By partition, the replicas (`copies`) that are to keep it, the preferred owner's first. The last row,
    at `control`, is the map's own."""
    removed: dict[str, int] = field(default_factory=dict)
    """Data directories that may never come back, by their id, and the version that took them out."""
    copy_offset: int = 0
    """Added to `version` to number new replicas. A restore and a forced recovery raise it (rule 41)."""

    @property
    def copy_number(self) -> int:
        """The number of the replicas that begin with this version."""
        return self.copy_offset + self.version

    @property
    def spare_number(self) -> int:
        """The first of the replica numbers that no map assigns, and a node may take by itself."""
        return self.copy_offset + NUMBERS_PER_OFFSET // 2

    @property
    def control(self) -> int:
        """The number of the partition that holds `$cluster`."""
        return self.partitions

    def member(self, node: str) -> Member | None:
        """The member of this name, if there is one."""
        return next((member for member in self.members if member.id == node), None)

    def nodes_of(self, partition: int) -> tuple[str, ...]:
        """The nodes that are to keep a partition, the preferred owner first."""
        return tuple(map(node_of, self.replicas[partition]))

    def copy_at(self, partition: int, node: str) -> int | None:
        """Which copy of the partition the node is to keep (`copies.copy_of`); None: it is to keep none."""
        for replica in self.replicas[partition]:
            if node_of(replica) == node:
                return copy_of(replica)
        return None

    def copy_to_begin(self, named: int, kept: int | None) -> int:
        """The number of an empty replica that a node begins where this map asks for the number `named`.
        `kept`: the number of the replica that it replaces, if any.

        A number below the offset was assigned before a forced recovery. The node may have used and dropped
        that replica under map versions that were lost, so it takes a number that no map assigns."""
        if named >= self.copy_offset:
            return named
        return max(self.spare_number, (kept or 0) + 1)

    def with_rows(self, rows: Sequence[Sequence[str]]) -> ClusterMap:
        """The next version, in which these nodes keep each partition. A node that kept it goes on with its
        copy; one that did not begins a new one."""
        number = self.copy_number + 1
        replicas = tuple(
            tuple(
                replica_name(node, number if (copy := self.copy_at(partition, node)) is None else copy)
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
        """Read what `encode` made; raises `Corrupt`."""
        try:
            return _decode(data)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise Corrupt(f"unreadable cluster map: {error}") from error


_decode = msgspec.json.Decoder(ClusterMap).decode
