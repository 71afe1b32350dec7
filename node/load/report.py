"""The response of `GET /v1/cluster/top`. One node's report has the same form as the cluster's."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from heapq import nlargest
from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import astuple, replace

ROWS_MAX = 100
"""The length of each list that a node reports."""


class LoadRates(Struct, frozen=True):
    """Estimated amounts per second."""

    requests: float = 0
    events_appended: float = 0
    events_read: float = 0
    bytes: Annotated[float, Meta(description="Of those events, uncompressed.")] = 0
    errors: Annotated[float, Meta(description="Requests that failed, including conflicts.")] = 0

    @property
    def work(self) -> float:
        """The rank of a row. In this rough model, 20 events or 16 KiB cost as much as a request."""
        return self.requests + (self.events_appended + self.events_read) / 20 + self.bytes / (16 << 10)


def total_of(rates: Iterable[LoadRates], seconds: float = 1) -> LoadRates:
    """The sum, divided by `seconds`."""
    return LoadRates(*[round(sum(each) / seconds, 3) for each in zip(*map(astuple, rates), strict=True)])


class LoadRow(Struct, frozen=True, omit_defaults=True, kw_only=True):
    """A user, client, stream or partition. It has only the fields that apply to it."""

    user: str | None = None
    client: Annotated[str | None, Meta(description="The client's `name`, or its `User-Agent`.")] = None
    address: str | None = None
    stream: Annotated[str | None, Meta(description="Only for an admin. Reads of a tag have `{TAG}`.")] = (
        None
    )
    partition: int | None = None
    leader: str | None = None
    share: Annotated[float, Meta(description="Its estimated part of all load, from 0 to 1.")]
    per_s: LoadRates


class NodeLoad(Struct, frozen=True):
    """One node's last minute. A figure is null if nothing was measured."""

    id: str
    error: Annotated[str | None, Meta(description="Why its figures and its clients are missing.")] = None
    loop_load: Annotated[float | None, Meta(description="The event loop's use of one core, 0 to 1.")] = None
    loop_delay_ms: Annotated[float | None, Meta(description="The mean lateness of a timer.")] = None
    sync_p50_ms: float | None = None
    sync_p99_ms: float | None = None
    sync_now_ms: Annotated[
        float | None, Meta(description="The median of the last seconds, or the age of a sync that hangs.")
    ] = None
    commit_p99_ms: float | None = None
    round_trips_ms: Annotated[dict[str, float], Meta(description="The latest, by peer.")] = {}


class ClusterLoad(Struct, frozen=True):
    """The last minute. The lists of users, clients, streams and partitions begin with the busiest."""

    findings: Annotated[list[str], Meta(description="What stands out, in sentences for a person.")]
    per_s: LoadRates
    nodes: list[NodeLoad]
    users: list[LoadRow]
    clients: list[LoadRow]
    streams: list[LoadRow]
    partitions: list[LoadRow]

    @classmethod
    def missing(cls, node: str, error: str) -> ClusterLoad:
        """Stands for the report of a node that gave none."""
        return cls([], LoadRates(), [NodeLoad(node, error)], [], [], [], [])

    def limited_to(self, rows: int) -> ClusterLoad:
        """The report with only the first rows of each list."""
        lists = self.users, self.clients, self.streams, self.partitions
        return ClusterLoad(self.findings, self.per_s, self.nodes, *(each[:rows] for each in lists))

    def without_stream_names(self) -> ClusterLoad:
        """The report for a caller who is not an admin."""
        return replace(self, streams=[replace(row, stream=None) for row in self.streams])


def merged(
    reports: Sequence[ClusterLoad], leaders: Mapping[int | None, str | None], limit: int
) -> ClusterLoad:
    """The sum of the nodes' reports, with `limit` rows in each list, and without findings."""
    total, nothing = total_of(report.per_s for report in reports), LoadRates()

    def busiest(lists: Iterable[list[LoadRow]]) -> list[LoadRow]:
        rates: defaultdict[LoadRow, list[LoadRates]] = defaultdict(list)
        for rows in lists:
            for row in rows:
                rates[replace(row, leader=leaders.get(row.partition), share=0, per_s=nothing)].append(
                    row.per_s
                )
        sums = ((row, total_of(each)) for row, each in rates.items())
        return [
            replace(row, share=round(per_s.work / (total.work or 1), 3), per_s=per_s)
            for row, per_s in nlargest(limit, sums, key=lambda pair: pair[1].work)
        ]

    return ClusterLoad(
        [],
        total,
        [node for report in reports for node in report.nodes],
        busiest(report.users for report in reports),
        busiest(report.clients for report in reports),
        busiest(report.streams for report in reports),
        busiest(report.partitions for report in reports),
    )
