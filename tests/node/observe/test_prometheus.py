"""`/metrics` exposes the recorded metrics and the node's state in a format that Prometheus accepts."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from allsource.cluster.protocol.requests import AppendResult
from allsource.node.observe import metrics as names
from allsource.node.observe.metrics import LockFreeMetrics
from allsource.node.observe.prometheus import METRICS, NAMESPACE_LABEL, Gauge, Latency, Sample, render
from allsource.node.requests.queue import LockFreeEventQueue
from allsource.storage.model.errors import Corrupt
from allsource.storage.open import open_storage
from allsource.storage.postgres.storage import PostgresStorage
from tests.node.appends import append, events
from tests.node.members import Cluster, node_status, streams_in, until
from tests.node.observe.exposition import families_of

Series = dict[tuple[str, tuple[tuple[str, str], ...]], float]
"""Values by name and labels."""


@pytest.fixture
def metrics() -> LockFreeMetrics:
    return LockFreeMetrics(iter((1000.0, 1009.0)).__next__)


def scrape(
    metrics: LockFreeMetrics, state: Iterable[Sample] = (), storage: Mapping[str, int] | None = None
) -> Series:
    """The series as Prometheus would parse them."""
    body, content_type = render(metrics, state, storage or {})
    assert content_type.startswith("text/plain")
    return {
        (sample.name, tuple(sorted(sample.labels.items()))): sample.value
        for family in families_of(body.decode()).values()
        for sample in family.samples
    }


def test_the_exposition_reports_what_was_recorded(metrics: LockFreeMetrics) -> None:
    metrics.record_ingest_batch(7)
    metrics.count(names.APPENDS, 2)
    metrics.count(names.REJECTIONS, 5, "queue_full")
    metrics.count(names.REJECTIONS, 1, "of a new kind")
    metrics.count("something odd", 2)
    for duration in (0.0001, 0.001, 0.001, 20.0):
        metrics.observe(names.COMMIT, duration)
    found = scrape(metrics)
    assert found["allsource_events_total", ()] == 7
    assert found["allsource_appends_total", ()] == 2
    assert found["allsource_rejections_total", (("reason", "queue_full"),)] == 5
    assert found["allsource_rejections_total", (("reason", "of a new kind"),)] == 1
    assert found["allsource_something_odd_total", ()] == 2
    assert found["allsource_uptime_seconds", ()] == 9
    assert found["allsource_commit_seconds_count", ()] == 4
    assert found["allsource_commit_seconds_sum", ()] == pytest.approx(20.0021)
    buckets = {
        float(dict(labels)["le"]): n
        for (name, labels), n in found.items()
        if name == "allsource_commit_seconds_bucket"
    }
    assert [n for edge, n in sorted(buckets.items()) if edge < 0.0001] == [0, 0, 0, 0]
    assert {n for edge, n in buckets.items() if 0.00011 < edge < 0.00099} == {1}
    assert {n for edge, n in buckets.items() if 0.0011 < edge < 9} == {3}
    assert buckets[float("inf")] == 4


def test_the_exposition_has_the_samples_and_the_storage_metrics(metrics: LockFreeMetrics) -> None:
    state: list[Sample] = [
        ("node_info", 1, 'a \\ "b"\n', "n1", "memory", "os"),
        ("ready", False),
        ("insecure_calls", 3, "plain_http"),
        ("retention_deleted_events", 4),
    ]
    storage = {
        'sst_bytes{family="b"}': 2,
        'sst_bytes{family="a"}': 1,
        "block_cache-usage": 4096,
        "rocksdb_background_errors": 5,
    }
    found = scrape(metrics, state, storage)
    identity = (("cluster", 'a \\ "b"\n'), ("durability", "os"), ("node", "n1"), ("storage", "memory"))
    assert found["allsource_node_info", identity] == 1
    (build,) = [dict(labels) for name, labels in found if name == "allsource_build_info"]
    assert build.keys() == {"version", "python"}
    assert found["allsource_ready", ()] == 0
    assert found["allsource_insecure_calls_total", (("kind", "plain_http"),)] == 3
    assert found["allsource_retention_deleted_events_total", ()] == 4
    assert found["allsource_storage_block_cache_usage", ()] == 4096
    assert found["allsource_storage_sst_bytes", (("family", "a"),)] == 1
    assert found["allsource_storage_sst_bytes", (("family", "b"),)] == 2
    assert found["allsource_storage_rocksdb_background_errors_total", ()] == 5
    assert found["process_resident_memory_bytes", ()] > 0


def test_daemon_counters_exist_before_their_first_increment(metrics: LockFreeMetrics) -> None:
    found = scrape(metrics)
    for name in (names.EVENTS, names.APPENDS, names.BYTES, names.CONFLICTS, names.ERRORS, names.FORWARDS):
        assert found[f"allsource_{name}_total", ()] == 0
    for name in (names.QUERY, names.COMMIT, names.FSYNC):
        assert found[f"allsource_{name}_seconds_count", ()] == 0
    for name, label, value in (
        (names.REJECTIONS, "reason", "queue_full"),
        (names.REJECTIONS, "reason", "access_denied"),
        (names.REJECTIONS, "reason", "unavailable"),
        (names.REJECTIONS, "reason", "internal"),
        (names.HEARTBEATS, "direction", "received"),
        (names.SUSPICIONS, "state", "down"),
        (names.LEADERSHIP_CHANGES, "change", "lost"),
    ):
        assert found[f"allsource_{name}_total", ((label, value),)] == 0


@pytest.mark.parametrize(
    "fault",
    [
        "# HELP a_total A.\n# TYPE a_total counter\na_total 1.0\na_total 1.0\n",
        '# HELP a A.\n# TYPE a gauge\na{p="1"} 1.0\na{p="1"} 2.0\n',
        "# HELP a_ms A.\n# TYPE a_ms gauge\na_ms 1.0\n",
        "# HELP a_total A.\n# TYPE a_total gauge\na_total 1.0\n",
        "# HELP a \n# TYPE a gauge\na 1.0\n",
        "# HELP a A.\n# TYPE a gauge\na 1.0\n# HELP b B.\n# TYPE b gauge\nb 1.0\na 2.0\n",
        "# HELP a_total A.\n# TYPE a_total counter\na_total -1.0\n",
        '# HELP a A.\n# TYPE a gauge\na{p=""} 1.0\n',
    ],
)
def test_the_strict_parser_rejects_invalid_text(fault: str) -> None:
    with pytest.raises(AssertionError):
        families_of(fault)


# -- of nodes that run


def properties_of(backend: str, directory: Path) -> Mapping[str, int]:
    """The properties that a storage of this backend reports. PostgreSQL's need no server."""
    if backend == "postgres":
        projection = SimpleNamespace(lag=1, failures=2)
        session = SimpleNamespace(flushes=3, reads=4, projection=projection)
        return PostgresStorage.properties(
            cast(PostgresStorage, SimpleNamespace(_session=session, _layers=[]))
        )
    storage = open_storage(backend=backend, data_dir=directory)
    try:
        return storage.properties()
    finally:
        storage.close()


