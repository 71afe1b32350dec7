"""An in-memory fake of the service, for tests of the listeners.

It has no disk and no replication, and implements only what a listener or a client can observe: versions,
positions, expected versions, idempotency and pagination. Several fake nodes may share one `ToyStore`, as
replicas share a log. Each has its own `ToyService`, which can reject, delay or drop requests.
"""

import copy
from collections.abc import Callable
from typing import Any

from allsource.cluster.protocol.requests import (
    AppendRequest,
    AppendResult,
    ChunkSlice,
    ClusterView,
    DescribeCluster,
    ErasureReceipt,
    FindEventId,
    FindEvents,
    FoundPage,
    GroupHeartbeat,
    HiddenGroups,
    ListStreams,
    MarkState,
    MemberShare,
    PartitionPage,
    ReadHiddenGroups,
    ReadMark,
    ReadPartition,
    ReadReceipt,
    ReadStats,
    ReadStream,
    ReadTag,
    ReadTimers,
    Request,
    Result,
    StatsPage,
    StreamPage,
    StreamsPage,
    TagPage,
    TimersPage,
    parse_token,
)
from allsource.storage.model.answers import StreamInfo
from allsource.storage.model.appends.append import partition_of_append
from allsource.storage.model.appends.stored_ids import IdsPage, LookupIds
from allsource.storage.model.errors import AllsourceError, NotFound
from allsource.storage.model.partition import partition_of, partition_of_tag, tag_of
from tests.storage.model.pure_log import PureLog

Reply = Callable[[Result | AllsourceError], None]

START_US = 1_700_000_000_000_000


class ToyStore:
    """The committed log of every partition."""

    def __init__(self, partitions: int = 32) -> None:
        self.partitions = partitions
        self.slices: dict[int, list[ChunkSlice]] = {p: [] for p in range(partitions + 1)}
        self.logs = [PureLog(p) for p in range(partitions + 1)]  # the last one is the control partition
        self.view: dict[str, Any] = {"nodes": [], "partitions": []}

    def answer(self, request: Request) -> Result:  # noqa: C901
        """Return the result, or raise an `AllsourceError`."""
        match request:
            case AppendRequest():
                return self.append(request)
            case ReadStream():
                return self.read_stream(request)
            case ReadPartition():
                return self.read_partition(request)
            case ReadTag():
                return self.read_tag(request)
            case ReadMark():
                return self.read_mark(request)
            case ListStreams():
                return self.list_streams(request)
            case ReadTimers():
                return TimersPage(request.partition, 0, (), "")
            case FindEventId() | LookupIds():
                return _no_ids(request)
            case FindEvents():
                return FoundPage(
                    request.partition, 0, 0, 0, request.forward, (), (), request.scope is not None
                )
            case ReadStats():
                return self.read_stats(request)
            case GroupHeartbeat():
                return MemberShare(request.group, False, 0, (), ())
            case DescribeCluster() | ReadReceipt() | ReadHiddenGroups():
                results: dict[type, Result] = {
                    ReadReceipt: ErasureReceipt("0-0-000000", (), ()),
                    ReadHiddenGroups: HiddenGroups(()),
                }
                return results.get(type(request)) or ClusterView(self.view)

    def append(self, request: AppendRequest) -> AppendResult:
        partition = partition_of_append(request, self.partitions)
        log, runs = self.logs[partition], self.slices[partition]
        result = log.append(request)
        if not result.duplicate:
            entry, time_us = log.entries[-1], START_US + len(log.entries) - 1
            for placed in entry.located_parts():
                version, position, number = (
                    placed.part.first_version,
                    placed.first_position,
                    placed.part.first_tag_number,
                )
                for chunk in entry.chunks(placed):
                    run = ChunkSlice(
                        placed.part.stream, version, position, number, time_us, 0, chunk.count, chunk
                    )
                    runs.append(run)
                    version, position = version + chunk.count, position + chunk.count
                    number = number and number + chunk.count
        return result

    def event_count(self) -> int:
        return sum(run.take for runs in self.slices.values() for run in runs)

    def last_position(self, partition: int) -> int:
        log = self.slices[partition]
        return log[-1].first_position + log[-1].take - 1 if log else 0

    def of_stream(self, stream: str) -> list[ChunkSlice]:
        return [r for r in self.slices[partition_of(stream, self.partitions)] if r.stream == stream]

    def version(self, stream: str) -> int:
        runs = self.of_stream(stream)
        return runs[-1].first_version + runs[-1].take - 1 if runs else 0

    def read_stream(self, request: ReadStream) -> StreamPage:
        runs = self.of_stream(request.stream)
        partition = partition_of(request.stream, self.partitions)
        parse_token(request.token, partition)
        if not runs:
            raise NotFound(f"no stream {request.stream!r}", stream=request.stream)
        head = self.version(request.stream)
        versions, next_from = _page(head, request.from_version, request.limit, request.forward)
        return StreamPage(
            request.stream,
            partition,
            head,
            runs[0].timestamp_us,
            runs[-1].timestamp_us,
            next_from,
            request.forward,
            tuple(_single(runs, version, "first_version") for version in versions),
        )

    def read_tag(self, request: ReadTag) -> TagPage:
        """Its runs hold events of other types too, as a real node's may."""
        partition = partition_of_tag(request.tag, self.partitions)
        parse_token(request.token, partition)
        runs = [run for run in self.slices[partition] if tag_of(run.stream) == request.tag]
        last = runs[-1].first_tag_number + runs[-1].take - 1 if runs else 0
        numbers, next_from = _page(last, request.from_number, request.limit, request.forward)
        return TagPage(
            request.tag,
            partition,
            last,
            next_from,
            request.forward,
            tuple(_single(runs, number, "first_tag_number") for number in numbers),
        )

    def read_mark(self, request: ReadMark) -> MarkState:
        parse_token(request.token, request.partition)
        found = self.logs[request.partition].mark(request.name)
        position, generation, index = found[:3] if found else (0, 0, 0)
        return MarkState(request.partition, request.name, position, generation, index)

    def list_streams(self, request: ListStreams) -> StreamsPage:
        """Two at a time, so that a list takes several pages."""
        names = sorted({run.stream for run in self.slices[request.partition]}, key=str.encode)
        names = [name for name in names if name.encode() > request.after.encode()]
        names = [name for name in names if name.startswith(request.prefix)]
        shown = names[: min(2, request.limit)]
        found = tuple(StreamInfo(*self.read_stream(ReadStream(name, limit=0))[:5]) for name in shown)
        return StreamsPage(request.partition, found, shown[-1] if len(shown) < len(names) else "")

    def read_stats(self, request: ReadStats) -> StatsPage:
        partition, streams, next_after, _ = self.list_streams(
            ListStreams(request.partition, "", request.after)
        )
        versions = [info.current_version for info in streams] or [0]
        updates = [info.updated_us for info in streams] or [0]
        return StatsPage(
            partition,
            len(streams),
            sum(versions),
            max(versions),
            min(updates),
            max(updates),
            next_after,
        )

    def read_partition(self, request: ReadPartition) -> PartitionPage:
        """Its runs hold events of other types too, as a real node's may."""
        last = self.last_position(request.partition)
        runs, forward = self.slices[request.partition], request.forward
        start, left = request.from_position or (1 if forward else last), request.limit
        found: list[ChunkSlice] = []
        for run in runs if forward else reversed(runs):
            low, high = max(0, start - run.first_position), run.take
            high = min(high, low + left)
            if not forward:
                high = min(run.take, start - run.first_position + 1)
                low = max(0, high - left)
            if low < high:
                found.append(copy.replace(run, skip=low, take=high - low))
                left -= high - low
        next_from = last + 1 if forward else 0
        if found:
            first = found[-1].first_position + found[-1].skip
            next_from = first + found[-1].take if forward else first - 1
        shown = tuple(run for run in found if run.stream.startswith(request.prefix))
        return PartitionPage(request.partition, last, next_from, forward, shown)


