"""What can be asked of a cluster, and the answers: one vocabulary for doors, peers and clients.

The HTTP door, the msgpack door and a node that forwards all make these values and hand them to the same
service. The codec carries them over the wire unchanged. What there are many of are tuples: a frozen
dataclass of eight fields takes a microsecond to make.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from allsource.config import compat
from allsource.storage.model.answers import AppendedStream as AppendedStream
from allsource.storage.model.answers import AppendResult as AppendResult
from allsource.storage.model.answers import StreamInfo
from allsource.storage.model.answers import make_token as make_token
from allsource.storage.model.append import AppendPart as AppendPart
from allsource.storage.model.append import AppendRequest as AppendRequest
from allsource.storage.model.chunks import Chunk, decode_chunk, unpack_chunk
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import Event
from allsource.storage.model.packing import Natural, new_tuple

TYPES_MAX = 256
"""Event types that one read may name in `types`, and in `not_types`."""


class ReadStream(NamedTuple):
    """Read a stream from a version; `limit` 0 asks for the stream's facts alone.

    `from_version` 0 means the natural end: the first event forward, the newest backward. `types` and
    `not_types`: only events of these types, none of those; empty for all. `until_us`: only events of this
    time or earlier; 0 for all.
    `local`: from this replica without asking the others; `token` ("" for none) makes any replica
    wait until it holds the append that the token came from. `waits`, for a local read forward: if there is
    nothing at or behind `from_version`, answer when there is, or shortly before the deadline. A stream that
    does not exist is waited for too, and shown as one of version 0 then.
    """

    stream: str
    from_version: int = 0
    limit: int = 100
    forward: bool = True
    types: tuple[str, ...] = ()
    not_types: tuple[str, ...] = ()
    until_us: int = 0
    local: bool = False
    token: str = ""
    waits: bool = False


class ReadPartition(NamedTuple):
    """Committed events of a partition by position.

    `from_position` 0 means the natural end: the first event forward, the newest backward. `prefix`: only
    events of streams whose names begin so. `types`, `not_types` and `until_us` as in `ReadStream`;
    `since_us`: only events of this time or later. `waits` as in `ReadStream`.
    """

    partition: int
    from_position: int = 0
    limit: int = 1000
    forward: bool = True
    prefix: str = ""
    types: tuple[str, ...] = ()
    not_types: tuple[str, ...] = ()
    since_us: int = 0
    until_us: int = 0
    local: bool = False
    token: str = ""
    waits: bool = False


class ReadTag(NamedTuple):
    """Committed events of all streams with a `{tag}`, by the numbers that they have under it.

    `from_number` 0 means the natural end: the first event forward, the newest backward. `types`,
    `not_types` and `waits` as in `ReadStream`.
    """

    tag: str
    from_number: int = 0
    limit: int = 100
    forward: bool = True
    types: tuple[str, ...] = ()
    not_types: tuple[str, ...] = ()
    local: bool = False
    token: str = ""
    waits: bool = False


PageRead = ReadStream | ReadPartition | ReadTag
"""Reads of events, which may wait for them."""


class ReadMark(NamedTuple):
    """Where a mark of a partition is."""

    partition: int
    name: str
    local: bool = False
    token: str = ""


class MemberBeat(NamedTuple):
    """A member of a consumer group lives, `holds` these partitions, and has so many positions in front of
    it there (`behind`); `leaves`: it goes, and takes up nothing more. Without a `member`: only a look at
    who holds what.

    Its coordinator answers: the owner of the partition of the group's stream.
    """

    group: str
    member: str = ""
    holds: tuple[int, ...] = ()
    behind: int = 0
    leaves: bool = False

    @property
    def local(self) -> bool:
        """Only the owner answers."""
        return False

    @property
    def token(self) -> str:
        """It needs to have seen no append."""
        return ""


class ListStreams(NamedTuple):
    """Facts of a partition's streams, ordered by their names' UTF-8 bytes: of those that begin with
    `prefix` and lie behind `after`."""

    partition: int
    prefix: str = ""
    after: str = ""
    limit: int = 100
    local: bool = False
    token: str = ""


class ReadStats(NamedTuple):
    """Figures over a partition's streams behind `after`; a page of them, as in `ListStreams`."""

    partition: int
    after: str = ""
    local: bool = False
    token: str = ""


