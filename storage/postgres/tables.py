"""Writes `events`, `event_streams` and `marks` in one statement, for a repository or a node's projection.

The statement also enforces optimistic concurrency. It updates a stream only from the version that the
writer read, moves a mark only forward, and returns how many it changed. A lower count than expected means
that another writer came first, and the caller must roll back. Table constraints are the final safeguard.

`APPEND_AT_END` writes the same rows for a repository's common append, without a prior read.
"""

import re
from array import array
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Any, NamedTuple

from allsource.storage.model.chunks import Chunk, unpack_chunks
from allsource.storage.model.entry import Mark, Part, is_filler
from allsource.storage.model.events import JSON, Event
from allsource.storage.model.partition import TIMER_MARKS, tag_of
from allsource.storage.postgres.log_tables import RAISE_FORMAT_FOR_LABELS

_APPENDED = """
WITH wanted AS (
    SELECT stream_id, partition_id, before, version, expected,
           timestamptz 'epoch' + created_us * interval '1 microsecond' AS created_at,
           timestamptz 'epoch' + updated_us * interval '1 microsecond' AS updated_at
    FROM unnest($1::text[], $2::integer[], $3::bigint[], $4::bigint[], $5::bigint[],
                $6::bigint[], $7::bigint[])
         AS w (stream_id, partition_id, before, version, expected, created_us, updated_us)
), made AS (
    INSERT INTO event_streams AS s
        (stream_id, partition_id, current_version, watermark, expected_version, created_at, updated_at)
    SELECT stream_id, partition_id, version, version, expected, created_at, updated_at
    FROM wanted WHERE before = 0
    ON CONFLICT (stream_id) DO UPDATE
    SET current_version = excluded.current_version, watermark = excluded.watermark,
        expected_version = excluded.expected_version, updated_at = excluded.updated_at
    WHERE s.current_version = 0
    RETURNING 1
), moved AS (
    -- An update through ON CONFLICT, which always uses the primary key; a join might scan the table.
    -- `watermark` carries the version that was read. It stays behind only if the row was missing.
    INSERT INTO event_streams AS s
        (stream_id, partition_id, current_version, watermark, expected_version, updated_at)
    SELECT stream_id, partition_id, version, before, expected, updated_at
    FROM wanted WHERE before > 0
    ON CONFLICT (stream_id) DO UPDATE
    SET current_version = excluded.current_version, watermark = excluded.current_version,
        expected_version = excluded.expected_version, updated_at = excluded.updated_at
    WHERE s.current_version = excluded.watermark
       -- A scavenged log skips the versions of deleted events.
       OR (s.current_version < excluded.watermark
           AND (SELECT kind = 'node' AND log_format > 2 FROM store))
    RETURNING watermark = current_version AS existed
), ended AS (
    UPDATE partitions p
    SET last_position = e.last_position, last_timestamp_us = e.timestamp_us, log_index = e.log_index
    FROM unnest($8::integer[], $9::bigint[], $10::bigint[], $11::bigint[])
         AS e (partition_id, last_position, timestamp_us, log_index)
    WHERE p.partition_id = e.partition_id AND p.partition_id = ANY ($8)
), stored AS (
    INSERT INTO events
        (id, stream_id, version, partition_id, position, tag, tag_number, event_type, payload, metadata,
         timestamp, encoding, data, metadata_bytes, append_position, part_count{labels})
    SELECT encode(e.id, 'hex')::uuid, e.stream_id, ($12::bigint[])[e.part] + e.number,
           ($13::integer[])[e.part], ($14::bigint[])[e.part] + e.number,
           e.tag, CASE WHEN e.tag IS NOT NULL THEN ($15::bigint[])[e.part] + e.number END, e.event_type,
           CASE WHEN e.data_fits THEN try_jsonb(e.data) END,
           CASE WHEN e.metadata_fits THEN try_jsonb(e.metadata) END,
           timestamptz 'epoch' + ($16::bigint[])[e.part] * interval '1 microsecond',
           e.encoding, e.data, e.metadata, ($17::bigint[])[e.part],
           CASE WHEN e.number = ($18::bigint[])[e.part] THEN ($19::integer[])[e.part] END{labels_of_event}
    FROM unnest($20::integer[], $21::text[], $22::text[], $23::bytea[], $24::text[],
                $25::bytea[], $26::bytea[], $27::smallint[], $28::boolean[], $29::boolean[])
         WITH ORDINALITY AS e (part, stream_id, tag, id, event_type, data, metadata, encoding,
                               data_fits, metadata_fits, number)
)
"""
_COUNT = "SELECT (SELECT count(*) FROM made) + (SELECT count(*) FROM moved WHERE existed)"
_MARKED = """, marked AS (
    INSERT INTO marks AS m (partition_id, name, position, generation, append_position)
    SELECT * FROM unnest($30::integer[], $31::text[], $32::bigint[], $33::bigint[], $34::bigint[])
    ON CONFLICT (partition_id, name) DO UPDATE
    SET position = excluded.position, generation = excluded.generation,
        append_position = excluded.append_position
    WHERE (m.generation, m.position) < (excluded.generation, excluded.position)
    RETURNING 1
)
"""
_COUNT_WITH_MARKS = f"{_COUNT} + (SELECT count(*) FROM marked)"
_LABELS_OF_EVENT = """,
           CASE WHEN octet_length(e.data) + octet_length(e.metadata) + e.encoding > 0
                THEN string_to_array(($35::text[])[e.part], chr(10)) END"""
