"""Samples the requests that clients send to this node.

Each request is sampled with the probability 1 / weight, and then counts that many times, so the sums are
unbiased. A period begins with the weight that gives, for the previous period's number of requests, its
square root in samples, and at most `STEP`. The weight doubles after every `STEP` samples, which bounds the
cost of a burst. The gaps are random, because fixed ones could always hit one request of a client's cycle.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from heapq import nlargest
from math import isqrt, log, log1p
from operator import attrgetter
from random import Random
from typing import NamedTuple

import structlog

from allsource.cluster.protocol.requests import (
    AppendRequest,
    AppendResult,
    ChunkSlice,
    FoundPage,
    LookupIds,
    PartitionPage,
    ReadRequest,
    ReadStream,
    ReadTag,
    Request,
    Result,
    StreamPage,
    TagPage,
)
from allsource.node.load.report import ROWS_MAX, ClusterLoad, LoadRates, LoadRow, NodeLoad, total_of
from allsource.node.requests.context import Reply
from allsource.node.requests.service import partition_of_read
from allsource.storage.model.appends.append import partition_of_append
from allsource.storage.model.errors import AllsourceError
from allsource.storage.model.partition import PARTITION_COUNT
from allsource.storage.model.printable import printable

WINDOW_US = 60_000_000
STEP = 16
SAMPLES_MAX = 10_000
"""More than a window has with bursts of a million requests."""
NAME_MAX = 64
_SLICES_MAX = 16
"""A longer page is itself sampled."""
_PAGES = (StreamPage, PartitionPage, TagPage, FoundPage)


class _Sample(NamedTuple):
    at: int
    user: str
    client: str
    address: str
    stream: str | None
    partition: int | None
    amounts: LoadRates
    work: float


class RequestSampler:
    """A port decrements `skips` for each request, and calls `sampled` if the result is negative. That
    spares the other requests a call."""

    def __init__(
        self, partitions: int = PARTITION_COUNT, now_us: Callable[[], int] = int, seed: int | None = None
    ) -> None:
        self.skips = 0
        self._partitions = partitions
        self._now_us = now_us
        self._started_us = now_us()
        self._random = Random(seed)
        self._taken = 0
        self._weight = 1
        self._requests = 0
        """The sum of this period's weights."""
        self._samples: deque[_Sample] = deque(maxlen=SAMPLES_MAX)

    def begin_period(self) -> None:
        """Adapt to the rate, and forget the samples before the window. Call this every second."""
        self._weight = max(1, isqrt(self._requests), self._requests // STEP)
        self._taken = self._requests = 0
        self._choose_next()
        oldest = self._now_us() - WINDOW_US
        while self._samples and self._samples[0].at < oldest:
            self._samples.popleft()

    def sampled(self, user: str, client: str, address: str, request: Request, reply: Reply) -> Reply:
        """Wrap `reply` to record the request with its outcome, and choose the next request."""
        weight = self._weight
        self._requests += weight
        self._taken += 1
        if self._taken % STEP == 0:
            self._weight *= 2
        self._choose_next()

        def recorded(outcome: Result | AllsourceError) -> None:
            try:
                who = user or "(anonymous)", printable(client[:NAME_MAX]), address
                amounts = self._amounts(request, outcome, weight)
                self._samples.append(
                    _Sample(self._now_us(), *who, *self._place(request), amounts, amounts.work)
                )
            except Exception:  # a sample must not change a response
                structlog.get_logger("allsource").error("failed to sample a request", exc_info=True)
            reply(outcome)

        return recorded

    def _choose_next(self) -> None:
        weight = self._weight
        self.skips = 0 if weight == 1 else int(log(1 - self._random.random()) / log1p(-1 / weight))

    def _place(self, request: Request) -> tuple[str | None, int | None]:
        """The stream and the partition of a valid request. Of an append's streams, one stands for all."""
        try:
            if isinstance(request, AppendRequest):
                partition, parts = partition_of_append(request, self._partitions), request.parts
                if len(parts) > 1:
                    events = [sum([chunk.count for chunk in part.chunks]) or 1 for part in parts]
                    return self._random.choices(parts, events)[0].stream, partition
                return parts[0].stream if parts else None, partition
            if not isinstance(request, ReadRequest):
                return None, None
            partition = partition_of_read(request, self._partitions)
        except AllsourceError:
            return None, None
        if isinstance(request, ReadTag):
            return f"{{{request.tag}}}", partition
        return request.stream if isinstance(request, ReadStream | LookupIds) else None, partition

    def _amounts(self, request: Request, outcome: Result | AllsourceError, weight: int) -> LoadRates:
        if isinstance(outcome, _PAGES):
            events, size = self._size_of(outcome.slices)
            return LoadRates(weight, events_read=weight * events, bytes=weight * size)
        if (
            isinstance(request, AppendRequest)
            and isinstance(outcome, AppendResult)
            and not outcome.duplicate
        ):
            events = size = 0
            for part in request.parts:
                for chunk in part.chunks:
                    events += chunk.count
                    size += chunk.raw_size
            return LoadRates(weight, events_appended=weight * events, bytes=weight * size)
        return LoadRates(weight, errors=weight * isinstance(outcome, AllsourceError))

    def _size_of(self, slices: Sequence[ChunkSlice]) -> tuple[int, int]:
        events, size, step = 0, 0, len(slices) // _SLICES_MAX + 1
        for piece in slices[int(step * self._random.random()) :: step]:
            events += piece.take
            size += piece.chunk.raw_size * piece.take // (piece.chunk.count or 1)
        return step * events, step * size

    def report(self, node: NodeLoad) -> ClusterLoad:
        """This node's report. `report.merged` adds the shares and the leaders."""
        seconds = max(1, min(WINDOW_US, self._now_us() - self._started_us) / 1e6)
        amounts_of, work_of = attrgetter("amounts"), attrgetter("work")

        def busiest(*fields: str) -> list[LoadRow]:
            key_of, subject_of = attrgetter(*fields), attrgetter(fields[0])
            groups: defaultdict[object, list[_Sample]] = defaultdict(list)
            for sample in self._samples:
                if subject_of(sample) is not None:
                    groups[key_of(sample)].append(sample)
            return [
                LoadRow(
                    **{field: getattr(group[0], field) for field in fields},
                    share=0,
                    per_s=total_of(map(amounts_of, group), seconds),
                )
                for group in nlargest(ROWS_MAX, groups.values(), key=lambda some: sum(map(work_of, some)))
            ]

        return ClusterLoad(
            [],
            total_of(map(amounts_of, self._samples), seconds),
            [node],
            busiest("user"),
            busiest("client", "address", "user"),
            busiest("stream", "partition"),
            busiest("partition"),
        )
