"""Exports a node's metrics in the Prometheus text format, for `GET /metrics`.

`LockFreeMetrics` does the counting, because the counters of `prometheus_client` take a lock for each
update; the library only formats. `METRICS` declares each metric. A scrape fills that table with a snapshot
of the counters and with the samples of the node's state (`node.status`).

Names are `allsource_<what>_<unit or total>`. The daemon's counters are exported from the start, at zero and
with all their labels, so alerts work before the first incident and `rate` sees that incident. With 32
partitions a scrape takes 2 to 3 ms of the event loop, nearly all for formatting; it waits for nothing.

`docs/reference/metrics.md` lists the metrics and `config/grafana-dashboard.json` plots them; tests compare
both with this module. `docs/operating/monitoring.md` says what to alert on.
"""

import platform
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from prometheus_client import CollectorRegistry, GCCollector, ProcessCollector
from prometheus_client.exposition import CONTENT_TYPE_LATEST, generate_latest
from prometheus_client.metrics_core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from allsource.cluster.membership.liveness import DOWN, SUSPECT
from allsource.config.version import VERSION
from allsource.node.observe import metrics as names
from allsource.node.observe.histogram import Histogram
from allsource.node.observe.metrics import LockFreeMetrics, MetricsSnapshot
from allsource.storage.model import errors

Sample = tuple[str, float, *tuple[str, ...]]
"""A name in `METRICS`, a value, and the values of the metric's labels."""


class Gauge(NamedTuple):
    """A metric that can rise and fall. `text` is its help text."""

    text: str
    labels: tuple[str, ...] = ()


class Counter(NamedTuple):
    """A metric that only rises. It has at most one label."""

    text: str
    labels: tuple[str, ...] = ()
    initial: tuple[str, ...] = ()
    """The values of the label that are exported before their first increment."""


class Latency(NamedTuple):
    """A histogram of durations."""

    text: str


_REASONS = tuple(
    kind.code
    for kind in (
        errors.AllsourceError,
        errors.AccessDenied,
        errors.QuotaExceeded,
        errors.InvalidRequest,
        errors.TooLarge,
        errors.WrongExpectedVersion,
        errors.WrongExpectedTag,
        errors.ConditionFailed,
        errors.TimerFired,
        errors.MarkRefused,
        errors.EventIdConflict,
        errors.NotFound,
        errors.Unavailable,
        errors.NoOwner,
        errors.NoMajority,
        errors.QueueFull,
        errors.Overloaded,
        errors.DiskFull,
        errors.TimestampAhead,
        errors.ShuttingDown,
    )
)

NAMESPACE_LABEL = "namespace_name"
"""Kubernetes sets the label `namespace`. Without namespaces, groups and timers lack this one."""
_PARTITION, _FOLLOWER = ("partition",), ("partition", "follower")
_NAMESPACE, _GROUP = (NAMESPACE_LABEL,), ("group", NAMESPACE_LABEL)

Table = Mapping[str, Gauge | Counter | Latency]

