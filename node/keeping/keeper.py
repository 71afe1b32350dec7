"""Takes up each new version of the cluster map: peers, and which partitions this node keeps.

The map comes like any event: the control partition commits it, here as everywhere, and the newest one
counts. What follows is done in an order that a crash may interrupt anywhere: first the map is written
down, then the core and the links go by it, then new copies begin. A start finds the map, the copies, and
the rest to do.

A copy that this node has, and the map gives to others, is not dropped for that: it votes until its own log
says that it is out (`Ready.released`). Only a damaged copy, which has no voice any more, is replaced at
once."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Protocol

from structlog.typing import FilteringBoundLogger

from allsource.cluster.membership.cluster_map import CONTROL_STREAM, ClusterMap
from allsource.cluster.protocol.requests import ReadStream, StreamPage
from allsource.node.formation.copies import Copies
from allsource.storage.model.errors import Corrupt, DiskFull, NotFound
from allsource.storage.model.log import PartitionState

NEWEST = ReadStream(CONTROL_STREAM, limit=1, forward=False)
"""Asks for the newest version of the map."""
LOOKS_BEHIND = 20
"""So often in a row a peer must be ahead until it is asked: with the default heartbeat, for 2 s."""
LOOKS_KEPT = 20
"""So long what copies held stays when they are over. While members come and go a copy is over every few
moments, and whenever something is erased the whole node waits for its disk."""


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


class Keeper:
    """See the module's page."""

    def __init__(
        self,
        node_id: str,
        present: ClusterMap,
        copies: Copies,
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
        """Whether there may be copies to begin with, or to give up."""
        self._given_up: set[int] = set()
        """The copies that are over, and not erased yet."""
        self._looks_kept = 0
        self._looks_behind = 0
        """How often in a row a peer went by a newer map."""

    def copy_of(self, partition: int) -> int | None:
        """Which copy of the partition this node keeps, in order or not; None if it keeps none."""
        return self._copies.kept.get(partition)

    def look(self) -> None:
        """Go on with what a crash, or a full disk, has left undone. To be called now and then."""
        if self._late_commit:
            self.committed(self._late_commit)
        self._looks_kept = self._looks_kept + 1 if self._given_up else 0
        if self._is_behind or self._looks_kept >= LOOKS_KEPT or self.map.control in self._damage.found:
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
        """Begin with the partitions that the map gives to this node, as far as there is room for the
        copy."""
        kept = {p: copy for p, copy in self._copies.kept.items() if p not in self._given_up}
        new = {
            partition: self.map.copy_to_begin(copy, self._copies.kept.get(partition))
            for partition, copy in self._wanted(kept)
            if kept.get(partition) != copy and (partition not in kept or partition in self._damage.found)
        }
        try:
            self._copies.give_up(self._given_up)
            self._copies.begin(new)
        except DiskFull:
            self._is_behind = True
            return
        self._is_behind = False
        for partition in self._given_up.union(new).intersection(self._damage.found):
            self._damage.mended(partition)
        if self._given_up:
            self._log.info("gave up partitions that others keep now", partitions=sorted(self._given_up))
            self._given_up.clear()
        if not new:
            return
        for partition, copy in new.items():
            self._host.host(self._store.load(partition), copy)
        self._log.info("begins to keep partitions", partitions=sorted(new))

    def _wanted(self, kept: Mapping[int, int]) -> Iterator[tuple[int, int]]:
        """The partitions that the map gives to this node, each with the number of its copy."""
        control = self.map.control
        for partition in range(control + 1):
            copy = self.map.copy_at(partition, self._node_id)
            if copy is not None:
                yield partition, copy
            elif partition == control and (control not in kept or control in self._damage.found):
                # Who does not vote about the map follows it. No version gives it a number, so it takes one.
                yield control, max(self.map.copy_number, kept.get(control, 0) + 1)

    def released(self, partitions: Iterable[int]) -> None:
        """These copies are out of their groups. What they held is erased before long; at once where a new
        copy is to take its place."""
        self._given_up.update(partitions)
        if any(partition in self._given_up for partition, _ in self._wanted({})):
            self._begin_copies()


def _renewed(before: ClusterMap, newest: ClusterMap) -> list[str]:
    """The members that come with another data directory than the one that went by their name."""
    return [
        member.id
        for member in newest.members
        if (known := before.member(member.id)) is not None
        and known.replica_id
        and known.replica_id != member.replica_id
    ]
