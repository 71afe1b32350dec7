"""A reconciler with stubs for everything that it acts on."""

from typing import Any

import structlog

from allsource.cluster.membership.cluster_map import MAP_TYPE, ClusterMap
from allsource.cluster.protocol.requests import ChunkSlice, PassOn, ReadStream, StreamPage
from allsource.node.reconcile.reconciler import MapPeers, Reconciler
from allsource.storage.model.chunks import pack_events
from allsource.storage.model.errors import Corrupt, DiskFull, NotFound, NotOwner, Unavailable
from allsource.storage.model.events import NewEvent
from tests.node.maps import founded_by


class Case:
    """n1 in a four-node cluster with eight partitions. `told` records the reconciler's calls."""

    def __init__(self) -> None:
        self.founding = founded_by("n1", "n2", "n3", "n4")
        self.newest: ClusterMap | None = None
        self.told: list[Any] = []
        self.kept = {p: 0 for p in range(9) if "n1" in self.founding.replicas[p]}
        self.found: dict[int, str] = {}
        self.fault: Corrupt | Unavailable | None = None
        self.is_full = False
        self.refusal: Unavailable = DiskFull("no room")
        """What a write raises while `is_full`."""
        self.peers, self.refusing = ["n2"], set()
        self.peers_vote = True
        self.reconciler = Reconciler(
            "n1",
            self.founding,
            self,  # type: ignore[arg-type]
            self,  # type: ignore[arg-type]
            self,  # type: ignore[arg-type]
            self,
            self,
            structlog.wrap_logger(None, processors=[lambda *_: ""]),
            peers=MapPeers(
                ahead=lambda version: (
                    self.peers if self.newest is not None and self.newest.version > version else []
                ),
                ask=self.ask,
            ),
            remember=self.remember,
            left=lambda reason: self.told.append("left"),
            copy=lambda partitions: (),
        )

    def ask(self, peer: str, question: ReadStream | PassOn, reply: Any) -> None:
        self.told.append(("ask", peer))
        if peer in self.refusing:
            return
        if isinstance(question, PassOn):
            reply(self.read_stream(question.request, 8, 1))
            return
        assert question.local, "whoever leads may not be known"
        reply(self.read_stream(question, 8, 1) if self.peers_vote else NotOwner("not a voter"))

    def remember(self, newest: ClusterMap) -> None:
        if self.is_full:
            raise self.refusal
        self.told.append(("remember", newest.version))

    # -- `ReadBackResult`

    def begin(self, copies: dict[int, int]) -> None:
        if self.is_full:
            raise self.refusal
        self.kept.update(copies)
        if copies:
            self.told.append(("begin", copies))

    def give_up(self, partitions: set[int]) -> None:
        for partition in partitions:
            del self.kept[partition]
        if partitions:
            self.told.append(("give up", sorted(partitions)))

    # -- `Store`, `Host`, `Damage`, `Pages`

    def load(self, partition: int) -> str:
        return f"state of {partition}"

    def adopt(self, newest: ClusterMap, renewed: list[str]) -> None:
        self.told.append(("adopt", newest.version))

    def host(self, state: str, copy: int) -> None:
        self.told.append(("host", state, copy))

    def quarantine(self, partition: int, error: Corrupt) -> None:
        self.told.append(("quarantine", partition, error))

    def replica_replaced(self, partition: int) -> None:
        self.found.pop(partition)

    def read_stream(self, request: ReadStream, partition: int, bound: int) -> StreamPage:
        assert partition == 8
        if self.fault is not None:
            raise self.fault
        if self.newest is None:
            raise NotFound("no map")
        (chunk,) = pack_events([NewEvent(MAP_TYPE, self.newest.encode())], compress=False)
        run = ChunkSlice("$cluster", self.newest.version, 1, 0, 1, 0, 1, chunk)
        return StreamPage("$cluster", 8, self.newest.version, 1, 1, 0, False, (run,))

    def commit(self, newest: ClusterMap | None) -> list[Any]:
        """Return the reconciler's actions when the control partition commits this map."""
        self.newest = newest
        self.told.clear()
        self.reconciler.committed(1)
        return self.told
