"""Notices that another member of the group keeps its positions in another database.

Each would get only some of the partitions. A member claims a partition in its table before it records an
attempt in the store. So a table that lacks the claim of such an attempt is not that member's.
"""

from collections.abc import Sequence
from contextlib import suppress

from allsource.client.consuming.database_errors import is_missing_table
from allsource.client.consuming.store import ConsumerStore
from allsource.client.errors import HandlerFailed
from allsource.client.read_models.tables import TABLE, TableRows
from allsource.storage.model.errors import AllsourceError
from allsource.storage.model.stream_names.groups import attempts_mark, claim_mark, table_mark


class OtherMembers:
    """For one run of a member."""

    def __init__(self, rows: TableRows, group: str) -> None:
        self._rows, self._group = rows, group
        self._confirmed: set[str] = set()
        """The members whose claims the table has had."""

    async def check(self, store: ConsumerStore, holders: Sequence[tuple[int, str]]) -> None:
        """Raises `HandlerFailed`. An error of the store or of the database is left to the next check."""
        self._confirmed &= {member for _, member in holders}
        for partition, member in holders:
            if member not in self._confirmed and await self._lacks_claim(store, partition, member):
                raise HandlerFailed(
                    f"group {self._group!r}: member {member} handles partition {partition}, and this"
                    f" member's {TABLE} lacks its claim. They use different databases, and each would get"
                    " only some of the events. Give them one database, or a group name for each",
                    reason="other_database",
                )

    async def _lacks_claim(self, store: ConsumerStore, partition: int, member: str) -> bool:
        with suppress(AllsourceError):
            attempt = await store.read_mark(partition, attempts_mark(self._group))
            kind = await store.read_mark(partition, table_mark(self._group))
            claimed = (await store.read_mark(partition, claim_mark(self._group))).generation
            try:
                stored, _ = (await self._rows.positions(self._group)).get(partition, (0, 0))
            except Exception as error:  # whatever the database's library raises
                if not is_missing_table(error):
                    return False
                stored = 0
            if stored < claimed:
                return attempt.generation == claimed and bool(kind.position)
            if claimed:
                self._confirmed.add(member)
        return False
