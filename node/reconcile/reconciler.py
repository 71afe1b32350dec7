"""Takes up each new version of the cluster map: peers, and which partitions this node keeps.

The map comes like any event: the control partition commits it, here as everywhere, and the newest one
counts. What follows is done in an order that a crash may interrupt anywhere: first the map is written
down, then the core and the links go by it, then new copies begin. A start finds the map, the copies, and
the rest to do.

No map erases a copy. One that the map gives to others votes until its own log says that it is out
(`Ready.released`). A released or damaged copy stays on the disk until `eraser` knows of an intact one."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Protocol

from structlog.typing import FilteringBoundLogger

from allsource.cluster.consensus.validation import SURPLUS
from allsource.cluster.membership.cluster_map import CONTROL_STREAM, ClusterMap
from allsource.cluster.protocol.requests import ReadStream, StreamPage
from allsource.node.reconcile.local_replicas import LocalReplicas
from allsource.storage.model.errors import Corrupt, DiskFull, NotFound
from allsource.storage.model.log import PartitionState

NEWEST = ReadStream(CONTROL_STREAM, limit=1, forward=False)
"""Asks for the newest version of the map."""
LOOKS_BEHIND = 20
"""So often in a row a peer must be ahead until it is asked: with the default heartbeat, for 2 s."""


def map_in(page: StreamPage) -> ClusterMap:
    """The map that `NEWEST` found."""
    return ClusterMap.decode(page.events()[0].data)


class Host(Protocol):
    """The part of `Driver` that changes what the core keeps."""

    def adopt(self, newest: ClusterMap, renewed: Collection[str]) -> None: ...

    def host(self, state: PartitionState, copy: int) -> None: ...

    def quarantine(self, partition: int, error: Corrupt) -> None: ...


class Pages(Protocol):
    """The part of `Pages` that finds the map."""

    def read_stream(self, request: ReadStream, partition: int, bound: int) -> StreamPage: ...


class Store(Protocol):
    """The part of `Storage` that new copies begin with."""

    def load(self, partition: int) -> PartitionState: ...


class Damage(Protocol):
    """The part of `DamagedPartitions` that says which copies here are damaged, and hears of new ones."""

    found: dict[int, str]

    def mended(self, partition: int) -> None: ...


class Reconciler:
    """See the module's page."""

    def __init__(
        self,
        node_id: str,
        present: ClusterMap,
        copies: LocalReplicas,
        store: Store,
        host: Host,
        pages: Pages,
        damage: Damage,
        log: FilteringBoundLogger,
        *,
        ahead: Callable[[int], str | None],
        ask: Callable[[str, ReadStream, Callable[[object], None]], None],
        remember: Callable[[ClusterMap], None],
        left: Callable[[str], None],
    ) -> None:
        """`present`: the map that this node goes by. `damage`: of the copies here. `ahead` names a peer who
        goes by a newer map than this version, if one is known, and `ask` puts a question to it. `remember`
        writes a newer map down, and has the links go by it. `left` is told, with the reason, when this
        node is no member any more."""
        self.map = present
        self._node_id = node_id
        self._copies = copies
        self._store = store
        self._host = host
        self._pages = pages
        self._damage = damage
        self._log = log
        self._ahead = ahead
        self._ask = ask
        self._remember = remember
        self._left = left
        self._late_commit = 0
        """Up to where the control partition was committed when a newer map could not be written down."""
        self._is_behind = True
        """Whether there may be copies to begin with."""
        self._released: dict[int, tuple[str, ...]] = {}
        self._looks_behind = 0
        """How often in a row a peer went by a newer map."""

    def copy_of(self, partition: int) -> int | None:
        """Which copy of the partition this node keeps, in order or not; None if it keeps none."""
        return self._copies.kept.get(partition)

    def look(self) -> None:
        """Go on with what a crash, or a full disk, has left undone. To be called now and then."""
        if self._late_commit:
            self.committed(self._late_commit)
        if self._is_behind:
            self._begin_copies()
        self._catch_up()

    def _catch_up(self) -> None:
        """Where the newer map does not come by itself, ask who goes by it. A node that was away for long
        may know none of those who lead the control partition by now, and refuse them."""
        peer = self._ahead(self.map.version)
        self._looks_behind = self._looks_behind + 1 if peer is not None else 0
        if peer is not None and self._looks_behind % LOOKS_BEHIND == 0:
            self._ask(peer, NEWEST._replace(local=True), self._told)

    def _told(self, answer: object) -> None:
        if isinstance(answer, StreamPage):
            self.heard(map_in(answer))

    def committed(self, commit: int) -> None:
        """The control partition has committed something: perhaps a newer map."""
        self._late_commit = 0
        try:
            newest = map_in(self._pages.read_stream(NEWEST, self.map.control, commit))
        except NotFound:  # nobody has changed the founding map yet
            return
        except Corrupt as error:  # the others have it whole, and say so (`_catch_up`)
            self._host.quarantine(self.map.control, error)
            return
        if not self.heard(newest):
            self._late_commit = commit

    def heard(self, newest: ClusterMap) -> bool:
        """Go by this map, which is committed, unless a newer one is known; False if there is no room to
        write it down. A node whose copy of the control partition is damaged hears of it from the others
        alone."""
        if newest.version > self.map.version:
            try:
                self._remember(newest)
            except DiskFull:
                return False
            self._adopt(newest)
        return True

    def _adopt(self, newest: ClusterMap) -> None:
        before, self.map = self.map, newest
        self._log.info("goes by a new cluster map", version=newest.version, members=len(newest.members))
        if newest.member(self._node_id) is None:
            self._left(f"version {newest.version} of the cluster map has no node {self._node_id} any more")
            return
        self._host.adopt(newest, _renewed(before, newest))
        self._begin_copies()

    def _begin_copies(self) -> None:
        """Begin the partitions that the map gives to this node and of which it has no copy."""
        missing = [p for p in range(self.map.control + 1) if p not in self._copies.kept]
        self._is_behind = not self._replace(missing)

    def released(self, partitions: Iterable[int]) -> None:
        """These copies are out of their groups, whose voters are now the replicas in the map."""
        self._released.update({partition: self.map.nodes_of(partition) for partition in partitions})

    def unused(self) -> dict[int, tuple[str, ...]]:
        """The copies that serve nothing, by partition. The value of a released copy is the nodes that voted
        when it was released; that of a damaged copy is empty. A copy with events that a forced recovery
        gave up is not among them: only an operator discards it."""
        damaged = {
            partition: ()
            for partition, reason in self._damage.found.items()
            if partition in self._copies.kept
            and (partition == self.map.control or not reason.startswith(SURPLUS))
        }
        return {**self._released, **damaged}

    def erase(self, partitions: Collection[int]) -> None:
        """Erase these unused copies, and begin new ones where the map asks for them. For `eraser` alone,
        which repeats the call if the disk has no room."""
        assert self.unused().keys() >= set(partitions), "a copy that serves is never erased"
        if partitions:
            self._replace(partitions)

    def _replace(self, partitions: Collection[int]) -> bool:
        """Hold what the map asks for, an empty copy or none, of these partitions. False: no room."""
        new = {p: number for p in partitions if (number := self._number_to_begin(p)) is not None}
        gone = [p for p in partitions if p not in new and p in self._copies.kept]
        try:
            self._copies.give_up(gone)
            self._forget(gone)
            if gone:
                self._log.info("gave up partitions that others keep now", partitions=sorted(gone))
            self._copies.begin(new)
        except DiskFull:
            return False
        self._forget(new)
        for partition, copy in new.items():
            self._host.host(self._store.load(partition), copy)
        if new:
            self._log.info("begins to keep partitions", partitions=sorted(new))
        return True

    def _forget(self, erased: Iterable[int]) -> None:
        for partition in erased:
            self._released.pop(partition, None)
            if partition in self._damage.found:
                self._damage.mended(partition)

    def _number_to_begin(self, partition: int) -> int | None:
        """The number that a new copy of the partition has here; None if this node is to keep none."""
        named, kept = self.map.copy_at(partition, self._node_id), self._copies.kept.get(partition)
        if named is None and partition == self.map.control:
            # Who does not vote about the map follows it. No version gives it a number, so it takes one.
            named = max(self.map.copy_number, (kept or 0) + 1)
        return None if named is None else self.map.copy_to_begin(named, kept)


def _renewed(before: ClusterMap, newest: ClusterMap) -> list[str]:
    """The members that come with another data directory than the one that went by their name."""
    return [
        member.id
        for member in newest.members
        if (known := before.member(member.id)) is not None
        and known.replica_id
        and known.replica_id != member.replica_id
    ]
