"""Takes the events of other streams out of the `deleted` of a restricted user's read by prefix.

A page counts the positions that have no row. As on a node, their streams are known until the deduplication
window has passed. A position of an unknown stream stays counted, so the count is never too low.
The statement can cost as much as the page, so other readers go without it.
"""

from allsource.storage.model.partition import DELETIONS
from allsource.storage.postgres.page_source import PageSource

PRESENT_MAX = 10_000
"""The most events that a range may still have."""
_PARTS_MAX = 10_000
"""Bounds the work for one page."""
# The statement counts the missing rows again, because more events may have been deleted since the page.
# A part can begin before the range, and can end with events that still exist. Only such a part needs its
# stream's first version. The limit on `present` lets the planner hash it.
_COUNT = f"""
    WITH present AS MATERIALIZED (
        SELECT position FROM events WHERE partition_id = $1 AND position BETWEEN $2::bigint AND $3::bigint
        ORDER BY position LIMIT {PRESENT_MAX})
    SELECT $3 + 1 - $2 - (SELECT count(*) FROM present) - coalesce(sum(greatest(0,
        CASE WHEN least($3, position + event_count - 1) IN (SELECT position FROM present)
             THEN position - first_version + (
                 SELECT version FROM events e WHERE e.stream_id = part.stream_id ORDER BY version LIMIT 1)
             ELSE least($3 + 1, position + event_count) END - greatest($2, position))), 0)::bigint
    FROM (
        (SELECT * FROM deleted_parts WHERE partition_id = $1 AND position < $2
         ORDER BY position DESC LIMIT 1)
        UNION ALL
        (SELECT * FROM deleted_parts WHERE partition_id = $1 AND position BETWEEN $2 AND $3
         ORDER BY position LIMIT {_PARTS_MAX})) AS part
    WHERE NOT stream_id ^@ ANY ($4::text[]) AND NOT stream_id ^@ '{DELETIONS}'
"""


async def deleted_within(
    store: PageSource, partition: int, first: int, last: int, prefixes: list[str]
) -> int:
    """An upper bound for the deleted events of streams with these prefixes, from `first` to `last`."""
    ((count,),) = await store.fetch(_COUNT, partition, first, last, prefixes)
    return int(count)
