"""The SQL statements that read and write the replicated log. `log_indexes` queries its indexes.

A query selects a log by its log id, which equals the partition number until the partition is dropped
(`erasing`). A query with a `bound` ignores rows at or above that log index: a truncation that is still only
in memory (`overlay`) has removed them.

The row of a gap has the gap's last index, so the first row at or after an index stands for that index.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from allsource.storage.model.entry import (
    CONFIG,
    FORMAT,
    FORMAT_WITH_LABELS,
    GAP,
    Configuration,
    Entry,
    decode_entry,
    is_filler,
)
from allsource.storage.model.index_rows import LABEL_SLICES, MARKS, SLICES
from allsource.storage.model.log import ConfigurationAt, HardState, PartitionState, TermStart, progress_key
from allsource.storage.model.partition import tag_of
from allsource.storage.postgres.erasing import partition_of
from allsource.storage.postgres.overlay import Layer
from allsource.storage.postgres.restores import SAME_TABLES

WRITE = f"SELECT write_log({', '.join(f'${n}' for n in range(1, 33))}) WHERE {SAME_TABLES}"
ROWS_MAX = 1024
_EVENT_COUNT_MAX = (1 << 31) - 1
"""A gap can have more positions than the column holds. Queries only ask whether an entry has any."""

_ENTRIES = f"""
    SELECT log_index, record FROM (
        SELECT log_index, record, sum(octet_length(record)) OVER (ORDER BY log_index) AS total
        FROM log WHERE partition_id = $1 AND $2::bigint <= $3::bigint AND log_index BETWEEN $2 AND coalesce(
            (SELECT log_index FROM log WHERE partition_id = $1 AND log_index >= $3
             ORDER BY log_index LIMIT 1), $3)
        ORDER BY log_index LIMIT {ROWS_MAX}
    ) AS found WHERE total <= $4 OR total = octet_length(record)
    ORDER BY log_index
"""
_ENTRIES_AT = """
    SELECT wanted, log_index, record FROM (
        SELECT wanted, found.*, sum(octet_length(record)) OVER (ORDER BY place) AS total
        FROM unnest($2::bigint[]) WITH ORDINALITY AS asked (wanted, place), LATERAL (
            SELECT log_index, record FROM log WHERE partition_id = $1 AND log_index >= wanted
            ORDER BY log_index LIMIT 1) AS found
    ) AS sized WHERE $3::bigint = 0 OR total - octet_length(record) < $3
"""
_TERMS = f"""
    SELECT log_index, term, CASE WHEN kind = {GAP} THEN record END FROM log
    WHERE partition_id = $1 AND opens_term ORDER BY 1
"""
STORED_FORMAT_MAX = FORMAT_WITH_LABELS + 2
"""`store.log_format` is 2, plus 1 once a node's log has deletions, plus 2 once the schema has labels. It is
6 once a node's log has format 5. A process refuses a schema with a higher number than it knows."""
HAS_FORMAT_5 = f"log_format = {STORED_FORMAT_MAX}"
_RAISE_TO_FORMAT_5 = f"UPDATE store SET log_format = {STORED_FORMAT_MAX}"
HAS_DELETIONS = f"log_format NOT IN ({FORMAT}, {FORMAT_WITH_LABELS})"
HAS_LABELS = f"log_format >= {FORMAT_WITH_LABELS}"
RAISE_FORMAT = f"UPDATE store SET log_format = log_format + 1 WHERE NOT {HAS_DELETIONS}"
RAISE_FORMAT_FOR_LABELS = f"UPDATE store SET log_format = log_format + 2 WHERE NOT {HAS_LABELS}"
_WRITE_LABELS = f"""
    WITH raised AS ({RAISE_FORMAT_FOR_LABELS})
    INSERT INTO log_labels SELECT * FROM unnest(
        $1::integer[], $2::bytea[], $3::bigint[], $4::integer[], $5::bigint[], $6::integer[])
"""
_CUT_LABELS = """
    DELETE FROM log_labels WHERE ctid = ANY (ARRAY(
        SELECT found.ctid FROM unnest($1::integer[], $2::bigint[]) AS c (id, first), LATERAL (
            SELECT ctid FROM log_labels WHERE partition_id = c.id AND log_index >= c.first
            ORDER BY log_index) AS found))
"""
_REMOVE_LABELS = """
    DELETE FROM log_labels WHERE ctid = ANY (ARRAY(
        SELECT (SELECT ctid FROM log_labels
                WHERE partition_id = r.id AND digest = r.label AND first_number BETWEEN r.first AND r.first
                ORDER BY first_number LIMIT 1)
        FROM unnest($1::integer[], $2::bytea[], $3::bigint[]) AS r (id, label, first)))
"""
_REMOVE_META = "DELETE FROM meta WHERE name = ANY ($1::text[])"
_REMOVE_ENTRIES = """
    DELETE FROM log WHERE ctid = ANY (ARRAY(
        SELECT found.ctid
        FROM unnest($1::integer[], $2::bigint[], $3::bigint[]) AS r (id, first, last), LATERAL (
            SELECT ctid FROM log WHERE partition_id = r.id AND log_index BETWEEN r.first AND r.last
            ORDER BY log_index) AS found))
"""
_INSERT_ENTRIES = """
    INSERT INTO log SELECT * FROM unnest(
        $1::integer[], $2::bigint[], $3::bigint[], $4::smallint[], $5::bigint[], $6::integer[],
        $7::bigint[], $8::boolean[], $9::bytea[])
"""
_REMOVE_PARTS = """
    DELETE FROM log_parts WHERE ctid = ANY (ARRAY(
        SELECT (SELECT ctid FROM log_parts
                WHERE partition_id = r.id AND stream_id = r.stream
                  AND first_version BETWEEN r.version AND r.version
                ORDER BY first_version LIMIT 1)
        FROM unnest($1::integer[], $2::text[], $3::bigint[]) AS r (id, stream, version)))
"""
_REMOVE_MOVES = """
    DELETE FROM log_marks WHERE ctid = ANY (ARRAY(
        SELECT (SELECT ctid FROM log_marks
                WHERE partition_id = r.id AND name BETWEEN r.mark AND r.mark AND log_index = r.index
                  AND ordinal = r.append
                ORDER BY name LIMIT 1)
        FROM unnest($1::integer[], $2::text[], $3::bigint[], $4::integer[]) AS r (id, mark, index, append)))
"""
_POSITION = """
    SELECT log_index FROM log
    WHERE partition_id = $1 AND event_count > 0 AND first_position <= $2 AND log_index < $3
    ORDER BY first_position DESC LIMIT 1
"""


