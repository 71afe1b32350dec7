"""`MemberFormats` allows a feature only when every member is known to store its records."""

from types import SimpleNamespace

import pytest
import structlog

from allsource.client import NewEvent
from allsource.cluster.membership.cluster_map import ClusterMap, Member, MemberState
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.incarnations import Start
from allsource.cluster.protocol.log_formats import FormatReport, read_reports
from allsource.node.bootstrap.join_state import Bootstrap
from allsource.node.bootstrap.member_formats import MemberFormats
from allsource.storage.model.identity import Identity
from tests.support.nodes import Nodes, settings_in

MEMBERS = (
    *(Member(f"n{number}", "127.0.0.1", number, number, replica_id=f"r{number}") for number in (1, 2, 3)),
    Member("awaited", "127.0.0.1", 4, 4, state=MemberState.JOINING),
)


class Node:
    """Node n1, whose metadata survives a restart."""

    def __init__(self) -> None:
        meta: dict[str, bytes] = {}
        identity = Identity("cluster", "n1", "r1", 1)
        self.store = SimpleNamespace(
            identity=identity,
            has_deletions=False,
            has_format_4=False,
            has_format_5=False,
            log_format_max=5,
            get_meta=meta.get,
            put_meta=meta.update,
            stage_meta=meta.update,
        )
        self.restart()

    def restart(self) -> None:
        founding = ClusterMap(0, "cluster", 1, 1, MEMBERS, (("n1",), ("n1",)))
        self.bootstrap = Bootstrap(self.store, "n1", "r1", founding, incarnation=1, waits=True)
        self.formats = MemberFormats(self.bootstrap, self.store, structlog.get_logger())

    def meet(self, number: int, incarnation: int, **reports: FormatReport) -> None:
        start = Start(f"r{number}", incarnation, bytes(16))
        self.formats.check(f"n{number}", start, reports)
        self.bootstrap.remember(f"n{number}", start)
        self.formats.learn(start, reports)

    def blocked_by(self, log_format: int = 3) -> list[str]:
        refusal = self.formats.refusal(log_format, "a feature")
        return [] if refusal is None else refusal.details["nodes"]


def test_a_peer_reports_a_member_that_is_down_and_a_restart_keeps_that() -> None:
    node = Node()
    assert node.blocked_by() == ["n2", "n3"]
    node.meet(2, 1, r2=FormatReport(1, 3), r3=FormatReport(5, 3))
    node.restart()
    assert node.blocked_by() == []
    assert node.formats.reports().keys() == {"r1", "r2", "r3"}


def test_a_downgrade_blocks_a_feature_whatever_older_reports_say() -> None:
    node = Node()
    node.meet(3, 5, r3=FormatReport(5, 3))
    node.meet(3, 6)
    node.meet(2, 1, r2=FormatReport(1, 3), r3=FormatReport(5, 3))
    assert node.blocked_by() == ["n3"]


def test_a_start_that_this_node_met_while_it_was_downgraded_is_unknown() -> None:
    node = Node()
    node.meet(2, 1, r2=FormatReport(1, 3), r3=FormatReport(1, 3))
    node.bootstrap.remember("n2", Start("r2", 2, bytes(16)))
    node.restart()
    assert node.blocked_by() == ["n2"]


def test_the_first_deletion_excludes_an_old_peer() -> None:
    node, disconnected = Node(), []
    node.meet(2, 1, r2=FormatReport(1, 3))
    node.meet(3, 1)
    for has_deletions in (False, True, True):
        node.store.has_deletions = has_deletions
        node.formats.poll(lambda peer, error: disconnected.append((peer, error.code)))
    assert disconnected == [("n3", "version")]
    with pytest.raises(ProtocolError):
        node.meet(3, 1)
    node.meet(3, 2, r3=FormatReport(2, 3))
    assert node.blocked_by() == []


def test_labels_wait_for_every_member_and_then_exclude_a_node_without_their_format() -> None:
    node, disconnected = Node(), []
    node.meet(2, 1, r2=FormatReport(1, 4))
    node.meet(3, 1, r3=FormatReport(1, 3))
    assert node.blocked_by() == []
    assert node.blocked_by(4) == ["n3"]
    node.meet(3, 2, r3=FormatReport(2, 4))
    assert node.blocked_by(4) == []
    node.meet(3, 3, r3=FormatReport(3, 3))  # downgraded just after the leader allowed a label
    for has_deletions, has_format_4 in ((True, False), (True, True), (True, True)):
        node.store.has_deletions, node.store.has_format_4 = has_deletions, has_format_4
        node.formats.poll(lambda peer, error: disconnected.append(peer))
    assert disconnected == ["n3"]
    with pytest.raises(ProtocolError):
        node.meet(3, 4, r3=FormatReport(4, 3))


def test_malformed_reports_are_ignored() -> None:
    assert read_reports([1]) == {}
    assert read_reports({"a": [1, 3, "later"], "b": [1], "c": "13", 4: [1, 3]}) == {"a": FormatReport(1, 3)}


async def test_a_node_closes_its_connections_with_a_peer_that_was_downgraded(tmp_path, monkeypatch) -> None:
    """The leader has deleted before it learns that n3 stores only format 2."""
    reports = MemberFormats.reports

    def none_from_n3(formats: MemberFormats):
        return {} if formats.format_of("n3") == 5 else reports(formats)

    monkeypatch.setattr(MemberFormats, "reports", none_from_n3)
    async with Nodes(settings_in(tmp_path, 3, partitions=1, durability="os")) as nodes:
        await nodes.shows("n1", lambda view: {node["state"] for node in view["nodes"]} == {"up"})
        async with nodes.client("n1") as client:
            await client.append("s", NewEvent.json("T", 1))
            await client.delete("s")
            for node_id in ("n1", "n2"):
                await nodes.shows(node_id, lambda view: view["nodes"][2]["state"] == "down")
            await client.append("s", NewEvent.json("T", 2))
