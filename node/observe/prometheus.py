"""Exports a node's metrics in the Prometheus text format, for `GET /metrics`.

`LockFreeMetrics` does the counting, because the counters of `prometheus_client` take a lock for each
update; the library only formats. For each scrape, a new collector turns a snapshot and the node's state
(`NodeView`) into metric families.

Names are `allsource_<what>_<unit or total>`. The daemon's counters are exported from the start, at zero and
with all their labels, so alerts work before the first incident and `rate` sees that incident. With 32
partitions a scrape takes 2 to 3 ms of the event loop, nearly all for formatting; it waits for nothing.

`docs/reference/metrics.md` lists the metrics and `config/grafana-dashboard.json` plots them; tests compare
both with this module. `docs/operating/monitoring.md` says what to alert on.
"""

from __future__ import annotations

import platform
import re
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from typing import NamedTuple, Protocol

from prometheus_client import CollectorRegistry, GCCollector, ProcessCollector
from prometheus_client.exposition import CONTENT_TYPE_LATEST, generate_latest
from prometheus_client.metrics_core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from allsource.cluster.consensus.leadership import FollowerMetrics
from allsource.cluster.membership.liveness import DOWN, SUSPECT, UP
from allsource.config.version import VERSION
from allsource.node.consumer_groups.coordinator import GroupMetrics
from allsource.node.observe import metrics as names
from allsource.node.observe.histogram import Histogram
from allsource.node.observe.insecure_callers import InsecureCalls
from allsource.node.observe.metrics import LockFreeMetrics, MetricsSnapshot
from allsource.storage.model import errors


class PartitionMetrics(NamedTuple):
    """One hosted partition as the node sees it."""

    partition: int
    owner: str | None
    """The partition's leader, if known."""
    leads: bool
    """Whether that is this node."""
    term: int
    commit_index: int
    last_index: int
    """Index of the last entry in this node's log."""
    commit_lag_entries: int
    """Entries between the highest commit index that a leader reported and this node's own."""
    uncommitted_bytes: int
    """Bytes that this node has proposed as leader and that are not committed yet; 0 on a follower."""
    followers: tuple[FollowerMetrics, ...]
    """Empty unless this node leads it."""


class MembershipMetrics(NamedTuple):
    """The cluster map as this node sees it, and the progress of moves in the partitions that it leads."""

    map_version: int
    members: Mapping[str, int]
    """How many members are joining, member and leaving."""
    moves: int
    """Partitions led by this node whose replicas differ from the target replicas."""
    missing_entries: int
    """Entries that the new replicas of those partitions still lack."""
    unavailable: int = 0
    """Partitions of the whole cluster for which this node knows no live leader."""


class ClockMetrics(NamedTuple):
    """The state of the clocks, in seconds."""

    offset_s: float = 0.0
    """How far this node's clock is ahead of the median of the nodes' clocks."""
    step_s: float = 0.0
    """How far this node's clock has recently stepped forward."""
    timestamps_ahead_s: float = 0.0
    """How far the newest timestamp in this node's partitions is in the future."""


class RetentionMetrics(NamedTuple):
    """The events that this node's retention has deleted, and those that each consumer group holds back."""

    deleted: int
    held: Mapping[str, int]
    held_by_parked: Mapping[str, int]
    is_suspended: bool


class NodeView(Protocol):
    """The node state that `/metrics` exports in addition to the counters."""

    def info(self) -> Mapping[str, str]:
        """The labels of `allsource_node_info`."""
        ...

    @property
    def is_ready(self) -> bool: ...

    @property
    def queue_length(self) -> int: ...

    @property
    def queue_capacity(self) -> int: ...

    def partition_metrics(self) -> Iterable[PartitionMetrics]: ...

    @property
    def damaged(self) -> Mapping[int, str]:
        """The partitions whose local replica is corrupt, each with the reason."""
        ...

    def peer_states(self) -> Mapping[str, str]:
        """`"up"`, `"suspect"` or `"down"` for each other node."""
        ...

    def membership_metrics(self) -> MembershipMetrics: ...

    def retention_metrics(self) -> RetentionMetrics: ...

    def clock_metrics(self) -> ClockMetrics: ...

    @property
    def is_transitional(self) -> bool: ...

    def insecure_calls(self) -> list[InsecureCalls]: ...

    @property
    def waiting_reads(self) -> int: ...

    def backup_age_s(self) -> float: ...

    def group_metrics(self) -> Mapping[str, GroupMetrics]: ...

    @property
    def refuses_appends(self) -> bool: ...

    def storage_properties(self) -> Mapping[str, int]:
        """The storage backend's metrics by snake_case name. A name may carry one label in Prometheus
        notation: `sst_bytes{family="events"}`."""
        ...


