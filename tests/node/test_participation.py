"""A node's participation is a single state: until it is a member, it rejects requests with the reason."""

import os
from typing import Any

import pytest
import structlog

from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.handshake_frames import Profile
from allsource.cluster.protocol.incarnations import NOT_A_MEMBER, REGRESSED, START_NONCE_BYTES, Start
from allsource.cluster.protocol.requests import ClusterView, DescribeCluster
from allsource.node.admission.pipeline import Admission
from allsource.node.bootstrap.incarnations import IncarnationCheck
from allsource.node.bootstrap.join_state import Bootstrap, JoinState
from allsource.node.native.handler import NativeHandler
from allsource.node.participation import Participation
from allsource.node.replica.member import ServingNode
from allsource.node.requests.queue import LockFreeEventQueue
from allsource.storage.memory import MemoryStorage
from allsource.storage.model.errors import NoOwner
from tests.node.appends import append, events
from tests.node.maps import founded_by
from tests.node.members import node_status, settings_for

pytestmark = pytest.mark.pure


class Watched(ServingNode):
    """A fake serving node that records the calls it receives."""

    def __init__(self) -> None:
        self.told: list[Any] = []
        self.core: Any = type("Core", (), {"groups": {}, "pace_heartbeats": lambda expected_us: None})
        self.submit = lambda request, **_: self.told.append(request)  # type: ignore[assignment]

    def start(self) -> None:
        self.told.append("start")

    def connected(self, peer: str, incarnation: int) -> None:
        self.told.append(("connected", peer, incarnation))

    def lost(self, peer: str) -> None:
        self.told.append(("lost", peer))

    def refused(self, peer: str) -> None:
        self.told.append(("refused", peer))


class Welcome:
    """The fields of a welcome message that the node reads."""

    def __init__(self, incarnation: int, *members: str) -> None:
        self.start = Start("its replica", incarnation, bytes(START_NONCE_BYTES))
        self.addresses = dict.fromkeys(members or ("n1", "n2", "n3"))
        self.compiled = None
        self.profile = Profile("0.7.0", 100, {})


class Case:
    """Node n1 of a three-node cluster, at its first start."""

    def __init__(self, storage: MemoryStorage | None = None) -> None:
        self.storage = storage or MemoryStorage(cluster_id="test", node_id="n1", partition_count=8)
        self.bootstrap = Bootstrap(self.storage, "n1", "r1", founded_by("n1", "n2", "n3"), incarnation=1)
        self.asked = 0
        view = node_status(
            settings_for(3),
            "n1",
            self.storage,
            LockFreeEventQueue(1),
            lambda: self.part.member,
            lambda: self.bootstrap.map,
        )
        self.member = Watched()
        self.part = Participation(
            self.bootstrap,
            IncarnationCheck(
                self.bootstrap,
                structlog.get_logger(),
                log_ends=list,
                acknowledged_by=lambda peer: [],
                is_serving=lambda: self.part.member is not None,
            ),
            view,
            lambda: self.member,
            structlog.wrap_logger(None, processors=[lambda *_: ""]),
            asks_to_join=self.ask_to_join,
        )

    def ask_to_join(self) -> None:
        self.asked += 1

    def meet(self, peer: str, incarnation: int = 1) -> None:
        welcome: Any = Welcome(incarnation)
        self.bootstrap.remember(peer, Start(peer, incarnation, os.urandom(START_NONCE_BYTES)))
        self.part.connected(peer, welcome)

    def ask(self, request: Any) -> Any:
        answers: list[Any] = []
        self.part.submit(request, timeout_ms=1, forwarded=False, reply=answers.append)
        return answers[0]


def test_an_unjoined_node_rejects_requests_with_the_reason_and_shows_its_status() -> None:
    case = Case()
    case.part.join()
    refusal = case.ask(append(("a", events())))
    assert isinstance(refusal, NoOwner)
    assert "has not met n2 yet" in refusal.message
    assert isinstance(case.ask(DescribeCluster()), ClusterView)
    NativeHandler(case.part, Admission()).messages("n2", [])
    assert (case.part.member, case.bootstrap.join_state) == (None, JoinState.FORMING)
    assert len(case.part.waits_for()) == 2