@pytest.mark.parametrize("backend", ["memory", "rocksdb", "postgres"])
def test_backend_specific_metrics_have_help_texts(
    metrics: LockFreeMetrics, backend: str, tmp_path: Path
) -> None:
    body, _ = render(metrics, (), properties_of(backend, tmp_path / "data"))
    of_storage = {n: f for n, f in families_of(body.decode()).items() if n.startswith("allsource_storage_")}
    assert len(of_storage) > 2
    unexplained = [n for n, f in of_storage.items() if f.documentation.startswith("The storage backend's")]
    assert unexplained == []
    counted = {name for name, family in of_storage.items() if family.type == "counter"}
    assert (
        counted
        == {
            "memory": set(),
            "rocksdb": {"allsource_storage_rocksdb_background_errors"},
            "postgres": {
                f"allsource_storage_postgres_{name}" for name in ("syncs", "reads", "view_failures")
            },
        }[backend]
    )


def scrape_member(cluster: Cluster, node_id: str) -> Series:
    view = cluster.views[node_id]
    return scrape(cluster.metrics[node_id], view.samples(), view.storage_properties())


@pytest.mark.parametrize("has_joined", [True, False])
async def test_a_node_samples_every_gauge_with_the_labels_of_the_table(has_joined: bool) -> None:
    async with Cluster(3) as cluster:
        member = cluster.members["n1"] if has_joined else None
        storage, queue = cluster.storages["n1"], cluster.queues["n1"]
        view = node_status(cluster.settings, "n1", storage, queue, lambda: member, lambda: cluster.map)
        samples = list(view.samples())
    for name, _, *labels in samples:
        metric = METRICS[name]
        assert not isinstance(metric, Latency)
        # This cluster has no namespaces, and so no such label.
        assert len(labels) == len(set(metric.labels) - {NAMESPACE_LABEL}), name
    gauges = {name for name, metric in METRICS.items() if isinstance(metric, Gauge) and not metric.labels}
    of_a_disk = {
        "disk_total_bytes",
        "disk_stored_bytes",
        "disk_time_left_seconds",
    }  # none in memory
    assert gauges - {name for name, *_ in samples} == {"uptime_seconds", *of_a_disk}


