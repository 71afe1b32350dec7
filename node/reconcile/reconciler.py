"""Applies each new version of the cluster map: the peers, and the partitions that this node hosts.

The map is replicated like any event, in the control partition, and the newest committed version counts. It
is applied in an order that tolerates a crash at any point: store the map, update the core and the links,
then create new replicas. After a restart, the stored map and replicas show what is left to do.

A map never erases a replica. A replica that the map reassigns keeps voting until its own log removes it
(`Ready.released`). A released or corrupt replica stays on the disk until `Eraser` knows of an intact one.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from typing import NamedTuple, Protocol

from structlog.typing import FilteringBoundLogger

from allsource.cluster.consensus.validation import SURPLUS
from allsource.cluster.membership.cluster_map import CONTROL_STREAM, ClusterMap
from allsource.cluster.protocol.requests import PassOn, ReadStream, StreamPage
from allsource.node.reconcile.local_replicas import DamagedPartitions, LocalReplicas
from allsource.storage.interface import Storage
from allsource.storage.model.errors import Corrupt, NotFound, NotOwner, Unavailable
from allsource.storage.model.log import PartitionState
from allsource.storage.reading.reader import LogReader

NEWEST = ReadStream(CONTROL_STREAM, limit=1, forward=False)
"""The read that returns the newest version of the map."""
POLLS_BEHIND = 20
"""The map is fetched from a peer that is ahead in this many consecutive checks: 2 s by default."""


def map_in(page: StreamPage) -> ClusterMap:
    """Decode the map from the result of `NEWEST`."""
    return ClusterMap.decode(page.events()[0].data)


class ReplicaHost(Protocol):
    """The part of `Driver` that changes which replicas the core hosts."""

    def adopt(self, newest: ClusterMap, renewed: Collection[str]) -> None: ...

    def host(self, state: PartitionState, generation: int) -> None: ...

    def quarantine(self, partition: int, error: Corrupt) -> None: ...


class MapPeers(NamedTuple):
    """How to fetch a newer map."""

    ahead: Callable[[int], Sequence[str]]
    """Returns the peers with a map newer than the given version."""
    ask: Callable[[str, ReadStream | PassOn, Callable[[object], None]], None]
    """Sends one of them a read."""


class Reconciler:
    """Keeps this node's peers and replicas in line with the newest committed cluster map."""

    def __init__(
        self,
        node_id: str,
        present: ClusterMap,
        local: LocalReplicas,
        store: Storage,
        host: ReplicaHost,
        pages: LogReader,
        damage: DamagedPartitions,
        log: FilteringBoundLogger,
        *,
        peers: MapPeers,
        remember: Callable[[ClusterMap], None],
        left: Callable[[str], None],
        copy: Callable[[Collection[int]], Collection[int]],
    ) -> None:
        """`present` is the map in use, and `damage` lists the corrupt local replicas.

        `remember` stores a newer map and applies it to the links. `left` is called with
        the reason when this node is no longer a member. `copy` is offered the new replicas, and returns
        those that it will fill and host.
        """
        self.map = present
        self.machines = present.machines()
        self._node_id = node_id
        self._local = local
        self._store = store
        self._host = host
        self._pages = pages
        self._damage = damage
        self._log = log
        self._ahead, self._ask = peers
        self._remember = remember
        self._left = left
        self._copy = copy
        self._late_commit = 0
        """The control partition's commit index when storing a newer map failed, or 0."""
        self._is_behind = True
        """Whether there may be replicas left to create."""
        self._released: dict[int, tuple[str, ...]] = {}
        self._checks_behind = 0
        """The number of consecutive checks in which a peer had a newer map."""

    def generation_of(self, partition: int) -> int | None:
        """The number of this node's replica of the partition, intact or not, or None if it has none."""
        return self._local.kept.get(partition)

    def poll(self) -> None:
        """Finish what a crash, a full disk or a lost server has interrupted. Must be called regularly."""
        if self._late_commit:
            self.committed(self._late_commit)
        if self._is_behind:
            self._create_replicas()
        self._catch_up()

    def _catch_up(self) -> None:
        """Fetch a newer map from a peer if replication does not deliver it. After a long absence, a node
        may not know the control partition's current leader, and rejects its connections."""
        peers = self._ahead(self.map.version)
        self._checks_behind = self._checks_behind + 1 if peers else 0
        if peers and self._checks_behind % POLLS_BEHIND == 0:
            peer = peers[self._checks_behind // POLLS_BEHIND % len(peers)]
            self._ask(peer, NEWEST._replace(local=True), partial(self._on_local_read, peer))

    def _on_local_read(self, peer: str, answer: object) -> None:
        if isinstance(answer, NotOwner):  # the peer is not a voter, but it can relay a read to the leader
            self._ask(peer, PassOn(NEWEST), self._on_map_read)
        else:
            self._on_map_read(answer)

    def _on_map_read(self, answer: object) -> None:
        if isinstance(answer, StreamPage):
            self.apply_map(map_in(answer))

    def committed(self, commit: int) -> None:
        """Handle a commit in the control partition, which may contain a newer map."""
        self._late_commit = 0
        try:
            newest = map_in(self._pages.read_stream(NEWEST, self.map.control, commit))
        except NotFound:  # the founding map has not been changed yet
            return
        except Corrupt as error:  # `_catch_up` fetches the map from a peer
            self._host.quarantine(self.map.control, error)
            return
        except Unavailable:
            self._late_commit = commit
            return
        if not self.apply_map(newest):
            self._late_commit = commit

    def apply_map(self, newest: ClusterMap) -> bool:
        """Apply a committed map, unless a newer one is known. Returns False if it cannot be stored now.
        This is the only source of maps for a node whose replica of the control partition is corrupt."""
        if newest.version > self.map.version:
            try:
                self._remember(newest)
            except Unavailable:
                return False
            self._adopt(newest)
        return True

    def _adopt(self, newest: ClusterMap) -> None:
        before, self.map = self.map, newest
        self.machines = newest.machines()
        self._log.info("applying a new cluster map", version=newest.version, members=len(newest.members))
        if newest.member(self._node_id) is None:
            self._left(
                f"version {newest.version} of the cluster map no longer contains node {self._node_id}"
            )
            return
        self._host.adopt(newest, _renewed(before, newest))
        self._create_replicas()

    def _create_replicas(self) -> None:
        """Create the replicas that the map assigns to this node and that it lacks."""
        missing = [p for p in range(self.map.control + 1) if p not in self._local.kept]
        self._is_behind = not self._replace(missing)

    def host_repaired(self) -> None:
        """Serve the sole replicas again whose corrupt index the store has rebuilt."""
        for state in self._damage.release_repaired(self._node_id, self._local.kept):
            self._host.host(state, self._local.kept[state.partition])
            self._log.info("a damaged partition was repaired; serving it again", partition=state.partition)

    def released(self, partitions: Iterable[int]) -> None:
        """Note that these replicas have left their Raft groups, whose voters are now those in the map."""
        self._released.update({partition: self.map.nodes_of(partition) for partition in partitions})

    def unused(self) -> dict[int, tuple[str, ...]]:
        """The replicas that serve nothing, by partition.

        A released replica maps to the nodes that voted when it was released, and a corrupt one to an empty
        tuple. A replica with events that a forced recovery gave up is not included: only an operator
        discards it.
        """
        damaged = {
            partition: ()
            for partition, reason in self._damage.found.items()
            if partition in self._local.kept
            and (partition == self.map.control or not reason.startswith(SURPLUS))
        }
        return {**self._released, **damaged}

    def erase(self, partitions: Collection[int]) -> None:
        """Erase these unused replicas, and create new ones where the map asks for them. Only `Eraser` calls
        this, and it repeats the call if storage is unavailable."""
        assert self.unused().keys() >= set(partitions), "a replica in use is never erased"
        if partitions:
            self._replace(partitions)

    def _replace(self, partitions: Collection[int]) -> bool:
        """Replace each partition with an empty replica or none, as the map says. False if storage is
        unavailable."""
        new = {p: number for p in partitions if (number := self._number_to_begin(p)) is not None}
        gone = [p for p in partitions if p not in new and p in self._local.kept]
        try:
            self._local.give_up(gone)
            self._forget(gone)
            if gone:
                self._log.info("dropped replicas that have moved to other nodes", partitions=sorted(gone))
            for partition in new.keys() - self._local.kept.keys():
                self._store.load(partition)  # a first load may need the server, and must not fail below
            self._local.begin(new)
        except Unavailable:
            return False
        self._forget(new)
        copied = self._copy(new)
        for partition, generation in new.items():
            if partition not in copied:
                self._host.host(self._store.load(partition), generation)
        if new:
            self._log.info("created new replicas", partitions=sorted(new))
        return True

    def _forget(self, erased: Iterable[int]) -> None:
        for partition in erased:
            self._released.pop(partition, None)
            if partition in self._damage.found:
                self._damage.replica_replaced(partition)

    def _number_to_begin(self, partition: int) -> int | None:
        """The number for a new local replica of the partition, or None if this node should have none."""
        named, kept = self.map.generation_at(partition, self._node_id), self._local.kept.get(partition)
        if named is None and partition == self.map.control:
            # A non-voter still replicates the map. The map assigns it no number, so it chooses one.
            named = max(self.map.new_generation, (kept or 0) + 1)
        return None if named is None else self.map.generation_to_begin(named, kept)


def _renewed(before: ClusterMap, newest: ClusterMap) -> list[str]:
    """The members whose data directory has changed between the two maps."""
    return [
        member.id
        for member in newest.members
        if (known := before.member(member.id)) is not None
        and known.replica_id
        and known.replica_id != member.replica_id
    ]