"""A part's labels are sent as lines, because an array cannot hold arrays of different lengths."""
_UNLABELLED = _APPENDED.format(labels="", labels_of_event="")
_LABELLED = _APPENDED.format(labels=", labels", labels_of_event=_LABELS_OF_EVENT)
_RECORD = f"{_UNLABELLED} {_COUNT}"
_RECORD_WITH_MARKS = f"{_UNLABELLED} {_MARKED} {_COUNT_WITH_MARKS}"
_RECORD_WITH_LABELS = f"{_LABELLED} {_MARKED}, raised AS ({RAISE_FORMAT_FOR_LABELS}) {_COUNT_WITH_MARKS}"
"""These statements take `Recording.arguments()`, and return how many streams and marks they changed.

Each event carries its part number. Values that a part's events share are sent once, in separate arrays,
which saves a third for a hundred events. They are read by subscript, because a join's plan would depend on
their number. Streams and tags are repeated, because a subscript into a text array is a linear search.
"""

APPEND_AT_END = """
WITH ended AS (
    UPDATE partitions
    SET last_position = last_position + $5::integer, last_timestamp_us = greatest(last_timestamp_us, $4)
    WHERE partition_id = $1
      -- "The next id", because only the index of ids has that order (`lookups`).
      AND ($6::bytea[])[1] IS DISTINCT FROM (
          SELECT uuid_send(id) FROM events
          WHERE partition_id = $1 AND part_count IS NOT NULL AND id >= encode($6[1], 'hex')::uuid
          ORDER BY id LIMIT 1)
      AND ($3::bigint IS NULL OR $3 = coalesce((
          SELECT current_version FROM event_streams WHERE stream_id BETWEEN $2 AND $2
          ORDER BY stream_id LIMIT 1), 0))
    RETURNING last_position - $5 AS position, last_timestamp_us,
              timestamptz 'epoch' + last_timestamp_us * interval '1 microsecond' AS timestamp
), moved AS (
    INSERT INTO event_streams AS s
        (stream_id, partition_id, current_version, watermark, expected_version, created_at, updated_at)
    SELECT $2, $1, $5, $5, $3, timestamp, timestamp FROM ended
    ON CONFLICT (stream_id) DO UPDATE
    SET current_version = s.current_version + $5, watermark = s.current_version + $5,
        expected_version = $3, updated_at = excluded.updated_at
    RETURNING current_version - $5 AS version
), stored AS (
    INSERT INTO events
        (id, stream_id, version, partition_id, position, event_type, payload, metadata,
         timestamp, encoding, data, metadata_bytes, append_position, part_count)
    SELECT encode(e.id, 'hex')::uuid, $2, version + e.number, $1, position + e.number, e.event_type,
           CASE WHEN e.data_fits THEN try_jsonb(e.data) END,
           CASE WHEN e.metadata_fits THEN try_jsonb(e.metadata) END,
           timestamp, e.encoding, e.data, e.metadata, position + 1, CASE WHEN e.number = 1 THEN $5 END
    FROM ended, moved,
         unnest($6, $7::text[], $8::bytea[], $9::bytea[], $10::smallint[], $11::boolean[], $12::boolean[])
         WITH ORDINALITY AS e (id, event_type, data, metadata, encoding, data_fits, metadata_fits, number)
)
SELECT position, version, last_timestamp_us FROM ended, moved
"""
"""Locks the partition and appends events to the end of one untagged stream.

The arguments are the partition, the stream, the exact expected version or NULL, the time in microseconds,
the event count, and the columns of `rows_of`. It returns the previous last position and version, and the
events' timestamp. These are current as of the lock, because UPDATE and ON CONFLICT use a row's newest
version (PostgreSQL manual, 13.2.1). The two subqueries see only the statement's snapshot. They let most
retries and conflicts skip the write and return no row, but guarantee nothing.
"""

