"""A founding without some nodes: who may agree to it, and that an agreement alone founds nothing."""

from itertools import combinations

import pytest
import structlog

from allsource.cluster.membership import changes
from allsource.cluster.membership.founding import FounderState, founded_without, founding_id
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.incarnations import NOT_A_MEMBER, NOT_AGREED, Start
from allsource.cluster.protocol.origin import Origin
from allsource.node.bootstrap.join_state import Bootstrap, JoinState
from allsource.node.bootstrap.origins import Origins
from allsource.node.bootstrap.partial_founding import PartialFounding
from allsource.storage.memory import MemoryStorage
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.identity import Identity
from allsource.storage.model.recovery.forced import RESTORED
from tests.node.maps import founded_by

MEMBERS = ("n1", "n2", "n3")


class Founder:
    """One start of n1."""

    def __init__(self, storage: MemoryStorage | None = None) -> None:
        self.storage = storage or MemoryStorage()
        identity, log = self.storage.identity, structlog.get_logger()
        me = Identity(identity.cluster_id, "n1", identity.replica_id, identity.incarnation)
        self.replica_id = me.replica_id
        self.bootstrap = Bootstrap(
            self.storage, me.node_id, me.replica_id, founded_by(*MEMBERS), incarnation=me.incarnation
        )
        self.founding = PartialFounding(self.bootstrap, me, log, reconnect=lambda: None)
        self.origins = Origins(
            self.bootstrap,
            me,
            log,
            join=lambda addresses: None,
            stop=pytest.fail,
            disconnect=lambda peers_too: None,
            is_connected=lambda peer: True,
            has_no_events=lambda: True,
            describe_empty=lambda: None,
        )

    def meet(self, peer: str) -> Founder:
        self.bootstrap.remember(peer, Start(f"directory of {peer}", 1, bytes(16)))
        self.bootstrap.peer_accepted(peer)
        return self

    def agree(self, *without: str) -> Founder:
        self.founding.agree(without, self.replica_id)
        return self


def test_any_two_allowed_groups_of_founders_share_a_node() -> None:
    names = [f"n{number}" for number in range(1, 8)]
    founding, allowed = founded_by(*names), []
    for missing in (set(some) for count in range(8) for some in combinations(names, count)):
        try:
            founded_without(founding, missing)
        except InvalidRequest:
            continue
        allowed.append(set(names) - missing)
    assert len(allowed) >= len(names)
    assert all(first & second for first, second in combinations(allowed, 2))


@pytest.mark.parametrize("without", [(), ("n9",), ("n1",), ("n2", "n3")])
def test_a_wrong_list_of_missing_nodes_is_refused(without: tuple[str, ...]) -> None:
    founder = Founder().meet("n2")
    with pytest.raises(InvalidRequest):
        founder.agree(*without)
    assert founder.bootstrap.map == founded_by(*MEMBERS)


def test_a_node_agrees_only_for_its_own_directory_and_after_it_has_met_the_others() -> None:
    founder = Founder()
    assert founder.founding.status(["n3"]).unmet == ("n2",)
    with pytest.raises(InvalidRequest):
        founder.agree("n3")
    with pytest.raises(InvalidRequest):
        founder.meet("n2").founding.agree(["n3"], "the directory before the wipe")
    assert founder.founding.status(["n3"]).state is FounderState.READY


def test_a_node_that_was_wiped_restored_or_told_to_join_does_not_agree() -> None:
    restored = MemoryStorage()
    restored.put_meta({RESTORED: b"digest"})
    wiped, joining = Founder(), Founder()
    wiped.bootstrap.record_conflict("another founding id", "n3 knows another directory")
    joining.bootstrap.join()
    for founder in (wiped, joining, Founder(restored)):
        with pytest.raises(InvalidRequest):
            founder.meet("n2").agree("n3")


def test_an_agreement_survives_a_crash_and_excludes_every_other_founding() -> None:
    storage = Founder().meet("n2").agree("n3").storage
    storage.crash()
    founder = Founder(storage)
    assert founder.agree("n3").founding.status(["n3"]).state is FounderState.AGREED
    with pytest.raises(InvalidRequest):
        founder.agree("n2")
    refusal = founder.bootstrap.refusal_of("n3", "directory of n3")
    assert refusal is not None
    assert refusal.code == NOT_A_MEMBER


def test_the_cluster_is_founded_only_with_peers_that_have_agreed_to_the_same() -> None:
    founder, undecided = Founder().meet("n2").agree("n3"), Founder()
    assert founder.bootstrap.missing() == ["n2"], "the meeting before the agreement does not count"
    ours, ordinary = founder.origins.origin(), undecided.origins.origin()
    for node, theirs in [
        (founder, ordinary),
        (founder, Origin("", {**ours.terms, "without": "n1"})),
        (founder, Origin("", {})),
        (undecided, ours),
    ]:
        with pytest.raises(ProtocolError) as refusal:
            node.origins.check_founder("n2", theirs)
        assert refusal.value.code == NOT_AGREED

    founder.origins.check_founder("n2", ours)
    assert founder.meet("n2").bootstrap.join_state is JoinState.ADMITTED
    assert founder.agree("n2").founding.status(["n2"]).state is FounderState.MEMBER


def test_an_agreement_lapses_when_another_founder_has_founded_the_cluster_with_all_nodes() -> None:
    founder, other = Founder().meet("n2").agree("n3"), Founder().meet("n2").meet("n3")
    with pytest.raises(ProtocolError):
        founder.origins.check_founder("n2", other.origins.origin())
    founder.origins.check_founder("n2", other.origins.origin())
    assert founder.meet("n2").bootstrap.missing() == ["n3"]


def test_the_missing_node_joins_without_moving_a_replica_or_changing_the_founding_id() -> None:
    bootstrap = Founder().meet("n2").agree("n3").meet("n2").bootstrap
    late = changes.with_replica_ids(founded_by(*MEMBERS), {"n3": "directory of n3"}).members[2]
    joined = changes.join(bootstrap.map, late)
    assert joined.replicas == founded_by(*MEMBERS).replicas
    assert founding_id(joined) == bootstrap.founding_id
