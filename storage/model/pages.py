"""Reads of events, and the pages that they return.

A page holds slices of stored chunks, which stay packed until a reader asks for the events. The read engine
(`storage.reading`) builds the pages, and the native protocol sends both reads and pages unchanged.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import cached_property, partial
from typing import NamedTuple

from msgspec import DecodeError, Raw, msgpack

from allsource.config import compat
from allsource.storage.model.answers import Removals
from allsource.storage.model.batches import Origin, StoredBatch
from allsource.storage.model.chunks import PLAIN, Chunk, PackedEvent, decode_chunk, unpack_chunk
from allsource.storage.model.events import Event
from allsource.storage.model.packing import Natural, new_tuple, pack


class ReadStream(NamedTuple):
    """Read a stream from a version. A `limit` of 0 returns only the stream's metadata.

    * `from_version`: 0 starts at the first event, or at the newest if the read is backward.
    * `types`, `not_types`: only events of these types, and none of those; empty for no filter.
    * `until_us`: only events up to this time; 0 for no limit.
    * `local`: read one replica without consulting the others.
    * `token`: a consistency token, or empty. The replica waits until it has that append.
    * `waits`: long poll, for a local forward read. If there is no event at or after `from_version`, respond
      when one arrives, or shortly before the deadline. This also waits for a stream that does not exist,
      and reports it with version 0.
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
    """Read a partition's committed events by position.

    A `from_position` of 0 starts at the first event, or at the newest if the read is backward. `prefix`
    selects streams by the start of their names, and `since_us` events from this time on. The other fields
    are as in `ReadStream`.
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


WITH_NOTICES = "$WithNotices"
"""Among a `ReadPartition`'s `not_types`, it also selects the deletion records of the streams with its
`prefix`. It is no field, because a node of 0.2 rejects a request with further fields."""


class ReadTag(NamedTuple):
    """Read the committed events of all streams with a `{tag}`, by tag number.

    A `from_number` of 0 starts at the first event, or at the newest if the read is backward. The other
    fields are as in `ReadStream`.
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
"""The reads of events, which can be long polls."""


class ChunkSlice(NamedTuple):
    """A slice of a stored chunk of one stream's events: `take` events after the first `skip`.

    `first_version`, `first_position` and `first_tag_number` (0 without a tag) are those of the chunk's
    first event, even if that one is skipped.

    A page's last slice may be a `deletion_summary` instead.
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
        """The slice's events, in ascending order."""
        stream, first_version, first_position, first_tag_number, timestamp_us, skip, take, chunk = self
        return decode_chunk(
            chunk,
            stream=stream,
            partition=partition,
            first_version=first_version,
            first_position=first_position,
            first_tag_number=first_tag_number,
            timestamp_us=timestamp_us,
            skip=skip,
            take=take,
        )


class CachedSlices(tuple[ChunkSlice, ...]):
    """Runs that many responses share, so that they are encoded only once."""

    @cached_property
    def packed(self) -> Raw:
        """The slices as msgpack."""
        return Raw(pack(tuple(self)))


_NO_EVENTS = Chunk(0, 1, PLAIN, b"\x90")


def deletion_summary(deleted: int, first_version: int = 1) -> ChunkSlice:
    """The slice without events that ends a page which deletions affect. It holds the number of `deleted`
    events that the page passed over, and the stream's first version. Clients of 0.2 reject it."""
    return ChunkSlice("", first_version, 0, 0, 0, deleted, 0, _NO_EVENTS)


def removals_summary(removals: Removals) -> ChunkSlice:
    """The `deletion_summary` for a read of only a stream's metadata, which also has its removals."""
    first_version, is_truncated, erased = removals
    return ChunkSlice("", first_version, 1 + is_truncated, erased, 0, 0, 0, _NO_EVENTS)


def _summary_in(slices: Sequence[ChunkSlice]) -> ChunkSlice:
    return slices[-1] if slices and not slices[-1].chunk.count else _NOTHING_DELETED


_NOTHING_DELETED = deletion_summary(0)


class StreamPage(NamedTuple):
    """A stream's metadata and a page of its events.

    `slices` are in reading order: newest first for a backward read, though the events within a slice always
    ascend. After a read with a type filter they may also contain other types, which `of_types` removes.
    `next_from` is 0 if there is no next page.
    """

    stream: str
    partition: int
    current_version: int
    created_us: int
    updated_us: int
    next_from: int
    forward: bool
    slices: tuple[ChunkSlice, ...]

    @property
    def deleted(self) -> int:
        """How many deleted events lie between the requested start and the end of this page."""
        return _summary_in(self.slices).skip

    @property
    def first_version(self) -> int:
        """The version at which the stream begins. It is 1 unless the stream was truncated or reopened."""
        return _summary_in(self.slices).first_version

    @property
    def removals(self) -> Removals | None:
        """What was removed from the stream, if the page has a `removals_summary`."""
        piece = _summary_in(self.slices)
        if not piece.first_position:
            return None
        return Removals(piece.first_version, piece.first_position > 1, piece.first_tag_number)

    def events(self) -> list[Event]:
        """The page's events in reading order (descending if the read was backward)."""
        return _events(self.slices, self.partition, self.forward)


