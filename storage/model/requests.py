"""The reads that every engine answers, and their results. `reads` has those of events, and `appends` the
request to append. `cluster.protocol.requests` says how a class declares its message.
"""

from collections.abc import Sequence
from typing import Annotated, NamedTuple

from msgspec import Meta

from allsource.storage.model.answers import (
    PartitionStats,
    StreamInfo,
)
from allsource.storage.model.appends.stored_ids import LookupIds
from allsource.storage.model.command_keys import CommandKeys, without_fingerprints
from allsource.storage.model.deletion.deleted_parts import DeletedPart
from allsource.storage.model.labels import Labels
from allsource.storage.model.packing import Natural
from allsource.storage.model.reads.finding import FindEvents
from allsource.storage.model.reads.pages import (
    ROWS_MAX,
    TYPES_MAX,
    PageRead,
    Types,
)
from allsource.storage.model.stream_names.group_filter import GroupFilter
from allsource.storage.model.stream_names.prefixes import Prefixes
from allsource.storage.model.timer_state.past_timers import exported_settings, may_have_forgotten
from allsource.storage.model.timer_state.timer_reaches import exported
from allsource.storage.model.timer_state.timer_records import StoredTimer, StreamTimers, listed
from allsource.storage.model.timers import Edition, FormerKeys, NameKeys, PendingTimer, Reaches, SettingKeys

type Rows[T] = Annotated[tuple[T, ...], Meta(max_length=ROWS_MAX)]


class ReadMark(NamedTuple):
    """Read the position of a mark. An import's mark has only a digest of its `stream`, whose name lets a
    grant on that stream cover it."""

    partition: Natural
    name: str
    local: bool = False
    token: str = ""
    stream: str = ""


class ListStreams(NamedTuple):
    """List the metadata of a partition's streams whose names begin with `prefix` and sort after `after`, in
    the order of their UTF-8 bytes."""

    partition: Natural
    prefix: str = ""
    after: str = ""
    limit: Natural = 100
    local: bool = False
    token: str = ""


class ListAllStreams(ListStreams):
    """The same for all partitions together. It is never sent to a node."""

    __slots__ = ()


class ReadStats(NamedTuple):
    """Read statistics over one page of a partition's streams, starting after `after` as in
    `ListStreams`."""

    partition: Natural
    after: str = ""
    local: bool = False
    token: str = ""


class ReadLag(NamedTuple):
    """Count the events after a position that a consumer group with this filter can still get."""

    partition: Natural
    position: Natural
    prefix: str = ""
    types: Types = ()
    not_types: Types = ()
    notices: bool = False
    local: bool = False
    token: str = ""
    prefixes: Prefixes = ()

    @classmethod
    def of(cls, partition: int, position: int, wanted: GroupFilter, *, local: bool = False) -> ReadLag:
        """The request for a group's filter. With more types than a read can name, it counts all types."""
        types = wanted.types if len(wanted.types) <= TYPES_MAX else ()
        not_types = wanted.not_types[:TYPES_MAX]
        return cls(
            partition,
            position,
            wanted.prefix,
            types,
            not_types,
            wanted.notices,
            local,
            prefixes=wanted.prefixes,
        )


class FindEventId(NamedTuple):
    """Find a partition's events with this id. The result is a backward `PartitionPage`.

    With a `from_position` of 0, the node consults its index and scans the newest events. Otherwise it scans
    backward from that position. A `next_from` other than 0 says where the scan must continue.
    """

    partition: Natural
    event_id: Annotated[bytes, Meta(min_length=16, max_length=16)]
    from_position: Natural = 0
    local: bool = False
    token: str = ""


class ReadTimers(NamedTuple):
    """List the pending timers of one `stream`, or else a page of those of the partition.

    `after` is the `next_after` of the previous page. With `by_time`, the streams are ordered by the time at
    which they are due, and one whose timers change meanwhile may be missed or repeated. `at_position` asks
    for the timers as they were when the partition ended with that position. `fired_after` asks for
    `TimersPage.fired` too: 0 for all streams that remember timers, or the `index` of an earlier
    page for the streams whose timers have changed since. `set_with` asks only for those timers of the
    `stream` that lack these labels, although the append that set them has them.
    """

    partition: Natural
    stream: str = ""
    after: str = ""
    by_time: bool = False
    local: bool = False
    token: str = ""
    at_position: Natural | None = None
    fired_after: Natural | None = None
    set_with: Labels = ()


class ReadAllTimers(ReadTimers):
    """List the pending timers of all partitions. It is never sent to a node. A database's table of timers
    is not ordered by partition, so a read of each would scan it."""

    __slots__ = ()


class ReadDeleted(NamedTuple):
    """List the deleted parts whose ids the partition still knows, and that begin at the positions `first`
    to `last`. With a `tag`, these are its numbers. The prefixes are as in `ReadPartition`."""

    partition: Natural
    first: Natural
    last: Natural
    tag: str = ""
    prefix: str = ""
    prefixes: Prefixes = ()
    local: bool = False
    token: str = ""


