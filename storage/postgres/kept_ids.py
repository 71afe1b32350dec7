"""How a repository keeps the ids of imported events (`model.appends.kept_ids`).

A row of `marks` flags each append with `keeps_ids`. When its deduplication window ends, its rows of
`deleted_parts` get the time `FOR_GOOD`, so no scavenging run examines them again.
"""

from collections.abc import Sequence
from typing import Any

from allsource.storage.model.arguments import NUMBER_MAX

FOR_GOOD = NUMBER_MAX
_MARKS = "$kept/"
_KEEP = f"""
    INSERT INTO marks (partition_id, name, position, generation, append_position)
    SELECT $1, '{_MARKS}' || first, first, 0, first FROM unnest($2::bigint[]) AS first
"""


async def keep(connection: Any, partition: int, positions: Sequence[int]) -> None:
    """Flag the appends that begin at these positions."""
    await connection.execute(_KEEP, partition, positions)


def is_kept(partition: str, position: str) -> str:
    """The SQL condition that the append at a position is flagged."""
    return f"""(
        SELECT true FROM marks WHERE partition_id = {partition} AND name = '{_MARKS}' || {position} LIMIT 1
    ) IS NOT NULL"""


def has_expired(deleted_us: int, window_start_us: int) -> bool:
    """Whether the deduplication window of a deleted part has ended."""
    return deleted_us <= window_start_us or deleted_us == FOR_GOOD
