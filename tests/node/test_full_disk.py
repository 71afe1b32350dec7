"""A node whose disk is nearly full transfers its leaderships and keeps replicating (RULES.md rule 24)."""

import asyncio
import os
from functools import partial

import pytest
import structlog
from structlog.testing import LogCapture

from allsource.cluster.consensus.messages import Message, ReadRound
from allsource.cluster.membership import changes
from allsource.cluster.membership.registry import Readiness
from allsource.cluster.protocol.requests import AppendRequest, AppendResult, ReadStream, StreamPage
from allsource.cluster.shell.replica import DISK_FULL_RETRY_US
from allsource.node.activity import stalls
from allsource.node.activity.report import NodeChange
from allsource.node.replica import monitors as watch
from allsource.node.replica.exit import EXIT_STORAGE
from allsource.storage.interface import Refusal
from allsource.storage.model.appends.priority import Priority
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import DiskFull, DiskRanFull, OutcomeUnknown, Overloaded
from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names.groups import mark_of_group, parked_stream, stream_of_group
from tests.node.appends import append, events, marks_alone
from tests.node.members import Cluster, clock, streams_in, until

FULL = Refusal(DiskFull, "12 MiB free of 256 MiB wanted")


@pytest.fixture(autouse=True)
def leads_again_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch, "_RESUME_AFTER_US", 0)


def press(cluster: Cluster, refusal: Refusal | None, *nodes: str) -> None:
    for node in nodes:
        cluster.storages[node].pressure = lambda: refusal  # type: ignore[method-assign]


def led_by(cluster: Cluster, node: str) -> list[int]:
    return [p for p in range(8) if cluster.members[node].replica.is_leader(p)]


def commits(cluster: Cluster, node: str) -> list[int]:
    return [cluster.members[node].replica.commit_index(p) for p in range(8)]


async def test_leadership_moves_off_a_full_node_and_returns_later() -> None:
    async with Cluster(3) as cluster:
        home = led_by(cluster, "n2")
        assert home
        press(cluster, FULL, "n2")
        await until(lambda: not led_by(cluster, "n2"), "n2 to lead nothing")
        await cluster.settled()
        for view in cluster.views.values():
            assert [node["yields"] for node in view.describe()["nodes"]] == [False, True, False]
        for number in range(20):
            result = await cluster.ask("n2", append((f"s-{number}", events())))
            assert isinstance(result, AppendResult)
        await until(
            lambda: commits(cluster, "n2") == commits(cluster, "n1"), "n2 to store what others lead"
        )
        press(cluster, None, "n2")
        await until(lambda: led_by(cluster, "n2") == home, "n2 to lead again")
        await cluster.settled()


