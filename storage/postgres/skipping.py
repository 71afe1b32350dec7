"""Stores the versions that an import's deletion skips, as if their events had been stored and deleted."""

from collections.abc import Sequence
from typing import Any
from uuid import UUID

from allsource.storage.model.entry import Part
from allsource.storage.model.partition import tag_of
from allsource.storage.model.times import as_datetime
from allsource.storage.postgres.deleting import TAG_MARKS

_VERSION = """
    INSERT INTO event_streams (stream_id, partition_id, current_version, watermark, created_at, updated_at)
    VALUES ($1, $2, $3, $3, $4, $4)
    ON CONFLICT (stream_id) DO UPDATE SET current_version = $3, watermark = $3, updated_at = $4
"""
_PART = """
    INSERT INTO deleted_parts (
        partition_id, position, append_position, first_id, stream_id, first_version, event_count,
        first_tag_number, deleted_us, event_types)
    VALUES ($1, $2, $2, $3, $4, $5, $6, $7, $8, $9)
"""
_TAG = """
    INSERT INTO marks (partition_id, name, position, generation, append_position) VALUES ($1, $2, $3, 0, $4)
    ON CONFLICT (partition_id, name) DO UPDATE SET position = $3
"""


async def store_skipped(
    connection: Any, partition: int, position: int, parts: Sequence[Part], timestamp_us: int, now_us: int
) -> int:
    """Record the ids and numbers of one stream's skipped events, which have no data, after `position`.

    Returns the last position that they use; the caller moves the partition's end there. The deduplication
    window of the ids begins at `now_us`."""
    rows, last = [], parts[-1]
    for part in parts:
        numbers = part.first_version, part.count, part.first_tag_number or None
        row = partition, position + 1, UUID(bytes=part.first_id), part.stream, *numbers, now_us
        rows.append((*row, part.types))
        position += part.count
    await connection.executemany(_PART, rows)
    await connection.execute(_VERSION, last.stream, partition, last.last_version, as_datetime(timestamp_us))
    if tag := tag_of(last.stream):
        number = last.first_tag_number + last.count - 1
        await connection.execute(_TAG, partition, TAG_MARKS + tag, number, position)
    return position
