"""Which nodes may join and which are rejected. A node that has lost its Raft state must not vote."""

import itertools
from dataclasses import replace

import pytest

from allsource.cluster.membership import changes
from allsource.cluster.membership.cluster_map import ClusterMap, Member, MemberState
from allsource.cluster.protocol.incarnations import NOT_A_MEMBER, REMOVED, Start
from allsource.node.bootstrap.join_state import Bootstrap, JoinState
from allsource.node.reconcile.controller import Change
from allsource.node.reconcile.local_replicas import LocalReplicas
from allsource.storage.memory import MemoryStorage
from tests.node.maps import founded_by

MEMBERS = ("n1", "n2", "n3")


def start(storage: MemoryStorage, node_id: str = "n1", members: tuple[str, ...] = MEMBERS) -> Bootstrap:
    identity = storage.identity
    return Bootstrap(
        storage, node_id, identity.replica_id, founded_by(*members), incarnation=identity.incarnation
    )


def of(replica_id: str, incarnation: int = 1) -> Start:
    return Start(replica_id, incarnation, replica_id.encode().ljust(16, b"."))


def run_handshake(bootstrap: Bootstrap, peer: str, start: Start) -> bool:
    """Run a complete outgoing handshake. Return True if it allows the node to start serving."""
    bootstrap.remember(peer, start)
    return bootstrap.peer_accepted(peer)


def test_a_sole_member_is_bootstrapped_immediately() -> None:
    assert start(MemoryStorage(), members=("n1",)).join_state is JoinState.ADMITTED


def test_a_node_is_bootstrapped_permanently_once_it_has_met_all_peers() -> None:
    storage = MemoryStorage()
    bootstrap = start(storage)
    assert bootstrap.missing() == ["n2", "n3"]
    assert not run_handshake(bootstrap, "n3", of("r3"))
    assert not run_handshake(bootstrap, "n3", of("r3"))
    assert bootstrap.missing() == ["n2"]
    assert run_handshake(bootstrap, "n2", of("r2")), "this meeting formed the cluster"
    assert bootstrap.join_state is JoinState.ADMITTED
    assert not run_handshake(bootstrap, "n2", of("r2")), "only once"
    again = start(storage)
    assert again.join_state is JoinState.ADMITTED
    assert again.missing() == []


def test_handshakes_are_remembered_across_a_restart() -> None:
    storage = MemoryStorage()
    run_handshake(start(storage), "n2", of("r2"))
    storage.crash()
    again = start(storage)
    assert again.remembered() == {"n2": of("r2")}
    assert again.missing() == ["n3"]


def test_the_newest_start_of_a_peer_is_remembered() -> None:
    storage = MemoryStorage()
    bootstrap = start(storage)
    bootstrap.remember("n2", of("r2"))
    bootstrap.remember("n2", of("r2", 2))
    assert bootstrap.remembered() == start(storage).remembered() == {"n2": of("r2", 2)}


def test_unknown_peers_are_not_recorded() -> None:
    bootstrap = start(MemoryStorage())
    assert not run_handshake(bootstrap, "n9", of("r9"))
    assert bootstrap.remembered() == {}


def test_every_start_has_a_nonce_that_its_directory_keeps_permanently() -> None:
    storage = MemoryStorage()
    nonces = {}
    for incarnation in (1, 2, 3):
        nonces[incarnation] = start(storage).nonce_of(incarnation)
        storage.crash()
    last = start(storage)
    assert {number: last.nonce_of(number) for number in nonces} == nonces
    assert len({*nonces.values(), last.nonce_of(4)} - {None}) == 4
    assert last.nonce_of(5) is None


def test_a_node_rejected_as_stale_waits_until_that_peer_accepts_it() -> None:
    storage = MemoryStorage()
    bootstrap = start(storage)
    run_handshake(bootstrap, "n2", of("r2"))
    run_handshake(bootstrap, "n3", of("r3"))
    bootstrap.doubt("n2", "it is an older copy")
    storage.crash()
    again = start(storage)
    assert again.join_state is not JoinState.ADMITTED
    assert again.missing() == ["n2"]
    assert again.doubts() == {"n2": "it is an older copy"}
    assert not run_handshake(again, "n3", of("r3")), "another one's word does not count"
    assert run_handshake(again, "n2", of("r2"))
    assert start(storage).join_state is JoinState.ADMITTED


def test_an_unknown_peer_cannot_mark_the_node_as_stale() -> None:
    bootstrap = start(MemoryStorage(), members=("n1",))
    bootstrap.doubt("n9", "it is an older copy")
    assert bootstrap.join_state is JoinState.ADMITTED


def formed(storage: MemoryStorage) -> Bootstrap:
    """Node n1, after handshakes with the other two nodes."""
    bootstrap = start(storage)
    run_handshake(bootstrap, "n2", of("r2"))
    run_handshake(bootstrap, "n3", of("r3"))
    assert bootstrap.join_state is JoinState.ADMITTED
    return bootstrap