async def load(connection: Any, log_id: int) -> tuple[PartitionState, tuple[int, bytes] | None]:
    """One partition's state, and the `(index, record)` of its last entry. The caller verifies that record,
    and completes the state with `end_with`."""
    hard = await connection.fetchrow(
        "SELECT term, vote, commit_index FROM hard_states WHERE partition_id = $1",
        partition_of(log_id),
    )
    last = await connection.fetchrow(
        "SELECT log_index, record FROM log WHERE partition_id = $1 ORDER BY log_index DESC LIMIT 1",
        log_id,
    )
    terms = await connection.fetch(_TERMS, log_id)
    configurations = await connection.fetch(
        f"SELECT log_index, record FROM log WHERE partition_id = $1 AND kind = {CONFIG} ORDER BY 1",
        log_id,
    )
    state = PartitionState(partition_of(log_id), HardState(*hard) if hard else HardState())
    for index, term, gap in terms:
        state.terms.append(TermStart(decode_entry(gap).first_index if gap else index, term))
    for index, record in configurations:
        configuration = Configuration.decode(decode_entry(record).payload())
        state.configurations.append(ConfigurationAt(index, configuration))
    return state, (last[0], last[1]) if last else None


def needs_transaction(layer: Layer) -> bool:
    """Whether `write` runs several statements for this layer."""
    return (
        layer.needs_deletions
        or layer.has_format_4
        or any(share.drops or share.rewritten for share in layer.partitions.values())
    )


async def write(connection: Any, incarnation: int, layer: Layer, log_ids: Mapping[int, int]) -> None:
    """Write a layer to the logs with these ids. See `needs_transaction`."""
    if dropped := [progress_key(p) for p, share in layer.partitions.items() if share.drops]:
        await connection.execute(_REMOVE_META, dropped)
    if layer.needs_deletions:
        await connection.execute(RAISE_FORMAT)
    await connection.execute(WRITE, incarnation, *_arguments(layer, log_ids))
    if layer.has_format_4:
        await _write_labels(connection, layer, log_ids)
    if layer.has_format_5:  # and so `has_format_4`
        await connection.execute(_RAISE_TO_FORMAT_5)
    if layer.rewritten_size:
        await _rewrite(connection, layer, log_ids)


class Loader:
    """Fills the empty logs of a schema, in the open transaction. See `migration.format1_schema.NewLog`."""

    def __init__(self, connection: Any, incarnation: int) -> None:
        self._connection, self._incarnation = connection, incarnation
        self._last_terms: dict[int, int] = {}

    async def append(self, partition: int, hard: HardState | None, entries: Sequence[Entry]) -> None:
        layer = Layer()
        layer.of(partition).hard = hard
        for entry in entries:
            layer.of(partition).append(entry, opens_term=entry.term != self._last_terms.get(partition))
            self._last_terms[partition] = entry.term
        await write(self._connection, self._incarnation, layer, {partition: partition})

    async def put_meta(self, values: Mapping[str, bytes]) -> None:
        await write(self._connection, self._incarnation, Layer(meta=dict(values)), {})


async def _write_labels(connection: Any, layer: Layer, log_ids: Mapping[int, int]) -> None:
    shares = [(log_ids[partition], share) for partition, share in layer.partitions.items()]
    if cuts := [(log_id, share.floor) for log_id, share in shares if share.cuts]:
        await connection.execute(_CUT_LABELS, *_columns(cuts, 2))
    rows = [(log_id, *row) for log_id, share in shares for row in share.rows(LABEL_SLICES)]
    await connection.execute(_WRITE_LABELS, *_columns(rows, 6))