LogRead = PageRead | ReadMark | ListStreams | ReadStats
"""What is answered from a partition's log alone."""
ReadRequest = LogRead | MemberBeat


@dataclass(slots=True, frozen=True)
class DescribeCluster:
    """What `GET /v1/cluster` shows, as the asked node sees it."""


@dataclass(slots=True, frozen=True)
class Ping:
    """Is anybody there? For a connection on which only news is waited for."""


@dataclass(slots=True, frozen=True)
class PassOn:
    """A node asks a peer to pass a request on to the leader, which it cannot reach itself.

    It is passed on as it is: a second hop, and never a third.
    """

    request: AppendRequest | ReadRequest


@dataclass(slots=True, frozen=True)
class OnBehalf:
    """A node forwards what a user has asked, and says who that is.

    The node that the user reached has decided that it may. The one that serves it deals with it in the
    user's turn.
    """

    user: str
    request: AppendRequest | ReadRequest | PassOn


Request = AppendRequest | ReadRequest | DescribeCluster | Ping | PassOn | OnBehalf


class Run(NamedTuple):
    """Events of one stream as they are stored: `take` events of a chunk, behind the first `skip`.

    `first_version`, `first_position` and `first_tag_number` (0: no tag) are those of the chunk's first
    event, skipped or not.
    """

    stream: str
    first_version: Natural
    first_position: Natural
    first_tag_number: Natural
    timestamp_us: Natural
    skip: Natural
    take: Natural
    chunk: Chunk

    def events(self, partition: int) -> list[Event]:
        """The run's events, in ascending order."""
        stream, first_version, first_position, first_tag_number, timestamp_us, skip, take, chunk = self
        found = decode_chunk(
            chunk,
            stream=stream,
            partition=partition,
            first_version=first_version,
            first_position=first_position,
            first_tag_number=first_tag_number,
            timestamp_us=timestamp_us,
        )
        return found if take == chunk.count else found[skip : skip + take]


class StreamPage(NamedTuple):
    """A stream's facts and a page of its events.

    `runs` come in reading order; of a backward read, the newest first (and the events in each of them
    still ascending). Of a read by types they may hold events of other types too: `of_types` leaves them
    out. `next_from` is 0 when there is nothing further in this direction.
    """

    stream: str
    partition: int
    current_version: int
    created_us: int
    updated_us: int
    next_from: int
    forward: bool
    runs: tuple[Run, ...]

    def events(self) -> list[Event]:
        """The page's events in reading order (descending if the read was backward)."""
        return _events(self.runs, self.partition, self.forward)


class PartitionPage(NamedTuple):
    """A page of a partition's events by position; `last_position` is the newest committed one.

    `runs` as in `StreamPage`.
    """

    partition: int
    last_position: int
    next_from: int
    """Where to read on: nothing between there and the events shown is wanted. `last_position + 1` when the
    page reached the end, or the time until which events are wanted; 0 when it did so backward."""
    forward: bool
    runs: tuple[Run, ...]

    def events(self) -> list[Event]:
        """The page's events in reading order (descending if the read was backward)."""
        return _events(self.runs, self.partition, self.forward)

    @property
    def chunks(self) -> tuple[Run, ...]:
        """Deprecated: `runs`."""
        compat.warn("page_chunks")
        return self.runs


class TagPage(NamedTuple):
    """A page of a tag's events by number; `last_number` is the newest committed one.

    `runs` and `next_from` as in `StreamPage`.
    """

    tag: str
    partition: int
    last_number: int
    next_from: int
    forward: bool
    runs: tuple[Run, ...]

    def events(self) -> list[Event]:
        """The events of its runs in reading order (descending if the read was backward)."""
        return _events(self.runs, self.partition, self.forward)


