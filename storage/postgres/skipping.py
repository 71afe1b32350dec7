"""Stores the versions that an import's deletion skips, as if their events had been stored and deleted."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any
from uuid import UUID

from allsource.storage.model.entry import Part
from allsource.storage.model.partition import tag_of
from allsource.storage.model.times import as_datetime
from allsource.storage.postgres.deleting import HAS_TYPES, TAG_MARKS

_VERSION = """
    INSERT INTO event_streams (stream_id, partition_id, current_version, watermark, created_at, updated_at)
    VALUES ($1, $2, $3, $3, $4, $4)
    ON CONFLICT (stream_id) DO UPDATE SET current_version = $3, watermark = $3, updated_at = $4
"""
_PART = "INSERT INTO deleted_parts VALUES ($1, $2, $3, $4, $5, $6, $7, $2, $8{})"
_TAG = """
    INSERT INTO marks VALUES ($1, $2, $3, 0, $4)
    ON CONFLICT (partition_id, name) DO UPDATE SET position = $3
"""


async def store_skipped(
    connection: Any, partition: int, position: int, parts: Sequence[Part], timestamp_us: int, now_us: int
) -> int:
    """Store the hollow parts of one stream after a position, and return their last one. The caller moves
    the partition's end. Their deduplication window begins at `now_us`."""
    has_types, rows, last = await connection.fetchval(HAS_TYPES), [], parts[-1]
    for part in parts:
        numbers = part.first_version, part.count, part.first_tag_number or None
        row = partition, position + 1, UUID(bytes=part.first_id), part.stream, *numbers, now_us
        rows.append((*row, part.types) if has_types else row)
        position += part.count
    await connection.executemany(_PART.format(", $9" if has_types else ""), rows)
    await connection.execute(_VERSION, last.stream, partition, last.last_version, as_datetime(timestamp_us))
    if tag := tag_of(last.stream):
        number = last.first_tag_number + last.count - 1
        await connection.execute(_TAG, partition, TAG_MARKS + tag, number, position)
    return position
