"""The SQL statements that read and write the replicated log. `log_indexes` queries its indexes.

A query selects a log by its log id, which equals the partition number until the partition is dropped
(`erasing`). A query with a `bound` ignores rows at or above that log index: a truncation that is still only
in memory (`overlay`) has removed them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from allsource.storage.model.entry import CONFIG, Configuration, Entry, decode_entry
from allsource.storage.model.log import ConfigurationAt, HardState, LogMarks, TermStart
from allsource.storage.model.partition import tag_of
from allsource.storage.postgres.erasing import partition_of
from allsource.storage.postgres.overlay import Layer

WRITE = f"SELECT write_log({', '.join(f'${n}' for n in range(1, 33))})"
ROWS_MAX = 1024

_ENTRIES = f"""
    SELECT log_index, record FROM (
        SELECT log_index, record, sum(octet_length(record)) OVER (ORDER BY log_index) AS total
        FROM log WHERE partition_id = $1 AND log_index BETWEEN $2 AND $3
        ORDER BY log_index LIMIT {ROWS_MAX}
    ) AS found WHERE total <= $4 OR log_index = $2
    ORDER BY log_index
"""
_ENTRIES_AT = """
    SELECT found.* FROM unnest($2::bigint[]) AS wanted, LATERAL (
        SELECT log_index, record FROM log WHERE partition_id = $1 AND log_index = wanted LIMIT 1) AS found
"""
_POSITION = """
    SELECT log_index FROM log
    WHERE partition_id = $1 AND event_count > 0 AND first_position <= $2 AND log_index < $3
    ORDER BY first_position DESC LIMIT 1
"""


class Loaded(NamedTuple):
    """A partition's state at startup. The last record is not verified yet."""

    hard: HardState
    last_record: bytes | None
    last_index: int
    marks: LogMarks


async def load(connection: Any, log_id: int) -> Loaded:
    """Load one partition's state from the database."""
    hard = await connection.fetchrow(
        "SELECT term, vote, commit_index FROM hard_states WHERE partition_id = $1",
        partition_of(log_id),
    )
    last = await connection.fetchrow(
        "SELECT record, log_index FROM log WHERE partition_id = $1 ORDER BY log_index DESC LIMIT 1",
        log_id,
    )
    terms = await connection.fetch(
        "SELECT log_index, term FROM log WHERE partition_id = $1 AND opens_term ORDER BY 1", log_id
    )
    configurations = await connection.fetch(
        f"SELECT log_index, record FROM log WHERE partition_id = $1 AND kind = {CONFIG} ORDER BY 1",
        log_id,
    )
    return Loaded(
        HardState(*hard) if hard else HardState(),
        last[0] if last else None,
        last[1] if last else 0,
        LogMarks(
            [TermStart(index, term) for index, term in terms],
            [
                ConfigurationAt(index, Configuration.decode(decode_entry(record).payload()))
                for index, record in configurations
            ],
        ),
    )


async def write(connection: Any, incarnation: int, layer: Layer, log_ids: Mapping[int, int]) -> None:
    """Write a layer to the logs with these ids, in one transaction."""
    await connection.execute(WRITE, incarnation, *_arguments(layer, log_ids))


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
            place = (log_id, entry.index, entry.term, entry.kind, entry.first_position, entry.count)
            entries.append((*place, entry.timestamp_us, opens_term, entry.record))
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


async def entries_at(connection: Any, log_id: int, indexes: Sequence[int]) -> dict[int, bytes]:
    """The records at these indexes, those that exist."""
    return dict(await connection.fetch(_ENTRIES_AT, log_id, indexes))


async def index_of_position(connection: Any, log_id: int, position: int, bound: int) -> int | None:
    """The newest entry with events that begins at or before this position."""
    found: int | None = await connection.fetchval(_POSITION, log_id, position, bound)
    return found


async def meta(connection: Any, name: str) -> bytes | None:
    """The value of `Storage.put_meta`."""
    found: bytes | None = await connection.fetchval("SELECT value FROM meta WHERE name = $1", name)
    return found
