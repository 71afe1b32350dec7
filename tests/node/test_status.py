"""Node status: readiness, current and target replicas, and the lag of new replicas."""

import asyncio
import json
from types import SimpleNamespace

import pytest

from allsource.cli.control.status import NODE_COLUMNS, ClusterStatus, merge_statuses, node_rows, stop_lines
from allsource.cluster.consumer_groups.coordinator import GroupMetrics
from allsource.cluster.membership.changes import apply, founding_map, lose, members_of
from allsource.cluster.membership.cluster_map import Member
from allsource.cluster.protocol.requests import AppendResult, GroupHeartbeat
from allsource.node import group_states
from allsource.node import status as module
from allsource.node.activity.report import NodeChange
from allsource.node.compiled import loading
from allsource.node.reconcile.local_replicas import DamagedPartitions
from allsource.node.status import STATUS_CACHE_US, shared
from allsource.storage.interface import Refusal
from allsource.storage.memory import MemoryStorage
from allsource.storage.model.appends.priority import Priority
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import Corrupt, DiskFull, Unavailable
from allsource.storage.model.events import NewEvent
from allsource.storage.model.log import PartitionState
from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names.groups import (
    CREATED,
    DELETED,
    FAILED,
    PARKED,
    mark_of_group,
    parked_stream,
    retries_stream,
    stream_of_group,
)
from tests.node.appends import append, events, marks_alone
from tests.node.members import DEADLINE_S, Cluster, Link, node_status, streams_in, until
from tests.node.observe.exposition import sampled
from tests.support.background import until_settled


async def test_a_pending_replica_is_shown() -> None:
    async with Cluster(3) as cluster:
        newcomer = Member("n4", "127.0.0.1", 4, 104)
        newest = apply(founding_map(cluster.settings), [*members_of(cluster.settings), newcomer], 3)
        n1 = cluster.members["n1"]
        await until(lambda: n1.core.is_leader(0))
        n1.placement.reconciler.apply_map(newest)
        storage = MemoryStorage(cluster_id="test", node_id="n1", partition_count=8)
        view = node_status(
            cluster.settings, "n1", storage, cluster.queues["n1"], lambda: n1, lambda: newest
        )
        moves = view.describe()["moves"]
        assert moves
        assert all("n4" in move["wanted"] and "n4" not in move["voters"] for move in moves)
        assert all(move["catching_up"] == ({"node": "n4", "missing_entries": None},) for move in moves)
        assert all("n4" in move["waiting"] for move in moves)
        assert sampled(view, "map_version") == 1
        assert sampled(view, "moves") == len(moves) <= sampled(view, "moves_blocked")
        assert [sampled(view, "members", state) for state in ("joining", "member", "leaving")] == [1, 3, 0]


async def test_a_node_without_a_replica_shows_the_leaders_voters() -> None:
    async with Cluster(5, replication_factor=3) as cluster:
        founding, n1 = cluster.map, cluster.members["n1"]
        newcomers = [Member(f"n{n}", "127.0.0.1", n, 100 + n) for n in (6, 7, 8)]
        newest = apply(founding, [*members_of(cluster.settings), *newcomers], 3)
        elsewhere = [
            p
            for p in range(founding.control)
            if "n1" not in (*founding.nodes_of(p), *newest.nodes_of(p))
            and {*founding.nodes_of(p)} != {*newest.nodes_of(p)}
        ]
        assert elsewhere
        await until_settled(cluster.members.values(), stores_map=False)
        for member in cluster.members.values():
            member.placement.reconciler.apply_map(newest)
        storage = MemoryStorage(cluster_id="test", node_id="n1", partition_count=8)
        view = node_status(
            cluster.settings, "n1", storage, cluster.queues["n1"], lambda: n1, lambda: newest
        )
        absent = {each.id for each in newcomers}
        stuck = [p for p in elsewhere if {*newest.nodes_of(p)} - {*founding.nodes_of(p)} <= absent]
        assert stuck

        def shows_the_voters() -> bool:
            shown = view.describe()["partitions"]
            return all({*shown[p]["replicas"]} == {*founding.nodes_of(p)} for p in stuck)

        await until(shows_the_voters)


