"""What a node and its peers report while one of its syncs does not return."""

import asyncio

import pytest
import structlog
from structlog.testing import LogCapture

from allsource.cli.control.status import ClusterStatus, merge_statuses, node_rows
from allsource.cli.members.progress import ChangeProgress
from allsource.cli.members.report import problems
from allsource.node.activity import stalls
from allsource.node.replica import hung_disks
from allsource.node.replica.member import ServingNode
from tests.node.appends import append, events
from tests.node.members import Cluster, Link, streams_in, until


class HungSync:
    """Replaces a member's syncs with one that runs until `finish`."""

    def __init__(self, member: ServingNode) -> None:
        self._member, self._number = member, 0
        self.began = member.replica.now()
        member.replica._syncs = self

    def request(self, number: int) -> None:
        self._number = number

    def running_for(self, now: int) -> int:
        return now - self.began

    def finish(self) -> None:
        self._member.replica._syncs = None
        self._member.core.persisted(self._number, self._member.replica.now())


@pytest.fixture(autouse=True)
def _short_times(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hung_disks, "HUNG_US", 1_000_000)
    monkeypatch.setattr(stalls, "INTERVAL_US", 100_000)


def statuses(cluster: Cluster) -> list[ClusterStatus]:
    return [ClusterStatus.read(view.describe()) for view in cluster.views.values()]


async def test_a_hung_disk_is_reported_once_until_its_sync_returns() -> None:
    cluster, log = Cluster(3), LogCapture()
    cluster.logs["n3"] = structlog.wrap_logger(None, [log], structlog.BoundLogger)
    async with cluster:
        sync, view = HungSync(cluster.members["n3"]), cluster.views["n3"]
        await until(lambda: cluster.members["n1"].core.detector.state("n3") == "down")
        await cluster.ask("n1", append(("order-1", events())))
        assert not any(status.warnings for status in statuses(cluster))

        await until(lambda: all(status.nodes[2].disk_hangs for status in statuses(cluster)))
        assert [node_rows(status)[2][1] for status in statuses(cluster)] == [
            *["down, disk hangs"] * 2,
            "up, disk hangs",
        ]
        (warning,) = merge_statuses(statuses(cluster)).warnings
        assert (warning.kind, warning.message.split()[0]) == ("disk", "n3")
        for status in statuses(cluster):
            assert problems(ChangeProgress(status, late=(), silent=())) == [warning.message]
        assert "disk" in view.waits_for()[0]
        assert "disk" in view.waits_for_in_part()[0]
        assert ("disk_hung", True) in view.samples()
        assert cluster.views["n1"].is_ready
        assert ("n1", "n3") not in cluster.renewed, "a handshake would make it look alive"

        sync.finish()
        await until(lambda: view.is_ready and not any(status.warnings for status in statuses(cluster)))
        await cluster.settled()
        assert [line["log_level"] for line in log.entries if "disk" in line["event"]] == ["error", "info"]


async def test_a_busy_leader_with_a_hung_disk_gives_up_its_partition(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """On links of 10 ms, the leader's next append interrupts each election."""
    loop, deliver = asyncio.get_running_loop(), Link._deliver
    async with Cluster(3) as cluster:
        monkeypatch.setattr(Link, "_deliver", lambda *args: loop.call_later(0.005, deliver, *args))
        leader, (stream,) = cluster.leader(0), streams_in(0, 1)
        HungSync(leader)
        while leader.replica.is_leader(0):
            assert not leader.monitors.hung_disks.hangs(leader.core.node_id), "it still leads"
            request = append((stream, events()))
            leader.submit(request, timeout_ms=5000, forwarded=False, reply=lambda _: None)
            await asyncio.sleep(0.003)
        await until(lambda: cluster.leaders(0))
        assert cluster.leader(0) is not leader


async def test_a_sync_that_ends_before_the_node_is_down_costs_no_leadership() -> None:
    async with Cluster(3) as cluster:
        leader = cluster.leader(0)
        term, sync = leader.core.term_of(0), HungSync(leader)
        await until(lambda: leader.replica.sync_running_us() > leader.core.config.suspicion_us * 3 // 2)
        sync.finish()
        await cluster.settled()
        assert leader.core.term_of(0) == term


async def test_a_single_node_with_a_hung_disk_accepts_no_writes() -> None:
    async with Cluster(1) as cluster:
        HungSync(cluster.members["n1"])
        await until(lambda: not cluster.views["n1"].is_ready)
        assert len(statuses(cluster)[0].ownerless()) == cluster.settings.partitions


async def test_a_peer_is_dialled_again_when_its_notices_end() -> None:
    async with Cluster(3) as cluster:
        HungSync(cluster.members["n3"])
        await until(lambda: statuses(cluster)[0].nodes[2].disk_hangs)
        cluster.cut("n1", "n3")
        await until(lambda: ("n1", "n3") in cluster.renewed)
        assert node_rows(statuses(cluster)[0])[2][1] == "down"


async def test_a_pause_of_the_process_is_not_a_hung_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(1) as cluster:
        member = cluster.members["n1"]
        resumed = HungSync(member).began + 60_000_000
        monkeypatch.setattr(member.replica, "_clock", lambda: resumed)
        member.monitors.hung_disks.poll()
        assert cluster.views["n1"].is_ready
