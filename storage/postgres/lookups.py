"""Builds conditions whose cost does not depend on the planner's statistics.

A session plans each statement once, possibly while the tables are almost empty. Every index then costs the
same, and the plan may read a whole table or partition through the wrong one. So each statement leaves the
planner one choice:

* It has an ORDER BY that only the intended index provides, and sessions disable sorts. The planner drops a
  column from that order if it is compared with `=`. To keep the column, use `BETWEEN $1 AND $1`, or,
  in the first place of an index, `= ANY (ARRAY[$1])`.
* It looks up several keys with a subquery for each, not with a join or `= ANY ($1)`.
* A range has both ends as index conditions. `starts_with` is none in a generic plan.

`tests/storage/postgres/test_postgres_plans.py` counts the pages that each operation reads.
"""

from allsource.storage.model.partition import STREAM_ID_BYTES_MAX

_HIGHEST = "\U0010ffff" * STREAM_ID_BYTES_MAX


def prefix_end(prefix: str) -> str:
    """A text that sorts after every name with this prefix, and before every later name."""
    return prefix + _HIGHEST


def last_until(key: str, number: str, moment: str, column: str = "timestamp") -> str:
    """A subquery for the highest `number` (a position or a version) of the events that match `key` and
    whose timestamp matches `moment`, such as `<= $2`; 0 if there is none.

    Timestamps never decrease within a partition, so it is a binary search. A deleted number has the time of
    the next event. `column` can name another one that never decreases.
    """
    return f"""(
        WITH RECURSIVE search (low, high) AS (
            SELECT 0::bigint, (SELECT {number} FROM events WHERE {key} ORDER BY {number} DESC LIMIT 1)
            UNION ALL
            SELECT CASE WHEN matches THEN middle ELSE low END,
                   CASE WHEN matches THEN high ELSE middle - 1 END
            FROM search, LATERAL (
                SELECT (low + high + 1) / 2 AS middle, {column} {moment} AS matches FROM events
                WHERE {key} AND {number} >= (low + high + 1) / 2 ORDER BY {number} LIMIT 1) AS probe
            WHERE low < high)
        SELECT max(low) FROM search)"""