def test_a_bootstrapped_node_uses_the_map_and_not_a_changed_config_file() -> None:
    storage = MemoryStorage()
    founded = formed(storage).map
    again = start(storage, members=("n1", "n2", "n3", "n4"))
    assert again.join_state is JoinState.ADMITTED
    assert again.map == founded
    assert list(again.addresses) == ["n1", "n2", "n3"]


def test_a_founder_hosts_its_replicas_of_the_founding_map_and_the_control_partition() -> None:
    storage = MemoryStorage(node_id="n4")
    five = ("n1", "n2", "n3", "n4", "n5")
    bootstrap = start(storage, "n4", five)
    for peer in ("n1", "n2", "n3", "n5"):
        run_handshake(bootstrap, peer, of(peer))
    given = {p: 0 for p, row in enumerate(founded_by(*five).replicas) if "n4" in row}
    assert len(given) in (5, 6)  # of 24 replicas, plus the control partition
    assert LocalReplicas(storage, 9).kept == given


def without(map_: ClusterMap, node: str, replica_id: str) -> ClusterMap:
    members = tuple(member for member in map_.members if member.id != node)
    return replace(map_, version=map_.version + 1, members=members, removed={replica_id: map_.version + 1})


def test_a_removed_directory_is_rejected_and_another_may_join() -> None:
    storage = MemoryStorage()
    bootstrap = formed(storage)
    assert bootstrap.refusal_of("n2", "r2") is None
    waits = Member("n2", "127.0.0.1", 1, 1, state=MemberState.JOINING)
    gone = without(bootstrap.map, "n2", "r2")
    replaced = replace(gone, members=(*gone.members, waits))
    bootstrap.adopt(replaced)
    storage.crash()
    for known in (bootstrap, start(storage)):
        assert known.remembered() == {"n3": of("r3")}
        assert refused(known, "n2", "r2") == REMOVED
        assert refused(known, "n2", "r2b") == NOT_A_MEMBER, "it has to join first"
        assert refused(known, "n9", "r9") == NOT_A_MEMBER
    joined = replace(replaced, version=2, members=(*gone.members, replace(waits, replica_id="r2b")))
    bootstrap.adopt(joined)
    assert bootstrap.refusal_of("n2", "r2b") is None
    assert refused(bootstrap, "n2", "r2c") == "identity_changed"


def test_a_node_that_joins_forgets_another_wiped_node_that_it_has_met():
    storage = MemoryStorage()
    bootstrap = start(storage)
    bootstrap.remember("n2", of("wiped"))
    bootstrap.remember("n3", of("r3"))
    ids = {"n1": storage.identity.replica_id, "n2": "r2", "n3": "r3"}
    bootstrap.on_admitted(changes.with_replica_ids(bootstrap.map, ids))
    storage.crash()
    assert bootstrap.remembered() == start(storage).remembered() == {"n3": of("r3")}


@pytest.mark.parametrize(
    "change",
    [
        lambda now: changes.settle(changes.leave(now, "n2")),
        lambda now: changes.take_out(now, "n2", living={"n1", "n3"}),
        lambda now: changes.replace(now, "n2", living={"n1", "n3"}),
    ],
    ids=["drained", "dead", "replaced"],
)
def test_a_founder_removed_by_the_first_change_is_notified(change: Change) -> None:
    """Guards against a first change that arrives before the map records the founders' directories. The
    drained node would never learn of its removal, and no new directory could replace a lost one."""
    storage = MemoryStorage()
    bootstrap = formed(storage)
    storage.crash()
    assert start(storage).map == bootstrap.map
    bootstrap.adopt(change(bootstrap.map))
    assert refused(bootstrap, "n2", "r2") == REMOVED
    assert bootstrap.remembered() == {"n3": of("r3")}


def test_a_founding_map_stored_by_an_earlier_version_gets_the_directories() -> None:
    storage = MemoryStorage()
    founded = formed(storage).map
    storage.put_meta({"map": founded_by(*MEMBERS).encode()})
    assert start(storage).map == founded


@pytest.mark.parametrize(
    "change",
    [
        lambda now: replace(now, version=1),
        lambda now: changes.replace(now, "n2", living={"n1", "n3"}),
        lambda now: changes.take_out(now, "n2", living={"n1", "n3"}),
    ],
    ids=["written down", "replaced", "dead"],
)
def test_a_directory_that_the_map_does_not_name_is_forgotten(change: Change) -> None:
    """n2 is wiped during bootstrap, so n3 and this node know different directories for it. Guards against
    removing only the one that n3 knows, after which this node would reject every successor."""
    storage = MemoryStorage()
    bootstrap = formed(storage)
    theirs = changes.with_replica_ids(
        bootstrap.map, {"n1": storage.identity.replica_id, "n2": "r2a", "n3": "r3"}
    )
    bootstrap.adopt(change(theirs))
    assert bootstrap.remembered() == {"n3": of("r3")}
    bootstrap.adopt(changes.with_replica_ids(replace(theirs, version=5), {"n2": "r2b", "n3": "r3"}))
    assert bootstrap.remembered() == {"n3": of("r3")}


