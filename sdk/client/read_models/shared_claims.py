"""Lets the partitions that a member claims together share their statements in PostgreSQL.

The calls of one kind that arrive during a statement form the next. A call that such a statement has not
served, whatever the reason is, goes to the table's own method, and so gets its own outcome. The statements
wait only briefly for a lock.
"""

import asyncio
import json
from collections import defaultdict
from contextlib import suppress
from typing import Any, cast

from allsource.client.consuming.options import Table
from allsource.client.read_models.row_locks import OF_PARTITION, WAITS_BRIEFLY
from allsource.client.read_models.tables import TABLE, LineageTable, RowsTable, TableRows, standard_rows

PARTITIONS_MAX = 64
"""Each takes an advisory lock, of which the server has few."""
GATHER_S = 0.005
"""A statement waits this long for further calls, because the store's responses spread the claims."""

_ASKED = """json_to_recordset(CAST(CAST($2 AS text) AS json))
AS asked (number integer, claim bigint, start bigint, history text)"""
_CLAIM = f"""
INSERT INTO {TABLE} AS known (name, partition, position, generation)
SELECT $1, number, -1, claim FROM {_ASKED} WHERE {WAITS_BRIEFLY}
ON CONFLICT (name, partition) DO UPDATE SET generation = excluded.generation
WHERE known.generation < excluded.generation RETURNING partition, position, {OF_PARTITION}"""
_BEGIN = f"""
UPDATE {TABLE} SET position = start FROM {_ASKED}
WHERE {WAITS_BRIEFLY} AND name = $1 AND partition = number AND generation = claim AND position = -1
RETURNING partition, {OF_PARTITION}"""
"""Only for a row without a position, so a statement that arrives late moves nothing back."""
_SET_LINEAGE = f"""
UPDATE {TABLE} SET lineage = history FROM {_ASKED}
WHERE {WAITS_BRIEFLY} AND name = $1 AND partition = number AND generation = claim
RETURNING partition, {OF_PARTITION}"""
_LINEAGE = f"""
SELECT partition, to_jsonb(known) ->> 'lineage' FROM {_ASKED}
JOIN {TABLE} AS known ON name = $1 AND partition = number"""
"""An old table lacks the column."""
_ROWS = f"""
SELECT number, name, position FROM {_ASKED}
LEFT JOIN {TABLE} ON partition = number AND substr(name, 1, length($1)) = $1"""

_Served = asyncio.Future[list[Any]]


class SharedClaims:
    """The methods of a table that a claim calls, for one run of a member. The caller has checked that the
    table has an optional method."""

    def __init__(self, table: Table) -> None:
        self._table = table
        self._waiting: dict[tuple[str, str], dict[int, tuple[dict[str, object], _Served]]] = {}
        """By the SQL and the name of the rows, and then by partition."""
        self._tasks: set[asyncio.Task[None]] = set()

    async def claim(self, group: str, partition: int, generation: int) -> int | None:
        """See `Table`."""
        if rows := await self._share("claim", _CLAIM, group, partition, claim=generation):
            return None if rows[0][1] < 0 else int(rows[0][1])
        return await self._table.claim(group, partition, generation)

    async def begin(self, group: str, partition: int, generation: int, position: int) -> None:
        """See `Table`."""
        if not await self._share("begin", _BEGIN, group, partition, claim=generation, start=position):
            await self._table.begin(group, partition, generation, position)

    async def lineage(self, group: str, partition: int) -> str | None:
        """See `LineageTable`."""
        rows = await self._share("lineage", _LINEAGE, group, partition)
        return rows[0][1] if rows else await cast(LineageTable, self._table).lineage(group, partition)

    async def set_lineage(self, group: str, partition: int, generation: int, lineage: str) -> None:
        """See `LineageTable`."""
        values = {"claim": generation, "history": lineage}
        if not await self._share("set_lineage", _SET_LINEAGE, group, partition, **values):
            await cast(LineageTable, self._table).set_lineage(group, partition, generation, lineage)

    async def rows(self, prefix: str, partition: int) -> dict[str, int]:
        """See `RowsTable`."""
        if rows := await self._share("rows", _ROWS, prefix, partition):
            return {name: position for _, name, position in rows if name is not None}
        return dict(await cast(RowsTable, self._table).rows(prefix, partition))

    def close(self) -> None:
        """Cancel the statements, for which nobody waits any more."""
        for task in self._tasks:
            task.cancel()

    async def _share(self, method: str, sql: str, name: str, partition: int, **values: object) -> list[Any]:
        """The partition's rows in the result of a shared statement; none if it needs its own."""
        if (rows := standard_rows(self._table, method)) is None or rows.driver.is_sqlite:
            return []
        if (sql, name) not in self._waiting:
            self._waiting[sql, name] = {}
            self._tasks.add(task := asyncio.create_task(self._serve(rows, sql, name)))
            task.add_done_callback(self._tasks.discard)
        if partition in (waiting := self._waiting[sql, name]):
            return []
        waiting[partition] = {"number": partition, **values}, asyncio.get_running_loop().create_future()
        return await waiting[partition][1]

    async def _serve(self, rows: TableRows, sql: str, name: str) -> None:
        waiting = self._waiting[sql, name]
        while waiting:
            await asyncio.sleep(GATHER_S)
            calls = {number: waiting.pop(number) for number in sorted(waiting)[:PARTITIONS_MAX]}
            asked = [values for values, served in calls.values() if not served.done()]
            found = defaultdict(list)
            with suppress(Exception):  # whatever the database's library raises
                await rows.prepare()
                for row in (await rows.driver.execute(sql, name, json.dumps(asked))).rows:
                    found[row[0]].append(row)
            for number, (_, served) in calls.items():
                if not served.done():
                    served.set_result(found[number])
        del self._waiting[sql, name]