def _page(newest: int, wanted: int, limit: int, forward: bool) -> tuple[list[int], int]:
    """The event numbers of a page in reading order, and where the next page starts."""
    if forward:
        numbers = list(range(max(1, wanted), newest + 1))[:limit]
    else:
        numbers = list(range(min(newest, wanted or newest), 0, -1))[:limit]
    rest = numbers[-1] + (1 if forward else -1) if numbers else 0
    return numbers, rest if 1 <= rest <= newest else 0


def _single(runs: list[ChunkSlice], number: int, field: str) -> ChunkSlice:
    """One event as a run of its own, its neighbours in the chunk skipped; `field` counts its events."""
    run = next(r for r in runs if 0 <= number - getattr(r, field) < r.take)
    return copy.replace(run, skip=number - getattr(run, field), take=1)


class ToyService:
    """Responds immediately from a `ToyStore`, unless `meet` intercepts the request.

    `meet(request, reply)` is called first for every request. It returns a response (a result or an error)
    to send instead, `PASS` to let the store respond, or `SWALLOW` if it will reply later or never.
    """

    PASS = object()
    SWALLOW = object()

    def __init__(self, store: ToyStore | None = None) -> None:
        self.store = store or ToyStore()
        self.seen: list[Request] = []
        self.timeouts_ms: list[int] = []
        self.meet: Callable[[Request, Reply], Any] = lambda request, reply: self.PASS

    def on_drain(self, source: object) -> None:
        """A connection has ended."""

    def submit(
        self,
        request: Request,
        *,
        timeout_ms: int,
        forwarded: bool,
        reply: Reply,
        source: object = None,
        user: str = "",
    ) -> None:
        self.seen.append(request)
        self.timeouts_ms.append(timeout_ms)
        answer = self.meet(request, reply)
        if answer is self.SWALLOW:
            return
        if answer is self.PASS:
            try:
                answer = self.store.answer(request)
            except AllsourceError as error:
                answer = error
        reply(answer)


def _no_ids(request: FindEventId | LookupIds) -> PartitionPage | IdsPage:
    if isinstance(request, LookupIds):
        return IdsPage(0, len(request.ids), (), False)
    return PartitionPage(request.partition, 0, 0, False, ())