METRICS: Table = {
    "build_info": Gauge("The versions of allsource and Python.", ("version", "python")),
    "node_info": Gauge("Labels that identify this node.", ("cluster", "node", "storage", "durability")),
    "ready": Gauge("1 while the node is ready (/health/ready)."),
    "uptime_seconds": Gauge("Seconds since the node started."),
    names.EVENTS: Counter("Events in the committed appends that this node acknowledged."),
    names.APPENDS: Counter("Appends committed and acknowledged."),
    names.MARK_MOVES: Counter("Committed writes that only moved marks. They do not count as appends."),
    names.DUPLICATES: Counter(
        "Retries of an append that was already committed, which returned the original result."
    ),
    names.BYTES: Counter("Bytes of the log records of committed appends."),
    names.CONFLICTS: Counter(
        "Appends rejected because a stream version, tag number or mark was not as expected, or a condition"
        " failed."
    ),
    names.REJECTIONS: Counter(
        "Rejected requests, by error code. Requests that could not be parsed are not counted.",
        ("reason",),
        _REASONS,
    ),
    names.LIMITED: Counter(
        "Requests and connections rejected because their user reached a per-user limit, by limit.",
        ("limit",),
        ("connections", "bytes_per_s", "events_per_s", "tag_bytes"),
    ),
    names.HTTP_ANSWERS: Counter(
        "HTTP responses, by status code.", ("status",), ("200", "201", "400", "404", "409", "503", "504")
    ),
    names.HTTP_BATCHED_APPENDS: Counter(
        "Appends in HTTP batches, by the status code of their outcome.",
        ("status",),
        ("200", "201", "400", "409", "503", "504"),
    ),
    names.UNKNOWN_OUTCOMES: Counter(
        "Appends that ended with an unknown outcome: they may or may not have been committed."
    ),
    names.FORWARDS: Counter("Requests forwarded to another node."),
    names.DELETED_PASSED: Counter("Deleted events that subscribers and consumer groups passed over."),
    names.ERRORS: Counter("Unexpected internal errors."),
    names.HEARTBEATS: Counter("Heartbeats, sent and received.", ("direction",), ("sent", "received")),
    names.SUSPICIONS: Counter(
        "Times that this node marked a peer as suspect or down.", ("state",), (SUSPECT, DOWN)
    ),
    names.LEADERSHIP_CHANGES: Counter(
        "Partition leaderships that this node gained or lost.", ("change",), ("gained", "lost")
    ),
    names.COMMIT: Latency("Append latency, from entering the queue to the commit."),
    names.FSYNC: Latency("Duration of storage syncs."),
    names.QUERY: Latency("Read latency, from receiving the request to the response."),
    "queue_length": Gauge("Appends in the ingest queue."),
    "queue_capacity": Gauge("Appends that the ingest queue can hold."),
    "queue_fill_ratio": Gauge("Fraction of the ingest queue in use."),
    "partition_owner": Gauge(
        "1 for the partition's leader, if this node knows it.", ("partition", "owner")
    ),
    "partition_leads": Gauge("1 if this node leads the partition.", _PARTITION),
    "partition_bytes": Gauge("Bytes of this node's replica.", _PARTITION),
    "partition_term": Gauge("Raft term.", _PARTITION),
    "partition_commit_index": Gauge(
        "Index of the last entry that this node knows to be committed.", _PARTITION
    ),
    "partition_last_index": Gauge("Index of the last entry in this node's log.", _PARTITION),
    "partition_commit_lag_entries": Gauge(
        "Entries that the leader has committed and this node has not committed yet.", _PARTITION
    ),
    "partition_uncommitted_bytes": Gauge(
        "On the leader: bytes of entries that are waiting for a quorum.", _PARTITION
    ),
    "partition_follower_lag_entries": Gauge(
        "On the leader: entries that the follower is not known to have on disk. Absent until the follower "
        "first accepts a message from this leader.",
        _FOLLOWER,
    ),
    "partition_follower_replicating": Gauge(
        "On the leader: 1 while it reaches the follower and knows where their logs match."
        " Never 0 for a non-voter: its series are absent then.",
        _FOLLOWER,
    ),
    "partitions_without_owner": Gauge(
        "Partitions with a replica on this node for which it knows no leader."
    ),
    "partitions_damaged": Gauge("Partitions whose replica on this node is corrupt and out of service."),
    "corruptions": Counter("Corrupt replicas and indexes that this node has found, also before a restart."),
    "log_write_failures": Counter("Attempts to write the log that failed because the disk was full."),
    "map_version": Gauge("Version of the cluster map that this node has applied."),
    "cluster_paused": Gauge("1 while copies and automatic changes are paused."),
    "members": Gauge("Members in this node's cluster map, by state.", ("state",)),
    "members_lost": Gauge("Members that were silent for reassign_after, and have not been readmitted."),
    "repair_decisions": Counter(
        "Decisions about lost nodes, empty and full disks that this node has committed, by action.",
        ("action",),
    ),
    "disk_unrelieved": Gauge("1 if this node's machine is tight, and cannot give a replica away."),
    "moves": Gauge("On the leader: partitions whose replicas have not yet moved to their target nodes."),
    "moves_missing_entries": Gauge(
        "On the leader: entries that new replicas of its partitions still lack."
    ),
    "moves_blocked": Gauge("Moves of the whole cluster that cannot finish now."),
    "moves_remaining_bytes": Gauge("Estimated bytes that the whole cluster has yet to copy."),
    "partitions_under_replicated": Gauge(
        "Partitions of the whole cluster with fewer available replicas than the map names."
    ),
    "partitions_unavailable": Gauge(
        "Partitions of the whole cluster for which this node knows no live leader."
    ),
    "subscription_reads_waiting": Gauge("Subscription reads that are waiting for new events (long polls)."),
    "group_members": Gauge("On the group's coordinator: members of the consumer group.", _GROUP),
    "group_events_behind": Gauge(
        "On the group's coordinator: the lag of the consumer group, in events.", _GROUP
    ),
    "group_oldest_unhandled_age_seconds": Gauge(
        "On the group's coordinator: the age of the oldest event that the group has not handled, or 0.",
        _GROUP,
    ),
    "group_parked_events": Gauge(
        "On the group's coordinator: the parked events (dead letters) of the group.", _GROUP
    ),
    "group_retry_age_seconds": Gauge(
        "On the group's coordinator: how long its longest retry has been failing, or 0.", _GROUP
    ),
    "retention_deleted_events": Counter(
        "Events that this node, as a leader, deleted under a retention policy."
    ),
    "retention_suspended": Gauge("1 while a restore has suspended retention and timers."),
    "retention_held_events": Gauge(
        "Expired events in this node's replicas that wait for the consumer group.", _GROUP
    ),
    "retention_held_by_parked_events": Gauge(
        "Those of the held events that are parked, or follow a parked event.", _GROUP
    ),
    "namespace_size_bytes": Gauge(
        "A namespace's live events, labels, timers and marks, in the whole cluster.", _NAMESPACE
    ),
    "namespace_quota_bytes": Gauge("The quota of a namespace that has one.", _NAMESPACE),
    "namespace_waiting_bytes": Gauge(
        "A namespace's removed events and timers that wait for a backup or a scavenge.", _NAMESPACE
    ),
    "namespace_waiting_max_bytes": Gauge("With more waiting bytes, its appends are rejected.", _NAMESPACE),
    "namespace_counting": Gauge("1 while a namespace's size is provisional.", _NAMESPACE),
    "namespace_appended_events": Counter(
        "Events that this node appended to a namespace as a leader.", _NAMESPACE
    ),
    "namespace_appended_bytes": Counter("The size of those events.", _NAMESPACE),
    "namespace_rejections": Counter("Appends that this node rejected because of the quota.", _NAMESPACE),
    "namespace_stuck_groups": Gauge(
        "A namespace's stuck consumer groups, among those that this node coordinates.", _NAMESPACE
    ),
    "timers_pending": Gauge("Timers in this node's replicas that have not fired.", _NAMESPACE),
    "timers_overdue": Gauge(
        "Those that have been due for over a second; in a long backlog, only the first.", _NAMESPACE
    ),
    "timers_late_seconds": Gauge(
        "For how long the first overdue timer has waited; 0 if there is none.", _NAMESPACE
    ),
    "timers_fired": Counter("Timers that this node fired as a leader.", _NAMESPACE),
    "peer_state": Gauge("1 for the current state of each peer, as this node sees it.", ("peer", "state")),
    "clock_offset_seconds": Gauge(
        "How far this node's clock is ahead of the median of the machines' clocks; negative if behind."
    ),
    "clock_step_seconds": Gauge(
        "For an hour after this node's clock has stepped by more than 5 s: how far; negative if backward."
    ),
    "clock_timestamps_ahead_seconds": Gauge(
        "How far the newest event timestamp in this node's partitions is in the future."
    ),
    "backup_age_seconds": Gauge(
        "Age of the newest complete backup that this node knows of; NaN if there is none."
    ),
    "certificate_expiring": Gauge(
        "1 from 30 days, or a third of its life if that is shorter, before a certificate expires, by use.",
        ("use",),
    ),
    "certificate_expiry_seconds": Gauge(
        "Time until the first certificate of each use expires; negative afterwards, "
        "and NaN if there is none.",
        ("use",),
    ),
    "connections_refused": Counter(
        "Times that a connection was refused, closed or delayed at a connection limit, by limit.",
        ("limit",),
    ),
    "pauses": Counter(
        "Times that the process or a sync stalled for longer than suspicion_timeout, by cause.", ("cause",)
    ),
    "disk_total_bytes": Gauge("Size of the file system of this node's machine."),
    "disk_stored_bytes": Gauge("Bytes of all replicas on this node's machine."),
    "disk_level": Gauge(
        "1 for the level of this node's machine: roomy, filling, tight or full.", ("level",)
    ),
    "disk_time_left_seconds": Gauge(
        "Time until this node's machine has only its reserve free, at the recent growth of"
        " its replicas; NaN if they do not grow."
    ),
    "disk_hung": Gauge("1 while a sync of this node does not return."),
    "disk_slow": Gauge("1 while most syncs of this node are slow."),
    "link_slow": Gauge("1 while most round trips to a peer are slow, by peer.", ("peer",)),
    "yielding": Gauge("1 while this node leaves leadership to other nodes, by reason.", ("reason",)),
    "reload_failed": Gauge("1 while the users or the certificates cannot be reloaded, by file.", ("file",)),
    "users_differ": Gauge("1 while the running nodes have different users."),
    "security_transitional": Gauge(
        "1 while tls.mode or auth.anonymous lets this node accept plain or anonymous callers."
    ),
    "insecure_calls": Counter(
        "Native connections and HTTP requests that only a transitional mode accepts, by kind.", ("kind",)
    ),
    "insecure_calls_open": Gauge(
        "Open native connections and HTTP requests that only a transitional mode accepts, by kind.",
        ("kind",),
    ),
    "storage_pressure": Gauge(
        "1 while this node would reject appends because its disk is too slow or nearly full, or its "
        "PostgreSQL server is unavailable. Unless the disk is only slow, other nodes take over its "
        "leaderships."
    ),
}
"""Every node exports these, in this order."""

