"""Builds the result of each kind of read that a node or an embedded store serves from its log.

Listing a stream reads its newest slice, which takes about ten microseconds, so pages of streams and of
their statistics have their own size limit.
"""

from collections.abc import Callable

from allsource.config.schema import Limits
from allsource.storage.interface import Storage
from allsource.storage.model.appends.stored_ids import IdsPage, LookupIds
from allsource.storage.model.packing import new_tuple
from allsource.storage.model.reads.finding import FindEvents, FoundPage
from allsource.storage.model.reads.pages import (
    PageRead,
    PartitionPage,
    ReadPartition,
    ReadStream,
    StreamPage,
    TagPage,
    read_from,
)
from allsource.storage.model.requests import (
    DeletedPage,
    FindEventId,
    Lag,
    ListStreams,
    LogRead,
    MarkState,
    ReadDeleted,
    ReadLag,
    ReadMark,
    ReadStats,
    ReadTimers,
    StatsPage,
    StreamsPage,
    TimersPage,
)
from allsource.storage.model.stream_names.group_filter import GroupFilter
from allsource.storage.model.timer_state.past_timers import remembers_timers
from allsource.storage.reading.backlog import Backlog
from allsource.storage.reading.continuation import Continuation
from allsource.storage.reading.deleted import DeletedScan, DeletedSoFar
from allsource.storage.reading.entries import RecentEntries
from allsource.storage.reading.ids import IdLookup
from allsource.storage.reading.reader import LogReader
from allsource.storage.reading.timers import (
    RecordsAhead,
    TimersAsOf,
    as_of_position,
    timer_page,
    timers_set_with,
)

Found = (
    StreamPage
    | PartitionPage
    | TagPage
    | FoundPage
    | MarkState
    | StreamsPage
    | StatsPage
    | Lag
    | TimersPage
    | DeletedPage
    | IdsPage
)

STREAMS_MAX: int = 500
"""The most streams that one page examines."""


