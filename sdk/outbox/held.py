"""The rows that the store has rejected, and what an operator can do with them."""

from collections.abc import Sequence
from datetime import datetime
from typing import Any, NamedTuple

from allsource.outbox.databases import Statement, database_of
from allsource.outbox.schema import HELD, READY
from allsource.outbox.table import LOCK, RELEASE, listed
from allsource.storage.model.arguments import flag, whole_number
from allsource.storage.model.errors import NotFound, Rejected
from allsource.storage.model.times import as_datetime

_HELD = f"""SELECT id, stream, created_us, error_code, error, (
    SELECT count(*) - 1 FROM allsource_outbox AS other WHERE other.stream = own.stream
) FROM allsource_outbox AS own WHERE state = {HELD}"""


class HeldRow(NamedTuple):
    """An append that the store has rejected with this `error`. `waiting` counts the other rows of its
    stream, which are held back too."""

    id: int
    stream: str
    created: datetime
    error_code: str
    error: str
    waiting: int


type _Rows = list[HeldRow]
"""In `HeldRows`, the name `list` is a method."""


class HeldRows:
    """Lists and resolves the held rows of the outbox at `url`, as `allsource outbox` does. It needs no
    connection to the cluster, and a relay may be running. The methods raise `Unavailable` or `StorageFault`
    if the database cannot be used."""

    def __init__(self, url: str) -> None:
        database_of(url)
        self._url = url

    async def list(self) -> _Rows:
        """The held rows, oldest first."""
        return [_held_row(row) for row in await self._run((f"{_HELD} ORDER BY id", ()), only_reads=True)]

    async def retry(self, row: int, *, force: bool = False) -> HeldRow:
        """Let the relay send a held row again, and then the rest of its stream. With `force`, the relay
        ignores the row's expected version, and its cancellations of timers that have fired. Raises
        `NotFound` if the row is not held."""
        held = await self._find(row)
        await self._retry([held], force)
        return held

    async def retry_all(self, *, force: bool = False) -> Sequence[HeldRow]:
        """`retry` for every held row, in one transaction. Returns those rows."""
        held = await self.list()
        await self._retry(held, force)
        return held

    async def _retry(self, rows: Sequence[HeldRow], force: bool) -> None:
        retry = (
            f"UPDATE allsource_outbox SET state = {READY}, forced = {flag('force', force):d},"
            " error_code = NULL, error = NULL"
            f" WHERE id IN ({listed(row.id for row in rows)}) AND state = {HELD}"
        )
        await self._run(LOCK, (retry, ()), RELEASE)

    async def discard(self, row: int, *, waiting: bool = False) -> HeldRow:
        """Delete a held row, so that its events are never stored and its stream continues. `waiting` also
        deletes the other rows of the stream. Raises `NotFound` if the row is not held."""
        held = await self._find(row)
        own = f"FROM allsource_outbox WHERE id = {row:d} AND state = {HELD}"
        every = f"FROM allsource_outbox WHERE stream = (SELECT stream {own})"
        await self._run(LOCK, (f"DELETE {every if flag('waiting', waiting) else own}", ()), RELEASE)
        return held

    async def _find(self, row: int) -> HeldRow:
        found = await self._run((f"{_HELD} AND id = {whole_number('row', row):d}", ()))
        if not found:
            raise NotFound(
                f"row {row} of the outbox is not held; `allsource outbox list` shows those that are"
            )
        return _held_row(found[0])

    async def _run(self, *statements: Statement, only_reads: bool = False) -> Any:
        database = database_of(self._url, only_reads=only_reads)
        try:
            return await database.run(*statements)
        finally:
            await database.close()


async def check_none_held(url: str) -> None:
    """Raise `Rejected` if the outbox has a held row."""
    if held := await HeldRows(url).list():
        row = held[0]
        raise Rejected(
            f"the store has rejected row {row.id} of the outbox, for stream {row.stream!r}: {row.error}"
            f" [{row.error_code}]. Retry or discard it with `allsource outbox` or `HeldRows`",
            reason="held",
            row=row.id,
            stream=row.stream,
        )


def _held_row(row: Any) -> HeldRow:
    return HeldRow(row[0], row[1], as_datetime(row[2]), row[3], row[4], row[5])