def _events(runs: Sequence[Run], partition: int, forward: bool) -> list[Event]:
    found: list[Event] = []
    for run in runs:
        if run.chunk.count == run.take == 1:  # an append of one event: by far the most
            where = run.stream, run.first_version, partition, run.first_position, run.timestamp_us
            found.append(new_tuple(Event, where + unpack_chunk(run.chunk)[0] + (run.first_tag_number,)))
        else:
            events = run.events(partition)
            found += events if forward else reversed(events)
    return found


def read_from(read: PageRead, number: int) -> PageRead:
    """The same read from another version, position or tag number on."""
    if isinstance(read, ReadStream):
        return read._replace(from_version=number)
    if isinstance(read, ReadTag):
        return read._replace(from_number=number)
    return read._replace(from_position=number)


def until_of(time_us: int | None) -> int:
    """A time as `until_us` has it, where 0 means any: in the first microsecond of 1970 nothing happened."""
    return 0 if time_us is None else max(1, time_us)


def of_types(events: list[Event], types: Collection[str], not_types: Collection[str]) -> list[Event]:
    """Of a page's events those that a read by these types wants. A page may hold others: chunks are shown
    as they are stored."""
    if types:
        events = [event for event in events if event.type in types]
    if not_types:
        events = [event for event in events if event.type not in not_types]
    return events


class MarkState(NamedTuple):
    """A mark. `position` and `generation` are 0 if it was never set (`index` is 0 then)."""

    partition: int
    name: str
    position: int
    generation: int
    index: int  # type: ignore[assignment]  # a field, not tuple.index
    """Log index of the append that moved it last."""


class MemberShare(NamedTuple):
    """The partitions that a member of a group is to have, and who has which (`holders`). `paused`: nobody
    is to have any. `version` of the group's stream: with another one somebody has changed marks, and
    members see whether their claims still hold."""

    group: str
    paused: bool
    version: int
    partitions: tuple[int, ...]
    holders: tuple[tuple[int, str], ...]


class StreamsPage(NamedTuple):
    """A page of a partition's streams, all committed."""

    partition: int
    streams: tuple[StreamInfo, ...]
    next_after: str
    """The `after` of the next page; empty when there is nothing further. A page may be short, or empty, and
    still lead on."""


class StatsPage(NamedTuple):
    """Figures of some of a partition's streams, for all pages to be put together. Without a stream all of
    them are 0."""

    partition: int
    stream_count: int
    total_events: int
    max_events_per_stream: int
    oldest_update_us: int
    newest_update_us: int
    next_after: str
    """As in `StreamsPage`."""


@dataclass(slots=True, frozen=True)
class ClusterView:
    """The cluster as one node sees it, as the JSON of `GET /v1/cluster`."""

    value: dict[str, Any]


@dataclass(slots=True, frozen=True)
class Pong:
    """Yes."""


Result = (
    AppendResult
    | StreamPage
    | PartitionPage
    | TagPage
    | MarkState
    | StreamsPage
    | StatsPage
    | MemberShare
    | ClusterView
    | Pong
)


_TOKEN = re.compile(r"([0-9]{1,6}):([0-9]{1,19})")
_INDEX_MAX = 2**63 - 1
_SHOWN_CHARS = 40


def parse_token(token: str, partition: int) -> int:
    """The log index that a token of this partition asks for (0 for no token); else `InvalidRequest`.

    The only place where a token becomes numbers: it comes from outside, and may be anything.
    """
    if not token:
        return 0
    found = _TOKEN.fullmatch(token)
    if found is None or int(found[2]) > _INDEX_MAX:
        raise InvalidRequest(f"token {token[:_SHOWN_CHARS]!r} is not one that an append returned")
    if int(found[1]) != partition:
        raise InvalidRequest(
            f"token {token!r} is of partition {found[1]}; this read is of partition {partition}"
        )
    return int(found[2])