class _Help(NamedTuple):
    text: str
    label: str = ""
    values: tuple[str, ...] = ()
    """The values of the label that the daemon uses."""


_REASONS = tuple(
    kind.code
    for kind in (
        errors.AllsourceError,
        errors.AccessDenied,
        errors.InvalidRequest,
        errors.TooLarge,
        errors.WrongExpectedVersion,
        errors.WrongExpectedTag,
        errors.MarkRefused,
        errors.EventIdConflict,
        errors.NotFound,
        errors.Unavailable,
        errors.NoOwner,
        errors.NoMajority,
        errors.QueueFull,
        errors.Overloaded,
        errors.DiskFull,
        errors.ShuttingDown,
    )
)

_COUNTERS = {
    names.EVENTS: _Help("Events in the committed appends that this node acknowledged."),
    names.APPENDS: _Help("Appends committed and acknowledged."),
    names.DUPLICATES: _Help(
        "Retries of an append that was already committed, which returned the original result."
    ),
    names.BYTES: _Help("Bytes of the log records of committed appends."),
    names.CONFLICTS: _Help(
        "Appends rejected because a stream version, tag number or mark was not as expected."
    ),
    names.REJECTIONS: _Help(
        "Rejected requests, by error code. Requests that could not be parsed are not counted.",
        "reason",
        _REASONS,
    ),
    names.LIMITED: _Help(
        "Requests and connections rejected because their user reached a per-user limit, by limit.",
        "limit",
        ("connections", "bytes_per_s", "events_per_s", "tag_bytes"),
    ),
    names.HTTP_ANSWERS: _Help(
        "HTTP responses, by status code.", "status", ("200", "201", "400", "404", "409", "503", "504")
    ),
    names.UNKNOWN_OUTCOMES: _Help(
        "Appends that ended with an unknown outcome: they may or may not have been committed."
    ),
    names.FORWARDS: _Help("Requests forwarded to another node."),
    names.DELETED_PASSED: _Help("Deleted events that subscribers and consumer groups passed over."),
    names.ERRORS: _Help("Unexpected internal errors."),
    names.HEARTBEATS: _Help("Heartbeats, sent and received.", "direction", ("sent", "received")),
    names.SUSPICIONS: _Help(
        "Times that this node marked a peer as suspect or down.", "state", (SUSPECT, DOWN)
    ),
    names.LEADERSHIP_CHANGES: _Help(
        "Partition leaderships that this node gained or lost.", "change", ("gained", "lost")
    ),
}

_HISTOGRAMS = {
    names.QUERY: "Read latency, from receiving the request to the response.",
    names.COMMIT: "Append latency, from entering the queue to the commit.",
    names.FSYNC: "Duration of storage syncs.",
}

