"""The requests that a cluster serves, and their results.

The HTTP API, the native protocol and forwarding nodes all build these values and pass them to the same
service, and `codec` sends them unchanged. The frequent types are named tuples, because a frozen dataclass
with eight fields takes a microsecond to create. Embedded stores share the appends and the reads of events,
so `storage.model` defines those.

Each class is also the declaration of its message: `layout` validates what arrives by the annotations. A new
field goes at the end, with a default that means what its absence meant (PROTOCOL.md, "Versions").
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from typing import Annotated, Any, NamedTuple

from msgspec import Meta

from allsource.storage.model.answers import AppendedStream as AppendedStream
from allsource.storage.model.answers import AppendResult as AppendResult
from allsource.storage.model.answers import StreamInfo
from allsource.storage.model.answers import make_token as make_token
from allsource.storage.model.answers import parse_token as parse_token
from allsource.storage.model.appends.append import AppendPart as AppendPart
from allsource.storage.model.appends.append import AppendRequest as AppendRequest
from allsource.storage.model.appends.stored_ids import IdsPage as IdsPage
from allsource.storage.model.appends.stored_ids import LookupIds as LookupIds
from allsource.storage.model.command_keys import CommandKeys, without_fingerprints
from allsource.storage.model.deletion.deleted_parts import DeletedPart
from allsource.storage.model.deletion.erasure_receipt import ErasureReceipt as ErasureReceipt
from allsource.storage.model.errors import AllsourceError
from allsource.storage.model.labels import Labels
from allsource.storage.model.packing import Natural, new_tuple
from allsource.storage.model.reads.finding import FindEvents as FindEvents
from allsource.storage.model.reads.finding import FoundPage as FoundPage
from allsource.storage.model.reads.pages import ROWS_MAX, Types
from allsource.storage.model.reads.pages import TYPES_MAX as TYPES_MAX
from allsource.storage.model.reads.pages import ChunkSlice as ChunkSlice
from allsource.storage.model.reads.pages import PageRead as PageRead
from allsource.storage.model.reads.pages import PartitionPage as PartitionPage
from allsource.storage.model.reads.pages import ReadPartition as ReadPartition
from allsource.storage.model.reads.pages import ReadStream as ReadStream
from allsource.storage.model.reads.pages import ReadTag as ReadTag
from allsource.storage.model.reads.pages import StreamPage as StreamPage
from allsource.storage.model.reads.pages import TagPage as TagPage
from allsource.storage.model.reads.pages import of_types as of_types
from allsource.storage.model.reads.pages import read_from as read_from
from allsource.storage.model.reads.pages import until_of as until_of
from allsource.storage.model.stream_names.group_filter import GroupFilter
from allsource.storage.model.stream_names.prefixes import Prefixes
from allsource.storage.model.timer_state.past_timers import exported_settings, may_have_forgotten
from allsource.storage.model.timer_state.timer_reaches import exported
from allsource.storage.model.timer_state.timer_records import StoredTimer, StreamTimers, listed
from allsource.storage.model.timers import Edition, FormerKeys, NameKeys, PendingTimer, Reaches, SettingKeys

type _Rows[T] = Annotated[tuple[T, ...], Meta(max_length=ROWS_MAX)]


class ReadMark(NamedTuple):
    """Read the position of a mark. An import's mark has only a digest of its `stream`, whose name lets a
    grant on that stream cover it."""

    partition: Natural
    name: str
    local: bool = False
    token: str = ""
    stream: str = ""


class GroupHeartbeat(NamedTuple):
    """The heartbeat of a consumer group's member.

    The member `holds` these partitions, and lags by `behind` positions in them. With `leaves` it takes
    no more partitions and starts no more events. Without a `member`, the request only asks which member
    holds which partition. `ordered` and `has_prefixes` (several of them) describe the member: a group that
    has stored either gives no partitions to a member without it.

    The group's coordinator responds: the leader of the partition of the group's stream.
    """

    group: str
    member: str = ""
    holds: tuple[Natural, ...] = ()
    behind: Natural = 0
    leaves: bool = False
    ordered: bool = False
    has_prefixes: bool = False

    @property
    def local(self) -> bool:
        """Always False: only the leader responds."""
        return False

    @property
    def token(self) -> str:
        """Always empty: a heartbeat waits for no append."""
        return ""


class ListStreams(NamedTuple):
    """List the metadata of a partition's streams whose names begin with `prefix` and sort after `after`, in
    the order of their UTF-8 bytes."""

    partition: Natural
    prefix: str = ""
    after: str = ""
    limit: Natural = 100
    local: bool = False
    token: str = ""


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
ReadRequest = LogRead | GroupHeartbeat


@dataclass(slots=True, frozen=True)
class DescribeCluster:
    """What `GET /v1/cluster` shows, as the asked node sees it."""


class Ping(NamedTuple):
    """A keepalive, for a connection that carries only long polls, or a request for the store's time."""

    wants_time: bool = False


class ReadReceipt(NamedTuple):
    """Read the receipt with this id, or a new one for all erasures so far.

    With `starts`, a scavenge begins unless one has confirmed them. `destroyed` names removed data
    directories that no longer exist, and read models as the steps of a receipt name them.
    """

    receipt_id: str = ""
    starts: bool = False
    destroyed: Annotated[tuple[str, ...], Meta(max_length=1000)] = ()