LogRead = (
    PageRead
    | ReadMark
    | ListStreams
    | ReadStats
    | ReadLag
    | FindEventId
    | FindEvents
    | ReadTimers
    | ReadDeleted
    | LookupIds
)
"""The reads that are served from a partition's log alone."""


class MarkState(NamedTuple):
    """A mark. `position` and `generation` are 0 if it was never set (`index` is 0 then)."""

    partition: Natural
    name: str
    position: Natural
    generation: Natural
    index: Natural  # type: ignore[assignment]  # a field, not tuple.index
    """The log index of the append that last moved it."""


class StreamsPage(NamedTuple):
    """A page of a partition's streams, all committed."""

    partition: Natural
    streams: Rows[StreamInfo]
    next_after: str
    """The `after` of the next page; empty on the last page. A short or empty page may still have a next
    one."""
    first_versions: Rows[tuple[str, Natural]] = ()
    """The name and the first version of each of the streams that does not begin at version 1."""

    @classmethod
    def of(cls, partition: int, infos: Sequence[StreamInfo], next_after: str) -> StreamsPage:
        """The page with these streams and their first versions."""
        truncated = [(info.stream, info.first_version) for info in infos if info.first_version > 1]
        return cls(partition, tuple(infos), next_after, tuple(truncated))

    def infos(self) -> list[StreamInfo]:
        """The streams, each with its `first_version`."""
        first_versions = dict(self.first_versions)
        return [info.beginning_at(first_versions.get(info.stream, 1)) for info in self.streams]


class RememberedTimers(NamedTuple):
    """What a stream remembers of its timers. The fields are as in `FiredTimers`."""

    stream: str
    keys: NameKeys
    ended: SettingKeys
    earlier: FormerKeys
    cleared: Natural
    reaches: Reaches
    edition: Edition
    retired: FormerKeys

    @classmethod
    def of(cls, timers: StreamTimers, changed_us: int) -> RememberedTimers:
        """The row for a timer record that was stored at this time."""
        return cls(
            timers.stream,
            timers.fired,
            exported_settings(timers),
            timers.former,
            timers.cleared,
            exported(timers.causes, may_have_forgotten=may_have_forgotten(timers)),
            Edition(changed_us, timers.revision),
            timers.retired,
        )


class TimersPage(NamedTuple):
    """Streams with their pending timers, as of the partition's position `last_position`. `next_after` is as
    in `StreamsPage`. If asked for, `fired` has what the streams remember, and `index` is the last log
    index that the page covers completely. `commands` has the keys of the streams in `fired`, without their
    fingerprints."""

    partition: Natural
    last_position: Natural
    streams: Rows[tuple[str, Rows[StoredTimer]]]
    next_after: str
    fired: Rows[RememberedTimers] = ()
    index: Natural = 0  # type: ignore[assignment]  # a field, not tuple.index
    commands: Rows[CommandKeys] = ()

    def with_remembered(self, records: Sequence[tuple[StreamTimers, int]], index: int) -> TimersPage:
        """The page with what these timer records remember. Each comes with its timestamp."""
        fired = tuple([RememberedTimers.of(timers, changed_us) for timers, changed_us in records])
        commands = [
            CommandKeys(timers.stream, without_fingerprints(timers.commands))
            for timers, _ in records
            if timers.commands
        ]
        return self._replace(fired=fired, index=index, commands=tuple(commands))

    def timers(self) -> list[PendingTimer]:
        """The timers of all its streams."""
        return [timer for stream, timers in self.streams for timer in listed(stream, timers)]


class DeletedPage(NamedTuple):
    """Deleted parts with their streams. `next_from` is the `first` of the next page, or 0 at the end."""

    partition: Natural
    parts: Rows[tuple[str, DeletedPart]]
    next_from: Natural


class StatsPage(NamedTuple):
    """Statistics over one page of a partition's streams; the caller combines the pages. All are 0 for a
    page without streams."""

    partition: Natural
    stream_count: Natural
    total_events: Natural
    max_events_per_stream: Natural
    oldest_update_us: Natural
    newest_update_us: Natural
    next_after: str
    """As in `StreamsPage`."""


def total_of(partition: int, pages: Sequence[StatsPage]) -> PartitionStats:
    """The statistics of a partition with these pages."""
    streams = sum(page.stream_count for page in pages)
    events = sum(page.total_events for page in pages)
    some = [page for page in pages if page.stream_count]
    return PartitionStats(
        partition=partition,
        stream_count=streams,
        total_events=events,
        avg_events_per_stream=events / streams if streams else 0.0,
        max_events_per_stream=max((page.max_events_per_stream for page in some), default=0),
        oldest_update_us=min((page.oldest_update_us for page in some), default=None),
        newest_update_us=max((page.newest_update_us for page in some), default=None),
    )


class Lag(NamedTuple):
    """The response to `ReadLag`. The count of a long backlog is an estimate, which is at least 1."""

    partition: Natural
    last_position: Natural
    events: Natural
    is_exact: bool
    oldest_us: Natural = 0
    """The timestamp of the first counted event; 0 if there is none, or if it is unknown."""