class Pages(LogReader):
    """The read engine, with the requests that are not reads of events. `window_start_us` returns
    the time at which the deduplication window begins now."""

    def __init__(
        self,
        log: Storage,
        entries: RecentEntries,
        limits: Limits,
        window_start_us: Callable[[], int] = lambda: 0,
    ) -> None:
        super().__init__(log, entries, limits)
        self._window_start_us = window_start_us
        self._timers_ahead = RecordsAhead()

    def forget(self, partition: int) -> None:
        super().forget(partition)
        self._timers_ahead.release(partition)

    def answer(
        self, request: LogRead, partition: int, bound: int, so_far: Continuation | None = None
    ) -> Found:
        """The result of a read as of log index `bound`. If `so_far.is_paused` afterwards, the same call
        extends the result. Raises `NotFound` or `Corrupt`."""
        if so_far is not None:
            so_far.is_paused = False
        elif isinstance(request, ReadStream):  # the most frequent read
            return self.read_stream(request, partition, bound)
        if isinstance(request, ReadMark):
            return self.read_mark(request, bound)
        if isinstance(request, ListStreams):
            limit = max(1, min(request.limit, STREAMS_MAX))
            infos, next_after, _ = self.streams(
                partition, request.prefix, request.after, limit, bound, so_far
            )
            return StreamsPage.of(partition, infos, next_after)
        if isinstance(request, ReadStats):
            return self._stats(request, bound, so_far)
        if isinstance(request, ReadTimers):
            return self._timers(request, bound)
        if isinstance(request, ReadDeleted):
            return self._deleted(request, bound, so_far)
        if isinstance(request, ReadLag):
            return self._lag(request, bound)
        if isinstance(request, (LookupIds, FindEventId)):
            return self._by_id(request, partition, bound)
        if so_far is not None:
            return self._extended(request, partition, bound, so_far)
        if isinstance(request, FindEvents):
            return self.find(request, bound)
        return self.page(request, partition, bound)

    def _extended(
        self, request: PageRead | FindEvents, partition: int, bound: int, so_far: Continuation
    ) -> Found:
        """A page of events after one more step."""
        if not (number := so_far.number):
            so_far.bound = bound
        found: StreamPage | PartitionPage | TagPage | FoundPage
        if isinstance(request, FindEvents):
            found = self.find(request._replace(from_number=number) if number else request, bound, so_far)
        else:
            found = self.page(read_from(request, number) if number else request, partition, bound, so_far)
        if (page := so_far.page) is not None and page.can_resume and found.next_from:
            so_far.is_paused, so_far.number = True, page.paused_at or found.next_from
        return found

    def read_mark(self, request: ReadMark, bound: int) -> MarkState:
        """A mark's position and generation, or zeros if it was never moved."""
        partition, name = request.partition, request.name
        mark = self._log.mark(partition, name, index_max=bound)
        if mark is None:
            return MarkState(partition, name, 0, 0, 0)
        return new_tuple(MarkState, (partition, name, mark.position, mark.generation, mark.index))

    def _lag(self, request: ReadLag, bound: int) -> Lag:
        partition = request.partition
        wanted = GroupFilter(
            request.prefix, request.types, request.not_types, request.notices, request.prefixes
        )
        backlog = Backlog(self._log, partition, bound, self.deletions.at(partition, bound), wanted)
        last = self.last_position(partition, bound)
        count = backlog.count(request.position + 1, last)
        return Lag(partition, last, count.events, count.is_exact, count.oldest_us)

    def _by_id(
        self, request: LookupIds | FindEventId, partition: int, bound: int
    ) -> IdsPage | PartitionPage:
        if isinstance(request, LookupIds):
            return self.look_up(request, partition, bound, self._window_start_us())
        position = request.from_position
        page = self._page(partition, ReadPartition(partition), self.deletions.at(partition, bound))
        lookup = IdLookup(self._log, page, partition, bound, request.event_id)
        last = self.last_position(partition, bound)
        next_from = lookup.scan(min(position, last)) if position else lookup.first_page(last)
        return PartitionPage(
            partition, last, next_from, False, tuple(page.slices), labels=tuple(page.labels)
        )

    def _timers(self, request: ReadTimers, bound: int) -> TimersPage:
        partition, point = request.partition, TimersAsOf(bound)
        last = self.last_position(partition, bound)
        if request.set_with:
            found = timers_set_with(self._log, partition, request.stream, request.set_with, bound)
            return TimersPage(partition, last, ((request.stream, tuple(found)),), "")
        if request.at_position is not None:
            point, last = as_of_position(self._log, partition, min(request.at_position, last), bound)
        streams, next_after = timer_page(
            self._log,
            partition,
            point,
            request.after,
            stream=request.stream,
            by_time=request.by_time,
            changed_after=request.fired_after,
            ahead=self._timers_ahead,
        )
        pending = tuple([(each.stream, each.pending) for each, _, _ in streams if each.pending])
        if (after := request.fired_after) is None:
            return TimersPage(partition, last, pending, next_after)
        fired = [
            (each, changed_us)
            for each, changed_us, index in streams
            if index > after and (after or remembers_timers(each))
        ]
        return TimersPage(partition, last, pending, next_after).with_remembered(fired, point.whole_index)

    def _deleted(self, request: ReadDeleted, bound: int, so_far: Continuation | None) -> DeletedPage:
        partition, first, last, tag, prefix, prefixes, _, _ = request
        if (deletions := self.deletions.at(partition, bound)) is None:
            return DeletedPage(partition, (), 0)
        steps = so_far or Continuation()
        found = steps.deleted = steps.deleted or DeletedSoFar()
        while True:
            scan = DeletedScan(self._log, partition, bound, deletions, self._window_start_us(), found)
            steps.number = scan.step(tag, prefixes or prefix, max(first, steps.number, 1), last)
            steps.is_paused = scan.is_paused
            if so_far is not None or not scan.is_paused:
                return DeletedPage(partition, tuple(found.rows), steps.number)

    def _stats(self, request: ReadStats, bound: int, so_far: Continuation | None) -> StatsPage:
        infos, next_after, _ = self.streams(
            request.partition, "", request.after, STREAMS_MAX, bound, so_far
        )
        versions = [info.current_version - info.first_version + 1 for info in infos]
        updates = [info.updated_us for info in infos]
        return StatsPage(
            request.partition,
            len(infos),
            sum(versions),
            max(versions, default=0),
            min(updates, default=0),
            max(updates, default=0),
            next_after,
        )