_STORAGE = {
    "disk_free_bytes": "Free bytes available to this process on the data directory's disk.",
    "scavenge_failures": "Scavenging rounds and purges that failed and will be repeated.",
    "scavenge_last_purge_timestamp_seconds": "Unix time of the last complete purge; 0 if there was none.",
    "scavenge_pending_deletions": "Deletions whose data is still in this node's logs.",
    "scavenge_removed_bytes": "Bytes that scavenging removed from the logs.",
    "scavenge_rewritten_entries": "Log entries that scavenging rewrote.",
    "scrub_bytes": "Bytes of logs and indexes that were read and verified in the background.",
    "scrub_last_pass_timestamp_seconds": "Unix time when the last complete scrub ended; 0 if none has.",
    "entries": "Log entries held in memory, all partitions.",
    "streams": "Streams held in memory, all partitions.",
    "unsynced_writes": "Writes since the last sync.",
    "postgres_syncs": "Transactions committed at the PostgreSQL server.",
    "postgres_reads": "Queries sent to the PostgreSQL server.",
    "postgres_unsynced_bytes": "Bytes waiting to be committed to the PostgreSQL server.",
    "postgres_view_lag_entries": "Committed entries that the tables and views do not show yet.",
    "postgres_view_failures": "Times that the tables and views could not be brought up to date.",
    "rocksdb_memtable_bytes": "Memory used by the write buffers.",
    "rocksdb_immutable_memtables": "Full write buffers waiting to be flushed. Appends are rejected at 4.",
    "rocksdb_sst_bytes": "Size of all SST files, including those that only an open snapshot needs.",
    "rocksdb_live_sst_bytes": "Size of the SST files of the current version.",
    "rocksdb_blob_bytes": "Size of the live blob files (large values).",
    "rocksdb_pending_compaction_bytes": "Estimated bytes that compaction still has to rewrite.",
    "rocksdb_level0_files": "SST files in level 0. Appends are rejected at 64.",
    "rocksdb_estimated_keys": "Estimated number of keys.",
    "rocksdb_write_stopped": "1 while RocksDB has stopped writes, which blocks the event loop.",
    "rocksdb_delayed_write_bytes_per_second": "RocksDB's throttled write rate; 0 if not throttled.",
    "rocksdb_running_compactions": "Running compactions.",
    "rocksdb_running_flushes": "Running flushes.",
    "rocksdb_background_errors": "Flushes and compactions that failed.",
    "rocksdb_block_cache_usage_bytes": "Memory used by the block cache, including indexes and filters.",
    "rocksdb_block_cache_capacity_bytes": "Capacity of the block cache.",
    "rocksdb_wal_bytes": "Size of the write-ahead logs, which a restart replays.",
}
_STORAGE_COUNTERS = frozenset(
    (
        "postgres_syncs",
        "postgres_reads",
        "postgres_view_failures",
        "rocksdb_background_errors",
        "scavenge_failures",
        "scavenge_removed_bytes",
        "scavenge_rewritten_entries",
        "scrub_bytes",
    )
)

_PEER_STATES = (UP, SUSPECT, DOWN)

# Two edges for each power of two, from 33 us to 8.6 s. They are ends of the histogram's buckets, so
# the counts are exact (but for a duration of exactly an edge, which Prometheus would count below it).
_EDGES_NS = [edge for power in range(15, 33) for edge in (1 << power, 3 << (power - 1))] + [1 << 33]


def render(metrics: LockFreeMetrics, view: NodeView) -> tuple[bytes, str]:
    """The response body and its content type."""
    registry = CollectorRegistry(auto_describe=False)
    ProcessCollector(registry=registry)
    GCCollector(registry=registry)
    registry.register(_NodeCollector(metrics.snapshot(), view))
    return generate_latest(registry), CONTENT_TYPE_LATEST


class _NodeCollector(Collector):
    """One scrape."""

    def __init__(self, snapshot: MetricsSnapshot, view: NodeView) -> None:
        self._snapshot = snapshot
        self._view = view

    def collect(self) -> Iterator[Metric]:
        view = self._view
        yield InfoMetricFamily("allsource_build", "The versions of allsource and Python.", value=_build())
        yield InfoMetricFamily("allsource_node", "Labels that identify this node.", value=dict(view.info()))
        yield _gauge("ready", "1 while the node is ready (/health/ready).", view.is_ready)
        yield _gauge("uptime_seconds", "Seconds since the node started.", self._snapshot.uptime)
        yield from _counters(self._snapshot)
        yield from _histograms(self._snapshot)
        yield from _queue(view)
        yield from _partitions(list(view.partition_metrics()))
        yield _gauge(
            "partitions_damaged",
            "Partitions whose replica on this node is corrupt and out of service.",
            len(view.damaged),
        )
        yield from _membership(view.membership_metrics())
        yield _gauge(
            "subscription_reads_waiting",
            "Subscription reads that are waiting for new events (long polls).",
            view.waiting_reads,
        )
        yield from _groups(view.group_metrics())
        yield from _retention(view.retention_metrics())
        yield _peers(view.peer_states())
        yield from _clocks(view.clock_metrics())
        yield _gauge(
            "backup_age_seconds",
            "Age of the newest complete backup that this node was told of; NaN if there is none.",
            view.backup_age_s(),
        )
        yield from _transition(view)
        yield _gauge(
            "storage_pressure",
            "1 while this node would reject appends because its disk is too slow or nearly full. If it "
            "is nearly full, other nodes take over its leaderships.",
            view.refuses_appends,
        )
        yield from _storage(view.storage_properties())


@cache
def _build() -> dict[str, str]:
    return {"version": VERSION, "python": platform.python_version()}


def _gauge(name: str, text: str, value: float) -> Metric:
    return GaugeMetricFamily(f"allsource_{name}", text, value)


