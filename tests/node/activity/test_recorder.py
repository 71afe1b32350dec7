"""Every member of an in-process cluster reports the activity of all, also over HTTP."""

from pathlib import Path

import jsonschema
import msgpack
import pytest
import structlog
from aiohttp.test_utils import TestClient, TestServer

from allsource.cluster.protocol.requests import (
    AppendRequest,
    GroupHeartbeat,
    ReadLag,
    ReadMark,
    ReadPartition,
    ReadStream,
)
from allsource.config.schema import Limits
from allsource.node.activity import recorder
from allsource.node.activity.failovers import FailoverWatch
from allsource.node.activity.report import ClusterActivity, LeaderChange, NodeChange
from allsource.node.http.app import Access, Health, make_app
from allsource.node.http.callers import Callers
from allsource.node.observe.audit import Audit
from allsource.node.observe.metrics import APPENDS, MARK_MOVES, QUERY
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.entry import Mark
from tests.node.appends import append, events
from tests.node.members import Cluster, streams_in, until
from tests.node.users import token_of
from tests.support.http_app import closed
from tests.support.tokens import bearer, watcher
from tests.toy_service import ToyService

PATH = "/v1/cluster/activity"


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recorder, "INTERVAL_US", 200_000)
    monkeypatch.setattr(recorder, "STEP_US", 600_000_000)  # the loop's clock falls behind on a busy machine


def report(cluster: Cluster, node: str = "n1", after: str = "") -> ClusterActivity:
    return cluster.members[node].monitors.activity.report(after)


def final_leaders(found: ClusterActivity) -> list[str | None]:
    leaders = found.initial.leaders.copy()
    for change in found.changes:
        if isinstance(change, LeaderChange):
            leaders[change.partition] = change.leader
    return leaders


async def recorded(cluster: Cluster) -> None:
    """Wait until n1 has recorded the settled leaders, one loop iteration after they change."""
    await cluster.settled()
    await until(
        lambda: [[one] for one in final_leaders(report(cluster))] == [*map(cluster.leaders, range(8))]
    )


async def test_every_node_has_the_traffic_of_the_node_that_served_it() -> None:
    async with Cluster(3) as cluster:
        [stream], [leader] = streams_in(0, 1), cluster.leaders(0)

        def served(observer: str) -> list:
            found = (sample.nodes.get(leader) for sample in report(cluster, observer).samples)
            return [one for one in found if one and one.appends_per_s and one.reads_per_s]

        for _ in range(100_000):
            if all(map(served, cluster.members)):
                break
            await cluster.ask("n2", append((stream, events(3))))
            await cluster.ask("n2", ReadStream(stream, limit=1))
        for observer in cluster.members:
            one = served(observer)[0]
            assert one.events_per_s == pytest.approx(3 * one.appends_per_s, abs=0.3)
            assert 0 < one.append_p50_ms <= one.append_p99_ms
            assert 0 < one.read_p50_ms <= one.read_p99_ms


async def test_the_clusters_own_reads_do_not_count_as_traffic() -> None:
    async with Cluster(1) as cluster:
        for request in (ReadStream("$retention"), ReadMark(0, "billing"), GroupHeartbeat("billing")):
            await cluster.ask("n1", request)
        for request in (ReadLag(0, 0), ReadPartition(0, NUMBER_MAX)):  # the console's poll of the groups
            await cluster.ask("n1", request)
        assert cluster.metrics["n1"].histogram(QUERY).count >= 5
        cursor = report(cluster).cursor
        await until(lambda: len(report(cluster, after=cursor).samples) >= 2)
        assert {sample.nodes["n1"].reads_per_s for sample in report(cluster).samples} == {0}


async def test_a_move_of_a_mark_is_not_an_append() -> None:
    async with Cluster(1) as cluster:
        [stream] = streams_in(0, 1)
        await cluster.ask("n1", append((stream, events(1))))
        for generation in range(1, 6):
            await cluster.ask("n1", AppendRequest((), marks=(Mark("billing", 1, generation),), partition=0))
        counters = cluster.metrics["n1"].snapshot().counters
        assert (counters[APPENDS, ""], counters.get((MARK_MOVES, ""))) == (1, 5)
        cursor = report(cluster).cursor
        await until(lambda: len(report(cluster, after=cursor).samples) >= 2)
        traffic = [sample.nodes["n1"] for sample in report(cluster).samples]
        assert [one.appends_per_s for one in traffic] == [one.events_per_s for one in traffic]