async def test_leadership_moves_neither_for_a_slow_disk_nor_for_briefly_free_space(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(watch, "_RESUME_AFTER_US", 60_000_000)
    async with Cluster(3) as cluster:
        press(cluster, Refusal(Overloaded, "4 write buffers wait"), "n1")
        press(cluster, FULL, "n2")
        await until(lambda: not led_by(cluster, "n2"), "n2 to lead nothing")
        press(cluster, None, "n2")
        beats = cluster.metrics["n2"].counter("heartbeats", "sent")
        await until(lambda: cluster.metrics["n2"].counter("heartbeats", "sent") > beats + 10)
        assert not led_by(cluster, "n2")
        assert led_by(cluster, "n1"), "slowness passes by itself, and would only move on"


async def test_a_single_node_also_reports_a_full_disk() -> None:
    async with Cluster(1) as cluster:
        press(cluster, FULL, "n1")
        await until(
            lambda: cluster.views["n1"].describe()["nodes"][0]["yields"], "n1 to say that it is full"
        )
        assert type(await cluster.ask("n1", append(("a", events())))) is DiskFull
        press(cluster, None, "n1")
        await until(lambda: not cluster.views["n1"].describe()["nodes"][0]["yields"], "n1 to have room")
        assert isinstance(await cluster.ask("n1", append(("a", events()))), AppendResult)


async def test_an_unwritable_log_counts_as_a_full_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """The required period with free space starts when the node can write again, not at its last
    heartbeat."""
    monkeypatch.setattr(watch, "_RESUME_AFTER_US", 60_000_000)
    async with Cluster(3) as cluster:
        press(cluster, FULL, "n2")
        await until(lambda: not led_by(cluster, "n2"), "n2 to lead nothing")
        member = cluster.members["n2"]

        def no_room(_: object) -> None:
            raise DiskFull("no space left")

        monkeypatch.setattr(cluster.storages["n2"], "write", no_room)
        for number in range(8):
            await cluster.ask("n1", append((f"s-{number}", events())))
        await until(lambda: member.replica.stuck is not None, "n2 to be stuck")
        looks, look = [], cluster.storages["n2"].pressure
        monkeypatch.setattr(cluster.storages["n2"], "pressure", lambda: looks.append(1) or look())
        await until(lambda: len(looks) >= 2, "n2 to look at its disk")


async def test_if_all_disks_are_full_a_node_still_leads_and_reads_continue() -> None:
    async with Cluster(3) as cluster:
        assert isinstance(await cluster.ask("n1", append(("a", events()))), AppendResult)
        press(cluster, FULL, "n1", "n2", "n3")
        await until(
            lambda: all(
                node.readiness is Readiness.YIELDS
                for node in cluster.members["n1"].core.registry.all_nodes()
            ),
            "n1 to know that all are full",
        )
        assert type(await cluster.ask("n1", append(("a", events())))) is DiskFull
        assert (await cluster.ask("n2", ReadStream("a"))).current_version == 1


async def accepted(cluster: Cluster, request: AppendRequest) -> bool:
    result = await cluster.ask("n1", request)
    assert isinstance(result, AppendResult | DiskFull)
    return isinstance(result, AppendResult)


async def map_changes(cluster: Cluster) -> bool:
    try:
        await cluster.members["n1"].placement.controller.change(partial(changes.leave, node="n3"))
    except DiskFull:
        return False
    return True


@pytest.mark.parametrize("refused", list(Priority))
async def test_if_all_disks_are_full_only_higher_priority_appends_succeed(refused: Priority) -> None:
    async with Cluster(3) as cluster:
        press(cluster, FULL._replace(up_to=refused), "n1", "n2", "n3")
        own, beside = stream_of_group("g"), streams_in(partition_of(stream_of_group("g"), 8), 1)[0]
        assert not await accepted(cluster, append(("a", events())))
        assert not await accepted(cluster, append(("a", events()), marks=[Mark("output", 1, 1)]))
        assert not await accepted(cluster, append((own, events()), (beside, events())))
        bookkeeping = [
            marks_alone(Mark(mark_of_group("g"), 0, 1)),
            append((own, events())),
            append((parked_stream("g", 3, 8), events()), marks=[Mark(mark_of_group("g"), 1, 1)]),
        ]
        for request in bookkeeping:
            assert await accepted(cluster, request) == (refused < Priority.BOOKKEEPING)
        assert await map_changes(cluster) == (refused < Priority.CLUSTER_MAP)


@pytest.mark.parametrize("short", [("n2",), ("n2", "n3")])
async def test_a_leader_rejects_events_that_would_make_a_quorum_stuck(short: tuple[str, ...]) -> None:
    async with Cluster(3) as cluster:
        press(cluster, FULL._replace(up_to=Priority.BOOKKEEPING), *short)
        await until(lambda: not any(led_by(cluster, node) for node in short), "the leaderships to move")
        await cluster.settled()
        assert await accepted(cluster, append(("a", events()))) == (len(short) == 1)
        assert await map_changes(cluster)
        press(cluster, None, *short)
        await until(lambda: not cluster.members["n1"].core.short_of_space(), "n1 to learn of the space")
        assert await accepted(cluster, append(("a", events())))


# -- no room at all


def fill(cluster: Cluster, node: str) -> list[int]:
    """Make every write on the node fail. The returned list grows with each attempt."""
    tries: list[int] = []

    def full(_: object) -> None:
        tries.append(1)
        raise DiskFull("no space left")

    cluster.storages[node].write = full  # type: ignore[method-assign]
    return tries


@pytest.mark.long
async def test_a_follower_with_a_full_disk_waits_quietly_and_grows_no_buffers() -> None:
    async with Cluster(3) as cluster:
        leader_id = cluster.leader(0).core.node_id
        node = next(one for one in cluster.members if one != leader_id)
        member, heard, stream = cluster.members[node], LogCapture(), streams_in(0, 1)[0]
        member._reporter._log = structlog.wrap_logger(
            None, processors=[heard], wrapper_class=structlog.make_filtering_bound_logger(0)
        )
        tries = fill(cluster, node)
        begun = clock()
        while len(tries) < 3:
            assert isinstance(await cluster.ask(leader_id, append((stream, events()))), AppendResult)
            assert isinstance(await cluster.ask(leader_id, ReadStream(stream, limit=1)), StreamPage)
        # Once when the disk filled, and then at most four times a second.
        assert len(tries) <= 2 + (clock() - begun) // DISK_FULL_RETRY_US
        stuck = [one for one in heard.entries if one["event"].startswith("the log cannot be written")]
        assert len(stuck) == 1
        assert sum(map(len, member.core._out.values())) == 0
        assert len(member.core._syncs.in_flight()) <= 1, "what waits for the write that found no room"
        assert not any(group.durable_out for group in member.core.groups.values())
        # The peers consider it down, so they do not send it entries that it cannot store.
        await until(
            lambda: cluster.members[leader_id].core.detector.state(node) == "down", "it to look dead"
        )
        del cluster.storages[node].write
        await until(lambda: commits(cluster, node) == commits(cluster, leader_id), "catching up")
        await cluster.settled()
        assert "the log can be written again" in [one["event"] for one in heard.entries]


@pytest.mark.long
async def test_a_stuck_node_is_reported_as_full_with_its_traffic_and_not_as_too_slow() -> None:
    async with Cluster(3) as cluster:
        leader = cluster.leader(0).core.node_id
        node, stream = next(one for one in cluster.members if one != leader), streams_in(0, 1)[0]
        recorders = [cluster.members[each].monitors.activity for each in (leader, node)]
        # A recorder keeps no change from before it has seen all leaders.
        await until(lambda: all(None not in each.report().initial.leaders for each in recorders))
        fill(cluster, node)
        while cluster.members[node].replica.stuck is None:
            await cluster.ask(leader, append((stream, events())))
        await until(lambda: cluster.members[leader].core.detector.state(node) == "down", "it to look dead")

        def last_change(recorder):
            changes = [each for each in recorder.report().changes if isinstance(each, NodeChange)]
            return [(each.state, each.full) for each in changes if each.node == node][-1:]

        await until(lambda: all(last_change(each) == [("down", True)] for each in recorders), "the records")
        for recorder in recorders:
            initial = recorder.report(recorder.report().cursor).initial
            assert (initial.nodes[node], initial.full) == ("down", [node])
        cursor = recorders[0].report().cursor
        await until(lambda: sum(node in row.nodes for row in recorders[0].report(cursor).samples) > 1)
        for _ in range(2 + stalls.INTERVALS_MIN):
            recorders[1]._measure_backlogs(0)
        assert recorders[1].stalls.warnings() == []


@pytest.mark.long
async def test_a_leader_with_a_full_disk_forwards_requests() -> None:
    async with Cluster(3) as cluster:
        node = cluster.leader(0).core.node_id
        stream = streams_in(0, 1)[0]
        assert isinstance(await cluster.ask(node, append((stream, events()))), AppendResult)
        fill(cluster, node)
        for request in (append((stream, events())), ReadStream(stream), append((stream, events()))):
            answer = await cluster.ask(node, request)
            if isinstance(answer, OutcomeUnknown):  # already in the log when the disk filled
                answer = await cluster.ask(node, request)
            assert isinstance(answer, AppendResult | StreamPage), answer
        assert cluster.members[node].replica.stuck is not None


@pytest.mark.parametrize("at", ["write", "sync"])
async def test_a_node_whose_database_hit_a_full_disk_exits_with_that_reason(
    monkeypatch: pytest.MonkeyPatch, at: str
) -> None:
    """The database accepts no writes until it is reopened, so waiting would never end."""
    exits: list[int] = []
    monkeypatch.setattr(os, "_exit", exits.append)
    asyncio.get_running_loop().set_exception_handler(lambda *_: None)
    async with Cluster(1) as cluster:

        def ran_full(*_: object) -> None:
            raise DiskRanFull("no inodes are left")

        monkeypatch.setattr(cluster.storages["n1"], at, ran_full)
        cluster.members["n1"].submit(
            append(("a", events())), timeout_ms=5000, forwarded=False, reply=lambda _: None
        )
        await until(lambda: bool(exits))
    assert exits[0] == EXIT_STORAGE


async def test_no_read_round_is_sent_to_a_peer_that_is_down() -> None:
    async with Cluster(3) as cluster:
        leader = cluster.leader(0)
        down, alive = [one for one in cluster.members if one != leader.core.node_id]
        asked: list[str] = []
        real = leader.replica._links.send_messages

        def send(peer: str, messages: list[Message]) -> None:
            asked.extend(peer for one in messages if isinstance(one, ReadRound))
            real(peer, messages)

        leader.replica._links.send_messages = send  # type: ignore[method-assign]
        stream = streams_in(0, 1)[0]
        await cluster.ask(leader.core.node_id, append((stream, events())))
        cluster.kill(down)
        assert isinstance(await cluster.ask(leader.core.node_id, ReadStream(stream)), StreamPage)
        assert asked == [alive]