def _transition(view: NodeView) -> Iterator[Metric]:
    yield _gauge(
        "security_transitional",
        "1 while tls.mode or auth.anonymous lets this node accept plain or anonymous callers.",
        view.is_transitional,
    )
    total = CounterMetricFamily(
        "allsource_insecure_calls",
        "Native connections and HTTP requests that only a transitional mode accepts, by kind.",
        labels=["kind"],
    )
    still_open = GaugeMetricFamily(
        "allsource_insecure_calls_open",
        "Open native connections and HTTP requests that only a transitional mode accepts, by kind.",
        labels=["kind"],
    )
    for calls in view.insecure_calls():
        total.add_metric([calls["kind"]], calls["total"])
        still_open.add_metric([calls["kind"]], calls["open"])
    yield from (total, still_open)


def _clocks(clocks: ClockMetrics) -> Iterator[Metric]:
    yield _gauge(
        "clock_offset_seconds",
        "How far this node's clock is ahead of the median of the nodes' clocks; negative if it is behind.",
        clocks.offset_s,
    )
    yield _gauge(
        "clock_step_seconds",
        "For an hour after this node's clock has stepped by more than 5 s: how far; negative if backward.",
        clocks.step_s,
    )
    yield _gauge(
        "clock_timestamps_ahead_seconds",
        "How far the newest event timestamp in this node's partitions is in the future.",
        clocks.timestamps_ahead_s,
    )


def _counters(snapshot: MetricsSnapshot) -> Iterator[Metric]:
    by_name = {name: dict.fromkeys(help_.values, 0) for name, help_ in _COUNTERS.items()}
    for (name, label), n in sorted(snapshot.counters.items()):
        by_name.setdefault(name, {})[label] = n
    for name, by_label in by_name.items():
        help_ = _COUNTERS.get(name) or _Help(f"The node's counter {name}.", _label_of(by_label))
        labels = [help_.label] if help_.label else []
        family = CounterMetricFamily(f"allsource_{_safe(name)}", help_.text, labels=labels)
        if not labels:
            family.add_metric([], sum(by_label.values()))
        for label, n in by_label.items() if labels else ():
            family.add_metric([label], n)
        yield family


def _label_of(by_label: Mapping[str, int]) -> str:
    return "label" if any(by_label) else ""


def _histograms(snapshot: MetricsSnapshot) -> Iterator[Metric]:
    for name in sorted(_HISTOGRAMS.keys() | snapshot.histograms.keys()):
        histogram = snapshot.histograms.get(name) or Histogram()
        text = _HISTOGRAMS.get(name, f"The node's latency histogram {name}.")
        counts = histogram.cumulative(_EDGES_NS)
        buckets = [(repr(edge / 1e9), float(n)) for edge, n in zip(_EDGES_NS, counts, strict=True)]
        yield HistogramMetricFamily(
            f"allsource_{_safe(name)}_seconds",
            text,
            buckets=[*buckets, ("+Inf", float(histogram.count))],
            sum_value=histogram.sum,
        )


def _queue(view: NodeView) -> Iterator[Metric]:
    length, capacity = view.queue_length, view.queue_capacity
    yield _gauge("queue_length", "Appends in the ingest queue.", length)
    yield _gauge("queue_capacity", "Appends that the ingest queue can hold.", capacity)
    yield _gauge("queue_fill_ratio", "Fraction of the ingest queue in use.", length / capacity)


# By the fields of `PartitionMetrics`.
_PARTITION = {
    "leads": "1 if this node leads the partition.",
    "term": "Raft term.",
    "commit_index": "Index of the last entry that this node knows to be committed.",
    "last_index": "Index of the last entry in this node's log.",
    "commit_lag_entries": "Entries that the leader has committed and this node has not committed yet.",
    "uncommitted_bytes": "On the leader: bytes of entries that are waiting for a quorum.",
}
_FOLLOWER = {
    "lag_entries": "On the leader: entries that the follower is not known to have on disk. Absent until "
    "the follower first accepts a message from this leader.",
    "replicating": "On the leader: 1 while it reaches the follower and knows where their logs match.",
}