STORAGE_METRICS: Mapping[str, Gauge | Counter] = {
    "disk_free_bytes": Gauge("Free bytes available to this process on the data directory's disk."),
    "scavenge_failures": Counter("Scavenging rounds and purges that failed and will be repeated."),
    "scavenge_last_purge_timestamp_seconds": Gauge(
        "Unix time of the last complete purge; 0 if there was none."
    ),
    "scavenge_pending_deletions": Gauge("Deletions whose data is still in this node's logs."),
    "scavenge_removed_bytes": Counter("Bytes that scavenging removed from the logs."),
    "scavenge_rewritten_entries": Counter("Log entries that scavenging rewrote."),
    "scrub_bytes": Counter("Bytes of logs and indexes that were read and verified in the background."),
    "scrub_last_pass_timestamp_seconds": Gauge(
        "Unix time when the last complete scrub ended; 0 if none has."
    ),
    "entries": Gauge("Log entries held in memory, all partitions."),
    "streams": Gauge("Streams held in memory, all partitions."),
    "unsynced_writes": Gauge("Writes since the last sync."),
    "postgres_syncs": Counter("Transactions committed at the PostgreSQL server."),
    "postgres_reads": Counter("Queries sent to the PostgreSQL server."),
    "postgres_unsynced_bytes": Gauge("Bytes waiting to be committed to the PostgreSQL server."),
    "postgres_view_lag_entries": Gauge("Committed entries that the tables and views do not show yet."),
    "postgres_view_failures": Counter("Times that the tables and views could not be brought up to date."),
    "rocksdb_memtable_bytes": Gauge("Memory used by the write buffers."),
    "rocksdb_immutable_memtables": Gauge(
        "Full write buffers waiting to be flushed. Appends are rejected at 4."
    ),
    "rocksdb_sst_bytes": Gauge("Size of all SST files, including those that only an open snapshot needs."),
    "rocksdb_live_sst_bytes": Gauge("Size of the SST files of the current version."),
    "rocksdb_blob_bytes": Gauge("Size of the live blob files (large values)."),
    "rocksdb_pending_compaction_bytes": Gauge("Estimated bytes that compaction still has to rewrite."),
    "rocksdb_level0_files": Gauge("SST files in level 0. Appends are rejected at 64."),
    "rocksdb_estimated_keys": Gauge("Estimated number of keys."),
    "rocksdb_write_stopped": Gauge("1 while RocksDB has stopped writes, which blocks the event loop."),
    "rocksdb_delayed_write_bytes_per_second": Gauge("RocksDB's throttled write rate; 0 if not throttled."),
    "rocksdb_running_compactions": Gauge("Running compactions."),
    "rocksdb_running_flushes": Gauge("Running flushes."),
    "rocksdb_background_errors": Counter("Flushes and compactions that failed."),
    "rocksdb_block_cache_usage_bytes": Gauge(
        "Memory used by the block cache, including indexes and filters."
    ),
    "rocksdb_block_cache_capacity_bytes": Gauge("Capacity of the block cache."),
    "rocksdb_wal_bytes": Gauge("Size of the write-ahead logs, which a restart replays."),
}
"""A node exports those that its storage reports, with the prefix `storage_`."""