class PartitionPage(NamedTuple):
    """A page of a partition's events by position; `last_position` is the newest committed one.

    `slices` as in `StreamPage`.
    """

    partition: int
    last_position: int
    next_from: int
    """Where the next page starts; no matching event lies between this page and that position. At the end of
    the partition, or at `until_us`, it is `last_position + 1` for a forward read and 0 for a backward one.
    """
    forward: bool
    slices: tuple[ChunkSlice, ...]

    @property
    def deleted(self) -> int:
        """As in `StreamPage`. With a filter, it may include events that the filter would have excluded."""
        return _summary_in(self.slices).skip

    def events(self) -> list[Event]:
        """The page's events in reading order (descending if the read was backward)."""
        return _events(self.slices, self.partition, self.forward)

    def batch(self) -> StoredBatch:
        """The same events as columns, without an object for each event."""
        if not self.forward:
            return StoredBatch.of_events(self.events())
        fields: list[object] = []  # flat, because the garbage collector would scan each row
        for _, _, _, _, _, skip, take, chunk in self.slices:
            for row in unpack_chunk(chunk)[skip : skip + take]:
                fields += row
        return StoredBatch(tuple(fields), partial(_origins, self.slices, self.partition))

    @property
    def runs(self) -> tuple[ChunkSlice, ...]:
        """A released name of `slices`."""
        return self.slices

    @property
    def chunks(self) -> tuple[ChunkSlice, ...]:
        """Deprecated: `slices`."""
        compat.warn("page_chunks")
        return self.slices


class TagPage(NamedTuple):
    """A page of a tag's events by number; `last_number` is the newest committed one.

    `slices` and `next_from` as in `StreamPage`.
    """

    tag: str
    partition: int
    last_number: int
    next_from: int
    forward: bool
    slices: tuple[ChunkSlice, ...]

    @property
    def deleted(self) -> int:
        """As in `StreamPage`."""
        return _summary_in(self.slices).skip

    def events(self) -> list[Event]:
        """The events of its slices in reading order (descending if the read was backward)."""
        return _events(self.slices, self.partition, self.forward)


def _origins(slices: Sequence[ChunkSlice], partition: int) -> list[Origin]:
    return [
        Origin(take, stream, version + skip, partition, position + skip, time_us, number and number + skip)
        for stream, version, position, number, time_us, skip, take, _ in slices
    ]


_decode_one = msgpack.Decoder(tuple[PackedEvent]).decode


def _events(slices: Sequence[ChunkSlice], partition: int, forward: bool) -> list[Event]:
    found: list[Event] = []
    for piece in slices:
        stream, version, position, number, time_us, _, take, (count, _, codec, packed) = piece
        if count == take == 1 and codec == PLAIN:  # the common case: an append of one small event
            try:
                ((id_, type_, data, meta, encoding),) = _decode_one(packed)
            except (DecodeError, UnicodeDecodeError):
                pass  # `ChunkSlice.events` reports it
            else:
                row = (
                    stream,
                    version,
                    partition,
                    position,
                    time_us,
                    id_,
                    type_,
                    data,
                    meta,
                    encoding,
                    number,
                )
                found.append(new_tuple(Event, row))
                continue
        events = piece.events(partition)
        found += events if forward else reversed(events)
    return found


Page = StreamPage | PartitionPage | TagPage


def newest_of(page: Page) -> int:
    """The number of the newest event of a page's stream, tag or partition, as of the page."""
    if isinstance(page, StreamPage):
        return page.current_version
    return page.last_number if isinstance(page, TagPage) else page.last_position


def read_from(read: PageRead, number: int) -> PageRead:
    """The same read, starting at another version, position or tag number."""
    if isinstance(read, ReadStream):
        return read._replace(from_version=number)
    if isinstance(read, ReadTag):
        return read._replace(from_number=number)
    return read._replace(from_position=number)


def until_of(time_us: int | None) -> int:
    """Convert a time to `until_us`, where 0 means no limit. Time 0 becomes 1; no event is that old."""
    return 0 if time_us is None else max(1, time_us)


def of_types(events: list[Event], types: Collection[str], not_types: Collection[str]) -> list[Event]:
    """Apply a read's type filter to a page's events. A page may contain other types, because chunks are
    sent as they are stored."""
    if types:
        events = [event for event in events if event.type in types]
    if not_types:
        events = [event for event in events if event.type not in not_types]
    return events
