"""Notices that a table's rows were restored or removed under a running member.

A restore in place needs no restart of the server, so a probe alone does not show it. A partition would find
out at its next `advance`, and an idle one never. So the periodic probe also reads the group's rows, and
compares them with the member's claims.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from allsource.client.consuming.database_errors import is_missing_table
from allsource.client.consuming.last_commit import LastCommit
from allsource.client.consuming.tables import SqlTable


class HeldPositions:
    """The claims of one run of a member. Only a table with the built-in rows is checked."""

    def __init__(self, table: object, group: str) -> None:
        self._table = table if isinstance(table, SqlTable) and table._sql_has_own_rows else None
        self._group = group
        self._claims: dict[int, tuple[int, LastCommit]] = {}

    @contextmanager
    def holding(self, partition: int, generation: int, last: LastCommit) -> Iterator[None]:
        """Surrounds the work of a claim that the table has stored."""
        self._claims[partition] = generation, last
        try:
            yield
        finally:
            self._claims.pop(partition, None)

    async def are_lost(self) -> bool:
        """Whether the table lacks a claim or a commit of this member. Another error of the database is
        left to the next probe."""
        if self._table is None or not self._claims:
            return False
        # Before the query, so that a claim or a commit in the meantime is not expected.
        generations = {partition: generation for partition, (generation, _) in self._claims.items()}
        positions = dict(last.place for _, last in self._claims.values() if last.place is not None)
        try:
            rows = await self._table._sql_positions(self._group)
        except Exception as error:  # whatever the database's library raises
            return is_missing_table(error)
        # A row with a higher generation belongs to a successor or to a rebuild.
        return any(
            partition not in rows or rows[partition] < (generation, positions.get(partition, -1))
            for partition, generation in generations.items()
        )