async def test_each_node_is_shown_as_compiled_pure_or_unknown() -> None:
    async with Cluster(3) as cluster:
        storage = MemoryStorage(cluster_id="test", node_id="n1", partition_count=8)
        view = node_status(
            cluster.settings, "n1", storage, cluster.queues["n1"], lambda: None, lambda: cluster.map
        )

        def shown() -> list[str]:
            return [
                row[NODE_COLUMNS.index("code")] for row in node_rows(ClusterStatus.read(view.describe()))
            ]

        own = "compiled" if loading.is_used() else "python"
        view.record_handshake("n2", 1, True)
        assert shown() == [own, "compiled", "unknown"]
        view.record_handshake("n2", 2, None)
        view.record_handshake("n3", 1, False)
        assert shown() == [own, "unknown", "python"]


async def test_the_status_of_a_newer_node_can_be_read() -> None:
    async with Cluster(1) as cluster:
        status = json.loads(json.dumps(cluster.views["n1"].describe()))
    status["insecure_calls"][0]["kind"] = "another kind"
    assert ClusterStatus.read({**status, "another_field": 1}) == ClusterStatus.read(status)


async def test_storage_size_is_measured_once_a_second(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(1) as cluster:
        storage = MemoryStorage(cluster_id="test", node_id="n1", partition_count=8)
        view = node_status(
            cluster.settings, "n1", storage, cluster.queues["n1"], lambda: None, lambda: cluster.map
        )
        sizes, times = iter([7, 9]), iter([10.0, 10.9, 11.0])
        monkeypatch.setattr(storage, "properties", lambda: {"rocksdb_blob_bytes": next(sizes)})
        monkeypatch.setattr("allsource.node.status.time", SimpleNamespace(monotonic=lambda: next(times)))
        assert [view.describe()["stored_bytes"] for _ in range(3)] == [7, 7, 9]


async def test_a_group_is_shown_with_its_lag(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The node counts it, whatever members report. The groups' own events do not count."""
    monkeypatch.setattr(group_states, "REFRESH_S", 0.1)

    def shown() -> dict[str, GroupMetrics]:
        return {name: one for view in cluster.views.values() for name, one in view.group_metrics().items()}

    async with Cluster(3) as cluster:
        for name, kind in (("billing", CREATED), ("former", DELETED)):
            await cluster.ask("n1", append((stream_of_group(name), [NewEvent.json(kind)])))
        for partition in range(8):
            await cluster.ask("n1", append((streams_in(partition, 1)[0], events(2))))
        await until(lambda: shown() == {"billing": GroupMetrics(0, 16)})
        handled = [Mark(mark_of_group("billing"), 2, 1)]
        await cluster.ask("n1", marks_alone(*handled, partition=5))
        await until(lambda: shown() == {"billing": GroupMetrics(0, 14)})
        await cluster.ask("n1", GroupHeartbeat("billing", "a worker", behind=7))
        assert shown() == {"billing": GroupMetrics(1, 14)}


async def test_the_next_coordinator_shows_the_stuck_work_of_a_group(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(group_states, "REFRESH_S", 0.01)
    link = {"stream": "s", "version": 1, "type": "T", "attempts": 1, "error": "refused"}
    retry = {"generation": 1, "attempt": 9, "error": "refused", "elapsed_ms": 400_000}

    async def until_shown(node: str) -> None:
        async with asyncio.timeout(DEADLINE_S):
            while True:
                await cluster.ask(node, GroupHeartbeat("billing", "a worker", (0,)))
                samples = cluster.views[node].samples()
                shown = {name: value for name, value, *labels in samples if labels == ["billing"]}
                if shown.get("group_retry_age_seconds", 0) >= 400:
                    break
                await asyncio.sleep(0.02)
        assert (shown["group_parked_events"], shown["group_events_behind"]) == (450, 1)
        assert 0 < shown["group_oldest_unhandled_age_seconds"] < 400

    def coordinators() -> list[str]:
        home = partition_of(stream_of_group("billing"), 8)
        return [node for node, member in cluster.members.items() if member.core.is_leader(home)]

    async with Cluster(3) as cluster:
        links = [NewEvent.json(PARKED, {**link, "position": position}) for position in range(450)]
        await cluster.ask("n1", append((stream_of_group("billing"), [NewEvent.json(CREATED)])))
        await cluster.ask("n1", append((parked_stream("billing", 0, 8), links)))
        await cluster.ask("n1", append((streams_in(0, 1)[0], events(1))))
        await cluster.ask("n1", marks_alone(Mark(mark_of_group("billing"), 0, 1), partition=0))
        await cluster.ask("n1", append((retries_stream("billing", 0, 8), [NewEvent.json(FAILED, retry)])))
        await until(coordinators)
        first = coordinators()[0]
        await until_shown(first)
        cluster.kill(first)
        await until(coordinators)
        await until_shown(coordinators()[0])


def test_many_callers_share_one_cached_status() -> None:
    now_us, drawn = 0, []
    picture = shared(lambda: drawn.append(now_us) or {"at": now_us}, lambda: 1, lambda: now_us)  # type: ignore[func-returns-value]
    assert [picture()["at"] for _ in range(100)] == [0] * 100
    now_us = STATUS_CACHE_US - 1
    assert picture()["at"] == 0
    now_us = STATUS_CACHE_US
    assert picture()["at"] == STATUS_CACHE_US
    assert drawn == [0, STATUS_CACHE_US]


async def test_the_status_includes_the_commit_of_every_acknowledged_event() -> None:
    """This holds even right after a status request: a status cached milliseconds ago is too old."""
    async with Cluster(3) as cluster:
        owner = next(iter(cluster.leaders(0)))
        member = cluster.members[owner]
        newest = founding_map(cluster.settings)
        storage = MemoryStorage(cluster_id="test", node_id=owner, partition_count=8)
        view = node_status(
            cluster.settings, owner, storage, cluster.queues[owner], lambda: member, lambda: newest
        )
        picture = shared(view.describe, view.stamp, lambda: 0)
        for version in range(1, 4):
            before = picture()["partitions"][0]["commit_index"]
            result = await cluster.ask(owner, append((streams_in(0, 1)[0], events())))
            assert isinstance(result, AppendResult), version
            assert picture()["partitions"][0]["commit_index"] >= result.index > before


async def test_a_node_is_ready_once_it_has_caught_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """A rolling upgrade stops the next node at that point, and the quorum then needs this one."""
    monkeypatch.setattr(module, "BEHIND_MAX", 0)
    async with Cluster(3) as cluster:
        cluster.kill("n3")
        await until(lambda: "n3" not in {member.core.leader_of(0) for member in cluster.members.values()})
        for _ in range(3):
            answer = await cluster.ask("n1", append((streams_in(0, 1)[0], events())), timeout_ms=60_000)
            assert isinstance(answer, AppendResult)
        send = Link.send_messages
        with monkeypatch.context() as patch:  # heartbeats arrive, but log entries do not
            patch.setattr(
                Link, "send_messages", lambda link, to, sent: None if to == "n3" else send(link, to, sent)
            )
            cluster.start("n3")
            view = cluster.views["n3"]
            await until(lambda: not any("leader" in why for why in view.waits_for()), "leaders")
            assert ["catching up" in why for why in view.waits_for()] == [True]
            assert view.waits_for_in_part() == view.waits_for()
            await until(lambda: ["n3" in why for why in cluster.views["n1"].stop_waits_for()] == [True])
        await until(lambda: view.is_ready and not view.waits_for_in_part())
        # A partition has no leader for a moment when its leadership returns to n3.
        await until(lambda: not cluster.views["n1"].stop_waits_for() and view.is_ready)
        cluster.members["n3"].core.groups[0].leader_commit += 9
        assert view.is_ready, "it may fall behind later, and serves all the same"


async def test_a_peer_that_keeps_lacking_one_entry_has_not_caught_up(monkeypatch) -> None:
    """An entry can have any size. Everything but the entries reaches the peer."""
    async with Cluster(3, partitions=1) as cluster:
        await cluster.settled()
        leader = cluster.members["n1"].core.leader_of(0)
        behind, view = next(node for node in cluster.views if node != leader), cluster.views[leader]
        await until(lambda: not view.stop_waits_for())
        send = Link.send_messages

        def without_entries(link, to, sent) -> None:
            send(link, to, [each for each in sent if to != behind or not getattr(each, "entries", None)])

        with monkeypatch.context() as patch:
            patch.setattr(Link, "send_messages", without_entries)
            await cluster.ask(leader, append((streams_in(0, 1)[0], events())), timeout_ms=60_000)
            reason = f"1 partition needs this node for a quorum until {behind} is up and has caught up"
            await until(lambda: view.stop_waits_for() == [reason])
        await until(lambda: not view.stop_waits_for())


async def test_a_reason_not_to_stop_does_not_count_the_cluster_map_as_a_partition() -> None:
    async with Cluster(3, partitions=2) as cluster:
        await cluster.settled()
        await until(lambda: all(2 in member.core.groups for member in cluster.members.values()))
        cluster.kill("n3")
        reason = (
            "2 partitions and the cluster map need this node for a quorum until n3 is up and has caught up"
        )
        await until(lambda: cluster.views["n1"].stop_waits_for() == [reason])


async def test_no_quorum_needs_a_replica_without_a_vote(monkeypatch) -> None:
    """A replica that is being copied has an old configuration, whose voters may be gone."""
    async with Cluster(3, partitions=1) as cluster:
        await cluster.settled()
        log = cluster.members["n1"].core.groups[0].log
        old = log.configuration._replace(voters=("n1@7", "n2", "n3@7"))
        await until(lambda: not cluster.views["n1"].stop_waits_for())
        with monkeypatch.context() as patch:
            patch.setattr(log, "configuration", old)
            patch.setattr(type(log), "configurations_from", lambda *_: [old])
            assert not cluster.views["n1"].stop_waits_for()


async def test_a_leaving_node_is_not_ready() -> None:
    """It rejects every request, so it should receive no more traffic."""
    async with Cluster(1) as cluster:
        view = cluster.views["n1"]
        await until(lambda: view.is_ready)
        cluster.members["n1"].requests.service.stop_accepting()
        assert view.waits_for() == view.waits_for_in_part() == ["this node is shutting down"]


async def test_survivors_are_partly_ready_while_some_partition_has_a_quorum() -> None:
    async with Cluster(5, replication_factor=3) as cluster:
        *down, survivor = cluster.map.nodes_of(0)
        for node in down:
            cluster.kill(node)
        await until(lambda: not cluster.views[survivor].is_ready)
        cluster.kill(survivor)  # it need not have been ready before
        cluster.start(survivor)
        await until(lambda: not any(cluster.views[node].waits_for_in_part() for node in cluster.members))
        assert not cluster.views[survivor].is_ready
        for node in cluster.members.keys() - {survivor}:
            cluster.kill(node)
        await until(cluster.views[survivor].waits_for_in_part)


async def test_a_node_is_stoppable_unless_a_quorum_depends_on_it() -> None:
    async with Cluster(3) as cluster:
        reasons = cluster.views["n1"].stop_waits_for
        await until(lambda: not reasons())
        cluster.members["n2"].driver.hand_over()
        await until(lambda: ["n2" in why for why in reasons()] == [True], "n2 to announce its shutdown")
        cluster.kill("n2")
        await until(lambda: cluster.views["n1"].describe()["nodes"][1]["state"] == "down")
        await until(lambda: ["n2" in why for why in reasons()] == [True])
        cluster.kill("n3")
        await until(lambda: not reasons(), "the quorum to be lost anyway")


@pytest.mark.parametrize(("nodes", "down"), [(1, ()), (2, ()), (5, ("n5",))])
async def test_a_node_is_stoppable_if_waiting_gains_nothing(nodes: int, down: tuple[str, ...]) -> None:
    async with Cluster(nodes, replication_factor=nodes) as cluster:
        for node in down:
            cluster.kill(node)
        await until(lambda: sampled(cluster.views["n1"], "partitions_unavailable") == 0)
        await until(lambda: not cluster.views["n1"].stop_waits_for())


async def test_a_corrupt_replica_keeps_its_peers_running_and_its_node_partly_ready() -> None:
    async with Cluster(3) as cluster:
        await until(lambda: not cluster.views["n1"].stop_waits_for())
        cluster.members["n2"].driver.quarantine(0, Corrupt("a bad record"))
        await until(lambda: not cluster.views["n2"].is_ready)
        await until(lambda: ["n2" in why for why in cluster.views["n1"].stop_waits_for()] == [True])
        await until(lambda: not cluster.views["n2"].waits_for_in_part())


async def test_a_repaired_corruption_stays_visible_and_is_no_internal_error(monkeypatch) -> None:
    async with Cluster(3) as cluster:
        cluster.members["n2"].driver.quarantine(0, Corrupt("a bad record"))
        await until(lambda: sampled(cluster.views["n2"], "partitions_damaged"))
        assert cluster.metrics["n2"].snapshot().errors == 0
        cluster.kill("n2")
        assert DamagedPartitions(cluster.storages["n2"], [0]).verify_again() == [0]
        cluster.start("n2")
        view = cluster.views["n2"]
        assert (sampled(view, "partitions_damaged"), sampled(view, "corruptions")) == (0, 1)
        assert [warning["kind"] for warning in view.describe()["warnings"]] == ["corruption"]
        monkeypatch.setattr("allsource.node.corruptions.REPORTED_S", 0)
        assert not view.describe()["warnings"]


def fill_disk(monkeypatch, storage: MemoryStorage) -> None:
    def write(writes) -> None:
        raise DiskFull("no space")

    monkeypatch.setattr(storage, "write", write)


@pytest.mark.no_background_work
async def test_a_node_with_a_full_disk_is_shown_as_full_and_keeps_its_peers_running(monkeypatch) -> None:
    async with Cluster(3) as cluster:
        await until(lambda: not cluster.views["n1"].stop_waits_for())
        await until_settled(cluster.members.values(), stores_map=False)
        with monkeypatch.context() as patch:
            fill_disk(patch, cluster.storages["n3"])
            await cluster.ask("n1", append((streams_in(0, 1)[0], events())))  # an idle node writes nothing
            await until(lambda: cluster.views["n1"].describe()["nodes"][2]["full"])
            await until(lambda: cluster.members["n1"].core.detector.state("n3") == "down")
            renewed, failures = len(cluster.renewed), cluster.members["n3"].write_failures
            cluster.members["n1"].connected("n3", 1)  # a handshake
            assert cluster.views["n1"].stop_waits_for()
            await until(lambda: cluster.members["n3"].write_failures > failures + 3)
            assert ("n1", "n3") not in cluster.renewed[renewed:]
            assert cluster.metrics["n3"].snapshot().errors == 0

            status = merge_statuses(
                [ClusterStatus.read(view.describe()) for view in cluster.views.values()]
            )
            assert [row[1] for row in node_rows(status)] == ["up", "up", "up, disk full, log stopped"]
            (reason,) = cluster.views["n1"].stop_waits_for()
            assert "n3 can store" in reason
            assert stop_lines(status) == [f"DO NOT STOP {node}: {reason}" for node in ("n1", "n2")]
        await until(lambda: not cluster.views["n1"].stop_waits_for())
        assert not cluster.views["n1"].describe()["nodes"][2]["full"]


async def test_a_node_without_its_database_says_so_and_is_not_dialled_again(monkeypatch) -> None:
    async with Cluster(3) as cluster:
        n1, n3 = cluster.members["n1"], cluster.members["n3"]
        await until(lambda: not cluster.views["n1"].stop_waits_for())
        with monkeypatch.context() as patch:
            patch.setattr(cluster.storages["n3"], "pressure", lambda: Refusal(Unavailable, "no server"))
            await until(lambda: cluster.views["n1"].describe()["nodes"][2]["yields"])
            renewed = len(cluster.renewed)
            stalled = SimpleNamespace(running_for=lambda now: now, request=lambda number: None)
            patch.setattr(n3.replica, "_syncs", stalled)
            await until(lambda: n1.core.detector.state("n3") == "down")
            assert ("n1", "n3") not in cluster.renewed[renewed:]
            for view in cluster.views.values():
                assert node_rows(ClusterStatus.read(view.describe()))[2][1] == "up, database outage"
            for member in cluster.members.values():
                changes = [
                    each
                    for each in member.monitors.activity.report().changes
                    if isinstance(each, NodeChange)
                ]
                assert [each.fault for each in changes if each.node == "n3"][-1] == "database outage"
            assert not cluster.views["n1"].describe()["nodes"][2]["full"]
            assert ["n3 can store" in why for why in cluster.views["n1"].stop_waits_for()] == [True]
        await until(lambda: n1.core.detector.is_up("n3") and not n1.core.stuck_peers)


@pytest.mark.parametrize(
    ("refusals", "waiting"),
    [
        ({"n3": Priority.EVENTS}, set()),  # n3 still stores what n1 or n2 accepts
        ({"n3": Priority.BOOKKEEPING}, {"n1", "n2"}),  # the next entries can stop n3
        ({"n2": Priority.EVENTS, "n3": Priority.EVENTS}, {"n1"}),  # only n1 accepts appends
        (dict.fromkeys(("n1", "n2", "n3"), Priority.MEMBERSHIP), set()),  # no node does
    ],
)
async def test_who_is_stoppable_beside_nearly_full_disks(monkeypatch, refusals, waiting) -> None:
    async with Cluster(3) as cluster:
        for node, up_to in refusals.items():
            refusal = Refusal(DiskFull, "nearly full", up_to)
            monkeypatch.setattr(cluster.storages[node], "pressure", lambda refusal=refusal: refusal)
        views = cluster.views
        await until(
            lambda: all(
                {node["id"] for node in view.describe()["nodes"] if node["yields"]} == refusals.keys()
                for view in views.values()
            )
        )
        await cluster.settled()
        await until(lambda: {node for node, view in views.items() if view.stop_waits_for()} == waiting)


async def test_a_node_without_replicas_that_knows_no_leader_is_not_ready() -> None:
    async with Cluster(2, partitions=1, replication_factor=1) as cluster:
        (keeps,) = cluster.map.nodes_of(0)
        (view,) = (view for node, view in cluster.views.items() if node != keeps)
        assert view.is_ready
        cluster.kill(keeps)
        await until(lambda: not view.is_ready)
        assert sampled(view, "partitions_unavailable") == 1


async def test_a_partition_without_a_replica_makes_every_node_unready_and_an_outage_does_not() -> None:
    async with Cluster(2, partitions=2, replication_factor=1) as cluster:
        view = cluster.views["n1"]
        cluster.kill("n2")
        await until(lambda: sampled(view, "partitions_unavailable") == 1)
        assert view.is_ready
        cluster.map = lose(cluster.map, "n2")
        assert not view.is_ready


async def test_a_leader_whose_only_replica_is_corrupt_is_not_shown_as_leader_by_other_nodes() -> None:
    async with Cluster(2, partitions=2, replication_factor=1) as cluster:
        (partition,) = (p for p in range(2) if cluster.map.nodes_of(p) == ("n2",))
        view = cluster.views["n1"]
        await until(lambda: view.describe()["partitions"][partition]["owner"] == "n2")
        cluster.members["n2"].driver.quarantine(partition, Corrupt("a bad record"))
        await until(lambda: sampled(view, "partitions_unavailable") == 1)
        assert view.describe()["partitions"][partition]["owner"] is None


async def test_corruption_that_the_scrub_cannot_repair_makes_the_node_unready() -> None:
    async with Cluster(1) as cluster:
        view = cluster.views["n1"]
        await until(lambda: view.is_ready)
        cluster.members["n1"].tasks.scrub.unrepairable = "a bad block of votes"
        assert ["a bad block of votes" in reason for reason in view.waits_for()] == [True]


async def test_an_empty_replica_without_a_leader_makes_its_node_unready() -> None:
    async with Cluster(2, partitions=2, replication_factor=1) as cluster:
        (partition,) = (p for p in range(2) if cluster.map.nodes_of(p) == ("n2",))
        cluster.kill("n2")
        cluster.members["n1"].driver.host(PartitionState(partition), 7)
        assert not cluster.views["n1"].is_ready