def test_the_last_handshake_makes_the_node_a_member_that_knows_all_peers() -> None:
    case = Case()
    case.part.join()
    case.meet("n2", 7)
    assert case.part.member is None
    case.meet("n3", 9)
    assert case.part.member is case.member
    assert case.member.told == ["start", ("connected", "n2", 7), ("connected", "n3", 9)]
    case.part.submit(DescribeCluster(), timeout_ms=1, forwarded=False, reply=lambda _: None)
    assert isinstance(case.member.told[-1], DescribeCluster), "requests go to the member from then on"
    case.part.lost("n2")
    assert case.member.told[-1] == ("lost", "n2")


def test_a_peer_that_was_lost_earlier_is_not_reported_as_connected() -> None:
    case = Case()
    case.meet("n2")
    case.part.lost("n2")
    case.meet("n3")
    assert case.member.told == ["start", ("connected", "n3", 1)]


def test_a_node_starts_serving_only_once() -> None:
    case = Case()
    case.meet("n2")
    case.meet("n3")
    case.meet("n3", 2)
    assert case.member.told.count("start") == 1
    with pytest.raises(AssertionError, match="once"):
        case.part.joined()


def test_a_node_rejected_as_stale_reports_why_until_the_same_peer_accepts_it() -> None:
    storage = MemoryStorage(cluster_id="test", node_id="n1", partition_count=8)
    formed = Case(storage)
    formed.meet("n2")
    formed.meet("n3")
    doubted = Case(storage)
    refusal = ProtocolError(REGRESSED, "an older copy", by_peer=True)
    doubted.part.refused("n2", refusal)
    assert doubted.bootstrap.join_state is JoinState.DOUBTED
    doubted.part.join()
    assert doubted.part.member is None
    [why] = doubted.part.waits_for()
    assert why.startswith(f"no agreement with n2: {REGRESSED}")
    doubted.meet("n3")
    assert doubted.part.member is None
    doubted.meet("n2")
    assert doubted.part.member is doubted.member


def test_founders_whose_config_files_list_different_founders_do_not_start() -> None:
    case = Case()
    case.meet("n2")
    other: Any = Welcome(1, "n1", "n2", "n3", "n4")
    case.bootstrap.remember("n3", Start("r3", 1, bytes(START_NONCE_BYTES)))
    case.part.connected("n3", other)
    assert case.part.member is None
    assert any("give all nodes the same" in why for why in case.part.waits_for())


def test_an_unknown_node_asks_to_join_and_serves_once_admitted() -> None:
    case = Case()
    case.part.refused("n2", ProtocolError(NOT_A_MEMBER, "n1 is not a member", by_peer=True))
    assert case.asked == 1
    assert case.part.member is None
    grown: Any = Welcome(1, "n1", "n2", "n3", "n4")
    case.part.connected("n3", grown)
    assert case.part.peer_errors == {}, "n3 knows already that n1 was taken in"
    case.bootstrap.on_admitted(case.bootstrap.map)
    case.part.joined()
    assert case.part.member is case.member
    case.part.refused("n2", ProtocolError(NOT_A_MEMBER, "not known there yet", by_peer=True))
    assert case.asked == 1, "n2 has an older map"


def test_a_replacement_node_does_not_start_as_the_lost_founder() -> None:
    """Its peers accept it as soon as it is admitted. If it started before learning that, it would use the
    replica names of the lost directory, and vote without their Raft state."""
    case = Case()
    case.part.refused("n2", ProtocolError(NOT_A_MEMBER, "n1 has to join", by_peer=True))
    case.meet("n2")
    case.meet("n3")
    assert case.part.member is None
    again = Case(case.storage)
    again.part.join()
    again.meet("n2")
    again.meet("n3")
    assert (again.part.member, again.asked) == (None, 1)
    again.bootstrap.on_admitted(again.bootstrap.map)
    again.part.joined()
    assert again.part.member is again.member
