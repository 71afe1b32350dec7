"""Notices that a table's rows were restored or removed under a running member.

A restore in place needs no restart of the server, so a probe alone does not show it. A partition would find
out at its next `advance`, and an idle one never. So the periodic probe also reads the group's rows, and
compares them with the member's claims.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from allsource.client.consuming.claim import Claim
from allsource.client.consuming.database_errors import is_missing_table
from allsource.client.read_models.last_commit import LastCommit
from allsource.client.read_models.tables import TableRows


class HeldPositions:
    """The claims of one run of a member. Only a table with the built-in rows is checked."""

    def __init__(self, rows: TableRows | None, group: str) -> None:
        self._rows = rows
        self._group = group
        self._claims: dict[int, tuple[Claim, LastCommit]] = {}

    @contextmanager
    def holding(self, claim: Claim, last: LastCommit) -> Iterator[None]:
        """Surrounds the work of a claim that the table has stored."""
        self._claims[claim.partition] = claim, last
        try:
            yield
        finally:
            self._claims.pop(claim.partition, None)

    async def are_lost(self) -> bool:
        """Whether the table lacks a claim or a commit of this member. Another error of the database is
        left to the next probe."""
        if self._rows is None or not self._claims:
            return False
        # Before the query, so that a claim or a commit in the meantime is not expected.
        claims = [claim for claim, _ in self._claims.values()]
        commits = dict(last.place for _, last in self._claims.values() if last.place is not None)
        try:
            rows = await self._rows.positions(self._group)
        except Exception as error:  # whatever the database's library raises
            return is_missing_table(error)
        # A row with a higher generation belongs to a successor or to a rebuild.
        return any(
            rows.get(each.partition, (0, 0)) < (each.generation, commits.get(each.partition, each.position))
            for each in claims
        )