EVENT_COLUMNS = (
    "stream_id, version, partition_id, position,"
    # Exact until the year 2106 (2^32 seconds), and a tenth of the cost of a numeric.
    " (date_part('epoch', timestamp) * 1000000)::bigint,"
    " uuid_send(id), event_type, data, metadata_bytes, encoding, coalesce(tag_number, 0)"
)
"""The fields of an `Event`, in its order."""


def rows_of(chunks: Iterable[Chunk]) -> list[tuple[bytes, str, bytes, bytes, int, bool, bool]]:
    """Each event's packed fields, and whether its data and its metadata are also stored as JSONB."""
    return [
        (id_, type_, data, metadata, encoding, encoding == JSON and fits_jsonb(data), fits_jsonb(metadata))
        for id_, type_, data, metadata, encoding in unpack_chunks(chunks)
    ]


def events_of(rows: Iterable[Iterable[Any]]) -> list[Event]:
    """The events in rows of `EVENT_COLUMNS`."""
    make = tuple.__new__
    return [make(Event, row) for row in rows]


def labelled_events_of(rows: Iterable[Sequence[Any]]) -> list[Event]:
    """The events in rows of `EVENT_COLUMNS` and then `labels`."""
    make = tuple.__new__
    return [
        make(Event, row[:-1]) if row[-1] is None else make(Event, row[:-1]).with_labels(row[-1])
        for row in rows
    ]


@dataclass(slots=True)
class _Moved:
    """How a recording moves one stream."""

    partition: int
    before: int
    version: int
    expected: int | None
    created_us: int
    updated_us: int


@dataclass(slots=True)
class _End:
    """Where a recording leaves a partition."""

    last_position: int
    timestamp_us: int
    log_index: int


class _Part(NamedTuple):
    """What the events of one part share. An event's number in the recording, plus a base, is its version,
    its position or its number under its tag."""

    version_base: int
    partition: int
    position_base: int
    tag_base: int
    timestamp_us: int
    append_position: int
    first_number: int
    event_count: int


@dataclass(slots=True)
class Recording:
    """Appends to be recorded together, in order."""

    _streams: dict[str, _Moved] = field(default_factory=dict)
    _ends: dict[int, _End] = field(default_factory=dict)
    _parts: list[_Part] = field(default_factory=list)
    _labels: list[str | None] = field(default_factory=list)
    """For each part, its labels as lines."""
    _events: list[tuple[Any, ...]] = field(default_factory=list)
    _marks: dict[tuple[int, str], tuple[int, int, int]] = field(default_factory=dict)
    """Position, generation and the append's position."""
    first_ids: set[tuple[int, bytes]] = field(default_factory=set)
    """The partition and first event id of each part."""
    size: int = 0
    """The uncompressed bytes of the events."""

    def __len__(self) -> int:
        return len(self._events)

    @property
    def moved_count(self) -> int:
        """How many streams and marks the statement must move."""
        return len(self._streams) + len(self._marks)

    def add(
        self,
        partition: int,
        parts: Iterable[tuple[Part, Sequence[Chunk]]],
        marks: Iterable[Mark],
        first_position: int,
        timestamp_us: int,
        *,
        expected: Sequence[int | None] | None = None,
    ) -> None:
        """One append: its parts with their chunks, and its marks. A hollow part only moves its stream."""
        position = first_position
        for number, (part, chunks) in enumerate(parts):
            if not is_filler(part):
                self._move(part, partition, timestamp_us, expected[number] if expected else None)
            if not chunks:
                position += part.count
                continue
            self.first_ids.add((partition, part.first_id))
            first = len(self._events) + 1
            self._parts.append(
                _Part(
                    part.first_version - first,
                    partition,
                    position - first,
                    part.first_tag_number - first,
                    timestamp_us,
                    first_position,
                    first,
                    part.count,
                )
            )
            self._labels.append("\n".join(part.labels) or None)
            place = (len(self._parts), part.stream, tag_of(part.stream) if part.first_tag_number else None)
            self._events += [(*place, *event) for event in rows_of(chunks)]
            self.size += sum([chunk.raw_size for chunk in chunks])
            position += part.count
        for name, mark_position, generation in marks:
            if not name.startswith(TIMER_MARKS):  # they only index a log
                self._marks[partition, name] = (mark_position, generation, first_position)
        self.end(partition, position - 1, timestamp_us)

    def end(self, partition: int, last_position: int, timestamp_us: int, log_index: int = 0) -> None:
        """Set the end of a partition. `add` also calls this."""
        self._ends[partition] = _End(last_position, timestamp_us, log_index)

    def _move(self, part: Part, partition: int, timestamp_us: int, expected: int | None) -> None:
        moved = self._streams.get(part.stream)
        if moved is None:
            self._streams[part.stream] = _Moved(
                partition, part.first_version - 1, part.last_version, expected, timestamp_us, timestamp_us
            )
        else:
            moved.version, moved.updated_us = part.last_version, timestamp_us

    def take_jsonb(self) -> list[tuple[int, int, bool]]:
        """Make the statement store no JSONB. Returns the values that it omits: the event's partition and
        position, and True for its data or False for its metadata."""
        taken = []
        for number, (part_number, *_, data_fits, metadata_fits) in enumerate(self._events, 1):
            part = self._parts[part_number - 1]
            for is_data, fits in ((True, data_fits), (False, metadata_fits)):
                if fits:
                    taken.append((part.partition, part.position_base + number, is_data))
        self._events = [(*event[:-2], False, False) for event in self._events]
        return taken

    @property
    def statement(self) -> str:
        """The SQL statement that writes this recording."""
        if any(self._labels):
            return _RECORD_WITH_LABELS
        return _RECORD_WITH_MARKS if self._marks else _RECORD

    def arguments(self) -> list[Any]:
        """The arguments of `statement`."""
        moved, ends = self._streams.values(), self._ends.values()
        marks, has_labels = [(*key, *mark) for key, mark in self._marks.items()], any(self._labels)
        return [
            list(self._streams),
            [move.partition for move in moved],
            [move.before for move in moved],
            [move.version for move in moved],
            [move.expected for move in moved],
            [move.created_us for move in moved],
            [move.updated_us for move in moved],
            list(self._ends),
            [end.last_position for end in ends],
            [end.timestamp_us for end in ends],
            [end.log_index for end in ends],
            *_columns(self._parts, 8),
            *_columns(self._events, 10),
            *(_columns(marks, 5) if marks or has_labels else ()),
            *([self._labels] if has_labels else ()),
        ]


