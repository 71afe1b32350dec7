"""A stub node with a value for every metric."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

from allsource.cluster.consensus.leadership import FollowerMetrics
from allsource.node.consumer_groups.coordinator import GroupMetrics
from allsource.node.observe.insecure_callers import InsecureCallers, InsecureCalls
from allsource.node.observe.prometheus import (
    ClockMetrics,
    MembershipMetrics,
    PartitionMetrics,
    RetentionMetrics,
)


class View:
    queue_length = 3
    queue_capacity = 12
    is_ready = False
    refuses_appends = True
    waiting_reads = 41
    damaged: Mapping[int, str] = MappingProxyType({5: "record 7 fails its CRC"})

    is_transitional = False

    def insecure_calls(self) -> list[InsecureCalls]:
        return InsecureCallers().figures()

    def clock_metrics(self) -> ClockMetrics:
        return ClockMetrics(-7.5, 60.0, 0.0)

    def info(self) -> Mapping[str, str]:
        return {"node": "n1", "cluster": 'a \\ "b"\n'}

    def partition_metrics(self) -> list[PartitionMetrics]:
        followers = (FollowerMetrics("n2", 7, True), FollowerMetrics("n3", None, False))
        return [
            PartitionMetrics(0, "n1", True, 4, 17, 24, 0, 900, followers),
            PartitionMetrics(1, None, False, 5, 0, 2, 6, 0, ()),
        ]

    def peer_states(self) -> Mapping[str, str]:
        return {"n3": "down", "n2": "up"}

    def membership_metrics(self) -> MembershipMetrics:
        return MembershipMetrics(7, {"joining": 1, "member": 3, "leaving": 0}, 12, 3456)

    def retention_metrics(self) -> RetentionMetrics:
        return RetentionMetrics(3, {"billing": 2}, {"billing": 1}, False)

    def backup_age_s(self) -> float:
        return 3600.0

    def group_metrics(self) -> Mapping[str, GroupMetrics]:
        return {"billing": GroupMetrics(3, 1200)}

    def storage_properties(self) -> Mapping[str, int]:
        return {
            'sst_bytes{family="b"}': 2,
            'sst_bytes{family="a"}': 1,
            "block_cache-usage": 4096,
            "rocksdb_background_errors": 5,
        }