@dataclass(slots=True, frozen=True)
class PassOn:
    """Asks a peer to relay a request to the leader, which the sender cannot reach.

    The peer forwards the inner request unwrapped, so there is a second hop but never a third.
    """

    request: AppendRequest | ReadRequest


@dataclass(slots=True, frozen=True)
class OnBehalf:
    """A forwarded request, with the user who sent it.

    The forwarding node has authorized it. The serving node schedules it as that user's work.
    """

    user: str
    request: AppendRequest | ReadRequest | PassOn


class OfferRows(NamedTuple):
    """Asks a peer to offer its replica for a copy: from this `checkpoint`, if it still has it."""

    partition: Natural
    checkpoint: str


class ReadRows(NamedTuple):
    """Asks a peer for the page of an offered partition that begins at `cursor`."""

    partition: Natural
    checkpoint: str
    cursor: bytes


StoreRequest = DescribeCluster | Ping | ReadReceipt
"""The requests of clients that concern no partition."""
Request = AppendRequest | ReadRequest | StoreRequest | PassOn | OnBehalf | OfferRows | ReadRows


class RowsOffer(NamedTuple):
    """The response to `OfferRows`. `storage.rocksdb.copying.stream` defines offers, batches and cursors."""

    offer: bytes


class RowsPage(NamedTuple):
    """The response to `ReadRows`. `next_cursor` is empty in the last page."""

    batches: tuple[bytes, ...]
    next_cursor: bytes


class MarkState(NamedTuple):
    """A mark. `position` and `generation` are 0 if it was never set (`index` is 0 then)."""

    partition: Natural
    name: str
    position: Natural
    generation: Natural
    index: Natural  # type: ignore[assignment]  # a field, not tuple.index
    """The log index of the append that last moved it."""


class MemberShare(NamedTuple):
    """The response to `GroupHeartbeat`: the `partitions` assigned to the member, and the current
    `holders` of all.

    If the group is `paused`, no member is assigned any. `version` is that of the group's stream. When it
    changes, the marks have been modified, and members check that their claims still hold.

    The response to a query of a paused group has `waits_us`: each member, and how much longer the group
    waits for it. That is 0 for a member that starts no more events. With `is_settling` in the response to
    any query, the coordinator is new, and may not know all members yet.
    """

    group: str
    paused: bool
    version: Natural
    partitions: _Rows[Natural]
    holders: _Rows[tuple[Natural, str]]
    waits_us: _Rows[tuple[str, Natural]] | None = None
    is_settling: bool = False


class StreamsPage(NamedTuple):
    """A page of a partition's streams, all committed."""

    partition: Natural
    streams: _Rows[StreamInfo]
    next_after: str
    """The `after` of the next page; empty on the last page. A short or empty page may still have a next
    one."""
    first_versions: _Rows[tuple[str, Natural]] = ()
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
    streams: _Rows[tuple[str, _Rows[StoredTimer]]]
    next_after: str
    fired: _Rows[RememberedTimers] = ()
    index: Natural = 0  # type: ignore[assignment]  # a field, not tuple.index
    commands: _Rows[CommandKeys] = ()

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
    parts: _Rows[tuple[str, DeletedPart]]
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


class Lag(NamedTuple):
    """The response to `ReadLag`. The count of a long backlog is an estimate, which is at least 1."""

    partition: Natural
    last_position: Natural
    events: Natural
    is_exact: bool
    oldest_us: Natural = 0
    """The timestamp of the first counted event; 0 if there is none, or if it is unknown."""


@dataclass(slots=True, frozen=True)
class ClusterView:
    """The cluster as one node sees it, as the JSON of `GET /v1/cluster`."""

    value: dict[str, Any]


class Pong(NamedTuple):
    """The response to `Ping`. `time_us` is the time by which timers fire, or 0 if the node cannot tell it
    or was not asked."""

    time_us: Natural = 0


class Failure(NamedTuple):
    """An error as it is sent. `fallbacks` are the codes of its base classes, nearest first, so that a
    receiver which does not know `code` still learns whether the request had an effect."""

    code: str
    message: str
    details: dict[str, Any]
    fallbacks: tuple[str, ...] = ()

    @classmethod
    def of(cls, error: AllsourceError) -> Failure:
        """The message for an error."""
        kind: type = type(error)
        return new_tuple(cls, (error.code, error.message, error.details, _base_codes(kind)))

    def error(self) -> AllsourceError:
        """The error, as the most specific class that is known here."""
        return AllsourceError.from_wire(self[:3], self.fallbacks)


@cache
def _base_codes(cls: type[AllsourceError]) -> tuple[str, ...]:
    codes = [base.code for base in cls.__mro__ if issubclass(base, AllsourceError)]
    return tuple([code for code in dict.fromkeys(codes) if code not in (cls.code, AllsourceError.code)])


Result = (
    AppendResult
    | StreamPage
    | PartitionPage
    | TagPage
    | FoundPage
    | MarkState
    | StreamsPage
    | StatsPage
    | TimersPage
    | DeletedPage
    | IdsPage
    | Lag
    | MemberShare
    | ClusterView
    | Pong
    | RowsOffer
    | RowsPage
    | ErasureReceipt
)