async def test_a_node_reports_its_queue_and_its_corrupt_replicas() -> None:
    async with Cluster(1) as cluster:
        member, queue = cluster.members["n1"], LockFreeEventQueue[Any](16)
        for item in range(4):
            queue.try_push(item)
        member.driver.quarantine(5, Corrupt("record 7 fails its CRC"))
        await until(lambda: 5 in cluster.views["n1"].damaged)
        storage = cluster.storages["n1"]
        view = node_status(cluster.settings, "n1", storage, queue, lambda: member, lambda: cluster.map)
        found = scrape(LockFreeMetrics(), view.samples())
    assert found["allsource_queue_length", ()] == 4
    assert found["allsource_queue_capacity", ()] == 16
    assert found["allsource_queue_fill_ratio", ()] == 0.25
    assert found["allsource_partitions_damaged", ()] == 1


async def test_a_node_reports_its_partitions() -> None:
    async with Cluster(3) as cluster:
        leader = cluster.leader(0).core.node_id
        follower, other = sorted(set(cluster.members) - {leader})
        await until(lambda: cluster.members[follower].core.leader_of(0) == leader)
        for node in (leader, follower):
            found, group = scrape_member(cluster, node), cluster.members[node].core.groups[0]
            expected = {
                "leads": node == leader,
                "term": group.term,
                "commit_index": cluster.members[node].replica.commit_index(0),
                "last_index": group.log.last_index,
            }
            for name, value in expected.items():
                assert found[f"allsource_partition_{name}", (("partition", "0"),)] == value, name
            assert found["allsource_partition_owner", (("owner", leader), ("partition", "0"))] == 1
            of_follower = (
                "allsource_partition_follower_replicating",
                (("follower", other), ("partition", "0")),
            )
            assert (of_follower in found) == (node == leader)


async def test_the_lag_of_a_follower_is_absent_until_it_responds() -> None:
    async with Cluster(3) as cluster:
        dead = cluster.leader(0).core.node_id
        cluster.kill(dead)
        await until(lambda: any(member.core.is_leader(0) for member in cluster.members.values()))
        found = scrape_member(cluster, cluster.leader(0).core.node_id)
    labels = (("follower", dead), ("partition", "0"))
    assert found["allsource_partition_follower_replicating", labels] == 0
    assert ("allsource_partition_follower_lag_entries", labels) not in found


async def test_a_node_reports_the_lag_of_its_followers() -> None:
    async with Cluster(3) as cluster:
        stream = streams_in(0, 1)[0]
        owner = cluster.leader(0)
        owner_id = owner.core.node_id
        behind, other = sorted(set(cluster.members) - {owner_id})

        def lag(follower: str) -> float | None:
            series = (("follower", follower), ("partition", "0"))
            return scrape_member(cluster, owner_id).get(
                ("allsource_partition_follower_lag_entries", series)
            )

        def of_partition(node_id: str, name: str) -> float:
            return scrape_member(cluster, node_id)[f"allsource_partition_{name}", (("partition", "0"),)]

        def replicating(follower: str) -> float:
            series = (("follower", follower), ("partition", "0"))
            return scrape_member(cluster, owner_id)["allsource_partition_follower_replicating", series]

        await until(lambda: lag(behind) == lag(other) == 0, "followers that have everything")
        assert replicating(behind) == 1
        cluster.kill(behind)
        for _ in range(5):
            assert isinstance(await cluster.ask(owner_id, append((stream, events()))), AppendResult)
        assert lag(behind) == 5
        assert replicating(behind) == 0
        await until(lambda: lag(other) == 0, "the other follower to have everything")
        assert replicating(other) == 1
        assert of_partition(owner_id, "last_index") == of_partition(owner_id, "commit_index")
        assert of_partition(owner_id, "uncommitted_bytes") == 0
        assert of_partition(owner_id, "commit_lag_entries") == 0

        cluster.start(behind)
        await until(lambda: lag(behind) == 0, "the killed one to catch up")
        await until(lambda: of_partition(behind, "commit_lag_entries") == 0, "it to commit")
        assert of_partition(behind, "commit_index") == of_partition(owner_id, "commit_index")


async def test_an_isolated_node_is_not_ready_and_knows_no_leaders() -> None:
    async with Cluster(3) as cluster:
        assert scrape_member(cluster, "n1")["allsource_ready", ()] == 1
        assert scrape_member(cluster, "n1")["allsource_partitions_without_owner", ()] == 0
        cluster.kill("n2")
        cluster.kill("n3")
        hosted = cluster.settings.partitions
        await until(
            lambda: scrape_member(cluster, "n1")["allsource_partitions_without_owner", ()] == hosted,
            "a node without a majority to give up its leaderships",
        )
        assert scrape_member(cluster, "n1")["allsource_ready", ()] == 0
        down = (("peer", "n2"), ("state", "down"))
        assert scrape_member(cluster, "n1")["allsource_peer_state", down] == 1
        up = (("peer", "n2"), ("state", "up"))
        assert scrape_member(cluster, "n1")["allsource_peer_state", up] == 0
        assert not [name for name, _ in scrape_member(cluster, "n1") if name == "allsource_partition_owner"]