# Two edges for each power of two, from 33 us to 8.6 s. They are ends of the histogram's buckets, so
# the counts are exact (but for a duration of exactly an edge, which Prometheus would count below it).
_EDGES_NS = [edge for power in range(15, 33) for edge in (1 << power, 3 << (power - 1))] + [1 << 33]


def render(
    metrics: LockFreeMetrics, state: Iterable[Sample], storage: Mapping[str, int], table: Table = METRICS
) -> tuple[bytes, str]:
    """The response body and its content type. `storage` has the storage's own metrics by name. Such a name
    may carry one label in Prometheus notation: `sst_bytes{family="events"}`."""
    snapshot = metrics.snapshot()
    own: list[Sample] = [
        ("build_info", 1, VERSION, platform.python_version()),
        ("uptime_seconds", snapshot.uptime),
    ]
    registry = CollectorRegistry(auto_describe=False)
    ProcessCollector(registry=registry)
    GCCollector(registry=registry)
    registry.register(
        _Families([*_node_families(snapshot, [*own, *state], table), *_storage_families(storage)])
    )
    return generate_latest(registry), CONTENT_TYPE_LATEST


def render_table(samples: Iterable[Sample], table: Mapping[str, Gauge | Counter]) -> tuple[bytes, str]:
    """Like `render`, with nothing but these samples."""
    series = _series(samples, table)
    families: list[Metric] = [_family(name, metric, series[name]) for name, metric in table.items()]
    return generate_latest(_Families(families)), CONTENT_TYPE_LATEST