def _columns(rows: Sequence[tuple[Any, ...]], width: int) -> list[list[Any]]:
    return [list(column) for column in zip(*rows, strict=True)] or [[] for _ in range(width)]


# -- which JSON texts are also stored as JSONB
#
# `try_jsonb` turns what the server cannot parse into NULL. `fits_jsonb` rules out what the server parses
# but cannot work with afterwards. JSONB prints numbers without an exponent, so 75 KB of `1e131071` become
# more than the 1 GB that a value can have. Such a row would fail every query that prints it, and `pg_dump`.

JSONB_BYTES_MAX = 128 << 20
JSONB_VALUES_MAX = 4 << 20
"""The parser needs about 100 bytes of memory per value, and fails at 2^23 members of an object."""
JSONB_DEPTH_MAX = 512
"""Operators and clients' parsers recurse, and run out of stack before the server's parser does."""
ZEROS_MAX = 1 << 18
ZEROS_PER_BYTE = 64
"""Exponents may add `ZEROS_MAX` digits, and this many per byte of the text: enough for 64-bit floats."""

_exponents = re.compile(rb"e[+-]?0*+([0-9]++)(?![^\s,\]}])").findall
"""For lower-case text. A pattern that begins with a literal scans four times as fast as one with `[eE]`."""
_STRING = re.compile(rb'"[^"]*"')
_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
_NOT_BRACKETS = bytes(set(range(256)) - set(b"[{]}"))


def fits_jsonb(text: bytes) -> bool:
    """Whether `text` is safe to give to `try_jsonb`. It need not be JSON."""
    size = len(text)
    if size > JSONB_VALUES_MAX and (
        size > JSONB_BYTES_MAX or sum(map(text.count, b',"')) > JSONB_VALUES_MAX
    ):
        return False
    zeros_max = min(ZEROS_MAX + ZEROS_PER_BYTE * size, JSONB_BYTES_MAX)
    # Count inside strings too, which is faster and almost always sufficient.
    if (size <= JSONB_DEPTH_MAX or text.count(b"[") + text.count(b"{") <= JSONB_DEPTH_MAX) and _zeros(
        text
    ) <= zeros_max:
        return size > 0
    outside = _STRING.sub(b"", text.replace(b"\\\\", b"").replace(b'\\"', b""))
    return _zeros(outside) <= zeros_max and _depth(outside) <= JSONB_DEPTH_MAX


def _zeros(text: bytes) -> int:
    """The sum of the exponents. Ten digits of one exceed every limit."""
    exponents = _exponents(text.lower())
    return sum([int(digits[:10]) for digits in exponents]) if exponents else 0


def _depth(text: bytes) -> int:
    return max(accumulate(array("b", text.translate(_STEPS, _NOT_BRACKETS))), default=0)