def _partitions(figures: Iterable[PartitionMetrics]) -> Iterator[Metric]:
    own = {name: _of_a_partition(name, text) for name, text in _PARTITION.items()}
    followers = {
        name: _of_a_partition(f"follower_{name}", text, "follower") for name, text in _FOLLOWER.items()
    }
    owner = _of_a_partition("owner", "1 for the partition's leader, if this node knows it.", "owner")
    ownerless = 0
    for figure in figures:
        partition = str(figure.partition)
        for name, family in own.items():
            family.add_metric([partition], getattr(figure, name))
        if figure.owner is None:
            ownerless += 1
        else:
            owner.add_metric([partition, figure.owner], 1)
        for follower, lag, replicating in figure.followers:
            if lag is not None:
                followers["lag_entries"].add_metric([partition, follower], lag)
            followers["replicating"].add_metric([partition, follower], replicating)
    yield from (owner, *own.values(), *followers.values())
    yield _gauge(
        "partitions_without_owner",
        "Partitions with a replica on this node for which it knows no leader.",
        ownerless,
    )


def _of_a_partition(name: str, text: str, *labels: str) -> GaugeMetricFamily:
    return GaugeMetricFamily(f"allsource_partition_{name}", text, labels=["partition", *labels])


def _storage(figures: Mapping[str, int]) -> Iterator[Metric]:
    families: dict[str, CounterMetricFamily | GaugeMetricFamily] = {}
    for key, value in sorted(figures.items()):
        name, _, label = key.partition("{")
        label_name, _, label_value = label.rstrip("}").partition("=")
        family = families.get(name)
        if family is None:
            kind = CounterMetricFamily if name in _STORAGE_COUNTERS else GaugeMetricFamily
            text = _STORAGE.get(name, f"The storage backend's metric {name}.")
            labels = [label_name] if label else []
            family = families[name] = kind(f"allsource_storage_{_safe(name)}", text, labels=labels)
        family.add_metric([label_value.strip('"')] if label else [], value)
    yield from families.values()


def _membership(figures: MembershipMetrics) -> Iterator[Metric]:
    yield _gauge(
        "map_version", "Version of the cluster map that this node has applied.", figures.map_version
    )
    family = GaugeMetricFamily(
        "allsource_members", "Members in this node's cluster map, by state.", labels=["state"]
    )
    for state, count in figures.members.items():
        family.add_metric([state], count)
    yield family
    yield _gauge(
        "moves",
        "On the leader: partitions whose replicas have not yet moved to their target nodes.",
        figures.moves,
    )
    yield _gauge(
        "moves_missing_entries",
        "On the leader: entries that new replicas of its partitions still lack.",
        figures.missing_entries,
    )
    yield _gauge(
        "partitions_unavailable",
        "Partitions of the whole cluster for which this node knows no live leader.",
        figures.unavailable,
    )


def _groups(figures: Mapping[str, GroupMetrics]) -> Iterator[Metric]:
    members = GaugeMetricFamily(
        "allsource_group_members",
        "On the group's coordinator: members of the consumer group.",
        labels=["group"],
    )
    behind = GaugeMetricFamily(
        "allsource_group_events_behind",
        "On the group's coordinator: the lag of the consumer group, in events.",
        labels=["group"],
    )
    for name, (count, events) in sorted(figures.items()):
        members.add_metric([name], count)
        behind.add_metric([name], events)
    yield from (members, behind)


def _retention(figures: RetentionMetrics) -> Iterator[Metric]:
    yield CounterMetricFamily(
        "allsource_retention_deleted_events",
        "Events that this node, as a leader, deleted under a retention policy.",
        figures.deleted,
    )
    yield GaugeMetricFamily(
        "allsource_retention_suspended",
        "1 while the retention policies are suspended after a restore.",
        int(figures.is_suspended),
    )
    held = GaugeMetricFamily(
        "allsource_retention_held_events",
        "Expired events in this node's replicas that wait for the consumer group.",
        labels=["group"],
    )
    by_parked = GaugeMetricFamily(
        "allsource_retention_held_by_parked_events",
        "Those of the held events that are parked, or follow a parked event.",
        labels=["group"],
    )
    for name, events in sorted(figures.held.items()):
        held.add_metric([name], events)
        by_parked.add_metric([name], figures.held_by_parked[name])
    yield from (held, by_parked)


def _peers(states: Mapping[str, str]) -> Metric:
    family = GaugeMetricFamily(
        "allsource_peer_state",
        "1 for the current state of each peer, as this node sees it.",
        labels=["peer", "state"],
    )
    for peer, state in sorted(states.items()):
        for possible in _PEER_STATES:
            family.add_metric([peer, possible], int(state == possible))
    return family


def _safe(name: str) -> str:
    """Replace the characters that Prometheus does not allow in a name."""
    return re.sub(r"[^a-zA-Z0-9_]", "_", name)