def _series(samples: Iterable[Sample], table: Table) -> dict[str, dict[tuple[str, ...], float]]:
    series: dict[str, dict[tuple[str, ...], float]] = {name: {} for name in table}
    for name, value, *labels in samples:
        series[name][tuple(labels)] = value
    return series


class _Families(Collector):
    """The metric families of one scrape."""

    def __init__(self, families: list[Metric]) -> None:
        self._families = families

    def collect(self) -> list[Metric]:
        return self._families


def _node_families(
    snapshot: MetricsSnapshot, samples: Iterable[Sample], declared: Table
) -> Iterator[Metric]:
    """The metrics of the table, and any others that were recorded under a name of their own."""
    table = dict(declared)
    for name in snapshot.histograms:
        table.setdefault(name, Latency(f"The node's latency histogram {name}."))
    labelled = {name for name, label in snapshot.counters if label}
    for name, _ in snapshot.counters:
        table.setdefault(
            name, Counter(f"The node's counter {name}.", ("label",) if name in labelled else ())
        )
    series = _series(samples, table)
    for name, metric in table.items():
        if isinstance(metric, Latency):
            yield _histogram(name, metric.text, snapshot.histograms.get(name) or Histogram())
        elif isinstance(metric, Counter):
            yield _family(name, metric, series[name] or _counts(snapshot, name, metric))
        else:
            yield _family(name, metric, series[name])


def _counts(snapshot: MetricsSnapshot, name: str, metric: Counter) -> dict[tuple[str, ...], float]:
    counts = {label: n for (counter, label), n in sorted(snapshot.counters.items()) if counter == name}
    if not metric.labels:
        return {(): sum(counts.values())}
    return {(label,): n for label, n in (dict.fromkeys(metric.initial, 0) | counts).items()}


def _storage_families(properties: Mapping[str, int]) -> Iterator[Metric]:
    families: dict[str, CounterMetricFamily | GaugeMetricFamily] = {}
    for key, value in sorted(properties.items()):
        name, _, label = key.partition("{")
        label_name, _, label_value = label.rstrip("}").partition("=")
        if name not in families:
            metric = STORAGE_METRICS.get(name) or Gauge(f"The storage backend's metric {name}.")
            labels = (label_name,) if label else ()
            families[name] = _family(f"storage_{name}", metric._replace(labels=labels), {})
        families[name].add_metric([label_value.strip('"')] if label else [], value)
    yield from families.values()


def _family(
    name: str, metric: Gauge | Counter, series: Mapping[tuple[str, ...], float]
) -> CounterMetricFamily | GaugeMetricFamily:
    kind = CounterMetricFamily if isinstance(metric, Counter) else GaugeMetricFamily
    family = kind(f"allsource_{_safe(name)}", metric.text, labels=metric.labels)
    for labels, value in series.items():
        family.add_metric(labels, value)
    return family


def _histogram(name: str, text: str, histogram: Histogram) -> Metric:
    counts = histogram.cumulative(_EDGES_NS)
    buckets = [(repr(edge / 1e9), float(n)) for edge, n in zip(_EDGES_NS, counts, strict=True)]
    return HistogramMetricFamily(
        f"allsource_{_safe(name)}_seconds",
        text,
        buckets=[*buckets, ("+Inf", float(histogram.count))],
        sum_value=histogram.sum,
    )


def _safe(name: str) -> str:
    """Replace the characters that Prometheus does not allow in a name."""
    return re.sub(r"[^a-zA-Z0-9_]", "_", name)