async def _rewrite(connection: Any, layer: Layer, log_ids: Mapping[int, int]) -> None:
    spans: list[tuple[Any, ...]] = []
    entries: list[tuple[Any, ...]] = []
    parts: list[tuple[Any, ...]] = []
    moves: list[tuple[Any, ...]] = []
    labels: list[tuple[Any, ...]] = []
    for partition, share in layer.partitions.items():
        log_id = log_ids[partition]
        for entry, opens_term in share.rewritten:
            spans.append((log_id, entry.first_index, entry.index))
            entries.append(_row(log_id, entry, opens_term))
        for (index, _), rows in share.removed.items():
            if index is SLICES:  # the same row of `log_parts` holds the part's id and tag number
                parts += [(log_id, *row[:2]) for row in rows]
            elif index is MARKS:
                moves += [(log_id, *row[:3]) for row in rows]
            elif index is LABEL_SLICES:
                labels += [(log_id, *row[:2]) for row in rows]
    for statement, arguments in (
        (_REMOVE_ENTRIES, spans),
        (_INSERT_ENTRIES, entries),
        (_REMOVE_PARTS, parts),
        (_REMOVE_MOVES, moves),
        (_REMOVE_LABELS, labels),
    ):
        if arguments:
            await connection.execute(statement, *zip(*arguments, strict=True))


def _row(log_id: int, entry: Entry, opens_term: bool) -> tuple[Any, ...]:
    """An entry's row of `log`."""
    place = (log_id, entry.index, entry.term, entry.kind, entry.first_position)
    return (*place, min(entry.count, _EVENT_COUNT_MAX), entry.timestamp_us, opens_term, entry.record)


def _arguments(layer: Layer, log_ids: Mapping[int, int]) -> list[list[Any]]:
    cuts, hards = [], []
    entries: list[tuple[Any, ...]] = []
    parts: list[tuple[Any, ...]] = []
    marks: list[tuple[Any, ...]] = []
    for partition, share in layer.partitions.items():
        log_id = log_ids[partition]
        if share.cuts:
            cuts.append((log_id, share.floor))
        if share.hard is not None:
            hards.append((partition, *share.hard))
        for entry, opens_term in zip(share.entries, share.opens_term, strict=True):
            entries.append(_row(log_id, entry, opens_term))
            _add_appends(len(entries), entry, parts, marks)
    return [
        *_columns(cuts, 2),
        *_columns(entries, 9),
        *_columns(parts, 9),
        *_columns(marks, 5),
        *_columns(hards, 4),
        list(layer.meta),
        list(layer.meta.values()),
    ]


def _add_appends(
    number: int, entry: Entry, parts: list[tuple[Any, ...]], marks: list[tuple[Any, ...]]
) -> None:
    """Add the index rows of an entry, whose number among those of the call is `number`."""
    part_number = 0
    for ordinal, append in enumerate(entry.appends):
        for part in append.parts:
            row = (part.stream, part.first_version, part.count, part.first_id)
            first_number = part.first_tag_number
            numbered = (tag_of(part.stream), first_number) if first_number else (None, None)
            if part.chunks or not is_filler(part):
                parts.append((number, ordinal, part_number, *row, *numbered))
            part_number += 1
        for mark in append.marks:
            marks.append((number, ordinal, *mark))


def _columns(rows: Sequence[tuple[Any, ...]], width: int) -> Iterable[list[Any]]:
    return [list(column) for column in zip(*rows, strict=True)] if rows else [[] for _ in range(width)]


async def entries(
    connection: Any, log_id: int, first: int, last: int, bytes_max: int
) -> list[tuple[int, bytes]]:
    """`(index, record)` of up to `ROWS_MAX` entries, at least one if there is one, up to `bytes_max`."""
    return [tuple(row) for row in await connection.fetch(_ENTRIES, log_id, first, last, bytes_max)]


async def entries_at(
    connection: Any, log_id: int, indexes: Sequence[int], bytes_max: int = 0
) -> dict[int, tuple[int, bytes]]:
    """For each index, `(index, record)` of the first row at or after it, if there is one. With
    `bytes_max`, no row follows the one at which the records reach that size."""
    rows = await connection.fetch(_ENTRIES_AT, log_id, indexes, bytes_max)
    return {wanted: (index, record) for wanted, index, record in rows}


async def index_of_position(connection: Any, log_id: int, position: int, bound: int) -> int | None:
    """The newest entry with events that begins at or before this position."""
    index: int | None = await connection.fetchval(_POSITION, log_id, position, bound)
    return index


async def meta(connection: Any, name: str) -> bytes | None:
    """The value of `Storage.put_meta`."""
    value: bytes | None = await connection.fetchval("SELECT value FROM meta WHERE name = $1", name)
    return value