def test_the_set_of_founders_never_changes() -> None:
    storage = MemoryStorage()
    bootstrap = formed(storage)
    bootstrap.adopt(without(bootstrap.map, "n2", "r2"))
    assert tuple(bootstrap.founders) == tuple(start(storage, members=("n1", "n3")).founders) == MEMBERS


def refused(bootstrap: Bootstrap, peer: str, replica_id: str) -> str:
    refusal = bootstrap.refusal_of(peer, replica_id)
    return refusal.code if refusal is not None else ""


def test_a_removed_node_no_longer_participates() -> None:
    storage = MemoryStorage()
    bootstrap = formed(storage)
    bootstrap.adopt(without(bootstrap.map, "n1", storage.identity.replica_id))
    assert bootstrap.join_state is start(storage).join_state is JoinState.REMOVED


def test_an_admitted_node_participates_without_any_handshake() -> None:
    storage = MemoryStorage(node_id="n4")
    bootstrap = start(storage, "n4", ("n1", "n4"))
    assert bootstrap.join_state is JoinState.FORMING
    founding = founded_by(*MEMBERS)
    member = Member("n4", "127.0.0.1", 1, 1, replica_id=storage.identity.replica_id)
    bootstrap.on_admitted(replace(founding, version=3, members=(*founding.members, member)))
    assert bootstrap.join_state is start(storage, "n4").join_state is JoinState.ADMITTED
    assert LocalReplicas(storage, 9).kept == {}, "it founded nothing"


def test_a_node_configured_to_join_founds_no_cluster() -> None:
    storage = MemoryStorage()
    bootstrap = Bootstrap(
        storage, "n1", storage.identity.replica_id, founded_by("n1"), incarnation=1, joins=True
    )
    assert bootstrap.join_state is JoinState.FORMING


def test_a_node_that_has_asked_to_join_never_founds_a_cluster() -> None:
    """It may crash before it learns that it was admitted. Its peers then accept it like a founder."""
    storage = MemoryStorage()
    start(storage).join()
    storage.crash()
    again = start(storage)
    assert again.joins
    assert not run_handshake(again, "n2", of("r2"))
    assert not run_handshake(again, "n3", of("r3"))
    assert (again.join_state, LocalReplicas(storage, 9).kept) == (JoinState.FORMING, {})


class Handshakes:
    """All members, and the handshake rule: each side rejects an id other than the one it remembers."""

    def __init__(self) -> None:
        self.storages: dict[str, MemoryStorage] = {}
        self.nodes: dict[str, Bootstrap] = {}
        for node in MEMBERS:
            self.wipe(node)

    def wipe(self, node: str) -> None:
        self.storages[node] = MemoryStorage()
        self.nodes[node] = start(self.storages[node], node)

    def dial(self, one: str, other: str) -> bool:
        for here, there in ((one, other), (other, one)):
            remembered = self.nodes[here].remembered().get(there)
            if remembered not in (None, of(self.replica_id(there))):
                return False
        self.nodes[other].remember(one, of(self.replica_id(one)))
        run_handshake(self.nodes[one], other, of(self.replica_id(other)))
        return True

    def dial_all(self) -> None:
        for one, other in itertools.permutations(MEMBERS, 2):
            self.dial(one, other)

    def replica_id(self, node: str) -> str:
        return self.storages[node].identity.replica_id


def test_a_wiped_node_never_bootstraps_again() -> None:
    cluster = Handshakes()
    cluster.dial_all()
    cluster.wipe("n2")
    cluster.dial_all()
    assert cluster.nodes["n2"].join_state is not JoinState.ADMITTED
    assert cluster.nodes["n2"].missing() == ["n1", "n3"]


@pytest.mark.parametrize("order", list(itertools.permutations(itertools.permutations(MEMBERS, 2), 3))[::7])
def test_a_wiped_node_that_may_have_voted_is_detected(order: tuple[tuple[str, str], ...]) -> None:
    """After any few handshakes, two bootstrapped nodes can form a quorum. If one of them is wiped, it
    cannot bootstrap again, in any order of later handshakes."""
    cluster = Handshakes()
    for one, other in order:
        cluster.dial(one, other)
    for node in MEMBERS:
        for other in MEMBERS:
            if node != other:
                cluster.dial(node, other)
        if sum(bootstrap.join_state is JoinState.ADMITTED for bootstrap in cluster.nodes.values()) == 2:
            break
    able = [node for node, bootstrap in cluster.nodes.items() if bootstrap.join_state is JoinState.ADMITTED]
    assert len(able) >= 2
    cluster.wipe(able[0])
    cluster.dial_all()
    assert cluster.nodes[able[0]].join_state is not JoinState.ADMITTED