async def test_a_failover_is_recorded_also_where_the_partition_is_not_hosted() -> None:
    async with Cluster(5) as cluster:
        await recorded(cluster)
        partition = next(p for p in range(8) if p not in cluster.members["n1"].core.groups)
        [old], before = cluster.leaders(partition), report(cluster)
        cluster.kill(old)
        await recorded(cluster)
        [new], found = cluster.leaders(partition), report(cluster, after=before.cursor)

    assert not found.complete
    assert found.initial.leaders == final_leaders(before)
    changes = [one for one in found.changes if isinstance(one, LeaderChange) and one.partition == partition]
    assert (changes[0].leader, changes[-1].leader) == (None, new)
    assert changes[0].term < changes[-1].term
    assert [one.state for one in found.changes if isinstance(one, NodeChange) and one.node == old][
        -1
    ] == "down"


async def test_a_dead_replica_lags_by_what_it_missed() -> None:
    async with Cluster(3) as cluster:
        [stream], [leader] = streams_in(0, 1), cluster.leaders(0)
        dead, observer = sorted(cluster.members.keys() - {leader})
        await until(lambda: report(cluster, observer).lag[0] == dict.fromkeys(cluster.members, 0))
        cluster.kill(dead)
        for _ in range(20):
            await cluster.ask(leader, append((stream, events())))
        for node in (leader, observer):
            await until(lambda node=node: report(cluster, node).lag[0].get(dead, 0) >= 20)
            await until(lambda node=node: report(cluster, node).lag[0].get(observer) == 0)


async def test_polls_with_a_cursor_add_up_to_the_whole_history() -> None:
    async with Cluster(3) as cluster:
        await recorded(cluster)
        polls = [report(cluster)]

        def poll() -> ClusterActivity:
            polls.append(report(cluster, after=polls[-1].cursor))
            return polls[-1]

        cluster.cut("n3", "n1")
        cluster.cut("n3", "n2")
        await until(lambda: set(final_leaders(poll())) == {"n1", "n2"})
        await until(lambda: poll().samples)
        whole = report(cluster)
        while poll().cursor != whole.cursor:
            whole = report(cluster)

    assert not any(one.complete for one in polls[1:])
    assert [sample for one in polls for sample in one.samples] == whole.samples
    merged = sorted((change for one in polls for change in one.changes), key=lambda one: one.time_ms)
    assert merged == whole.changes
    assert merged


async def test_a_cursor_that_cannot_be_continued_gives_the_whole_history() -> None:
    async with Cluster(3) as cluster:
        await recorded(cluster)
        cursor = report(cluster).cursor
        assert not report(cluster, after=cursor).complete
        for other in ("nonsense", "1700000000000", cursor + "999", report(cluster, "n2").cursor):
            assert report(cluster, after=other).complete, other
        cluster.kill("n1")
        cluster.start("n1")
        assert report(cluster, after=cursor).complete


async def test_a_step_of_the_wall_clock_moves_the_whole_history() -> None:
    async with Cluster(1) as cluster:
        await until(lambda: report(cluster).samples)
        before = report(cluster)
        cluster.ahead_us["n1"] = -3600 * 1_000_000
        after = report(cluster, after=before.cursor)
        assert after.complete
        assert after.samples[0].time_ms - before.samples[0].time_ms == pytest.approx(-3_600_000, rel=0.01)
        await until(lambda: report(cluster, after=after.cursor).samples, "samples after the step")


async def test_a_failure_to_record_does_not_stop_the_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FailoverWatch, "poll", lambda self, now: 1 / 0)
    async with Cluster(3) as cluster:
        result = await cluster.ask("n1", append(("s", events())))
        assert not isinstance(result, Exception)


async def test_traffic_and_lag_need_the_role_ops_or_admin(tmp_path: Path) -> None:
    async with Cluster(3) as cluster:
        await recorded(cluster)
        cluster.kill("n3")
        await recorded(cluster)
        await until(lambda: report(cluster).samples)
        app = make_app(
            ToyService(),
            limits=Limits(),
            health=Health(
                metrics_render=lambda: (b"", "text/plain"),
                readiness=list,
                activity=lambda: cluster.members["n1"].monitors.activity,
            ),
            access=Access(callers=Callers(watcher(tmp_path), (), (), Audit(structlog.get_logger()))),
        )
        async with TestClient(TestServer(app), headers=bearer(token_of("operator").text)) as http:
            api = await (await http.get("/v1/openapi.json")).json()
            schema = {"$ref": "#/components/schemas/ClusterActivity", "components": api["components"]}
            for user, sees in (("operator", True), ("administrator", True), ("reader", False)):
                body = await (await http.get(PATH, headers=bearer(token_of(user).text))).json()
                jsonschema.validate(body, closed(schema))
                assert (bool(body["samples"]), bool(body["lag"]), not body["redacted"]) == (sees,) * 3
                assert {change["kind"] for change in body["changes"]} == {"leader", "node"}

            packed = await http.get(
                PATH, params={"after": body["cursor"]}, headers={"Accept": "application/msgpack"}
            )
            assert msgpack.unpackb(await packed.read())["complete"] is False
