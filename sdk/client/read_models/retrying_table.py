"""A table as one claim uses it: with retries, through outages, and checked for lost commits."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from allsource.client.consuming.database_errors import is_timeout, kind_of
from allsource.client.consuming.log import LOG
from allsource.client.consuming.options import Backoff, Context, ParkingTable, Table, start_row
from allsource.client.consuming.outages import Allowance, Database, waiting_for
from allsource.client.consuming.release import Reason, Release
from allsource.client.consuming.retry import RetryAbandoned, pause
from allsource.client.consuming.retry_reports import Report, RetryReports
from allsource.client.errors import HandlerFailed, PartitionLost
from allsource.client.read_models.conversion import convert
from allsource.client.read_models.last_commit import LastCommit
from allsource.client.read_models.shared_claims import SharedClaims
from allsource.client.read_models.tables import (
    TABLE,
    LineageTable,
    RowsTable,
    SqlTable,
    inherits,
    rows_of,
    standard_rows,
)
from allsource.common.groups.origin import Origin
from allsource.storage.model.errors import AllsourceError, HistoryChanged, InvalidRequest
from allsource.storage.model.history import Lineage, common_end, founding_of, lineage_of, pairs_of

WATCH_S = 1.0
"""How often a claim looks at what its member knows of a database with an outage."""


class RetryingTable:
    """Retries a table's calls with the handler's backoff, and waits out outages of its database. Raises
    `HandlerFailed` after the last attempt, and `RetryAbandoned` if the partition is being released."""

    def __init__(
        self,
        table: Table,
        retry: Backoff,
        release: Release,
        lineage: Lineage,
        reports: RetryReports,
        *,
        database: Database,
        last: LastCommit,
        claims: SharedClaims,
    ) -> None:
        """`lineage`: of the partition that will be claimed."""
        self._table, self._rows, self._claims = table, rows_of(table), claims
        self._lineage = lineage
        self._reports = reports
        self._retry = retry
        self._release, self._given_up = release, release.given_up
        self._database, self._last = database, last
        self._epoch: int | None = None
        """The database's epoch before the position was read."""
        self._awaits_start = False
        self.has_own_rows = standard_rows(table, "position", "put_row") is not None
        """Whether `position` can read a row of any name, which `put_row` has or has not written."""

    async def claim(self, group: str, partition: int, generation: int) -> int | None:
        """See `Table`. Raises `HandlerFailed` if the position is among events that were lost."""
        in_progress = self._rows.claims if self._rows else set()
        in_progress.add(self)
        try:
            return await self._claim(group, partition, generation)
        finally:
            in_progress.remove(self)

    async def _claim(self, group: str, partition: int, generation: int) -> int | None:
        table = self._table
        self._reports.generation = generation
        if not self._given_up.is_set():
            with self._reports.retrying() as report, suppress(InvalidRequest):
                await self._database.wait(report, self._given_up, shares=True)
        if self._epoch is None:
            self._epoch = self._database.epoch
        position = await self.fence(group, partition, generation)
        self._awaits_start = position is None
        if isinstance(table, SqlTable) and self._rows:
            self._rows.last_commits[group, partition, generation] = self._last
        if isinstance(table, LineageTable):
            await self._with_retries(
                lambda: self._check_history(group, partition, generation, position), group, partition
            )
        return position

    async def fence(self, name: str, partition: int, generation: int) -> int | None:
        """Claim a row without checking its history."""
        self._reports.generation = generation
        return await self._with_retries(
            lambda: self._claims.claim(name, partition, generation), name, partition
        )

    async def convert(self, group: str, partition: int, origin: Origin) -> None:
        """See `conversion`."""
        assert isinstance(self._table, SqlTable)
        assert self._rows is not None
        await self._with_retries(
            partial(convert, self._table, self._rows.driver, group, origin), group, partition
        )

    async def check_not_hidden(self, group: str, partition: int) -> None:
        """Raise `HandlerFailed` if the group's position is in a table that the search path hides."""
        if rows := standard_rows(self._table):
            await self._with_retries(lambda: rows.check_not_hidden(group, partition), group, partition)

    async def position(self, name: str, partition: int) -> int:
        """See `ParkingTable`."""
        table = self._table
        assert isinstance(table, ParkingTable)
        position = await self._with_retries(lambda: table.position(name, partition), name, partition)
        self._last.note_position(name, partition, position)
        return position

    async def rows(self, prefix: str, partition: int) -> dict[str, int]:
        """See `RowsTable`. Any other table has none."""
        table = self._table
        if not isinstance(table, RowsTable):
            return {}
        return await self._with_retries(lambda: self._claims.rows(prefix, partition), prefix, partition)

    async def put_row(self, group: str, partition: int, generation: int, name: str, position: int) -> None:
        """See `RowsTable`. Any other table stores nothing."""
        table = self._table
        if isinstance(table, RowsTable):
            put = partial(table.put_row, group, partition, generation, name, position)
            await self._with_retries(put, group, partition)

    async def _check_history(
        self, group: str, partition: int, generation: int, position: int | None
    ) -> None:
        """Check the row's position against the partition's lineage, which the row has from then on."""
        stored, current = await self._claims.lineage(group, partition), json.dumps(pairs_of(self._lineage))
        if stored == current:
            return
        seen = lineage_of(json.loads(stored)) if stored else founding_of(self._lineage)
        if position and (end := common_end(seen, position, self._lineage)) != position:
            raise _history_changed(group, partition, position, end)
        try:
            await self._claims.set_lineage(group, partition, generation, current)
        except HandlerFailed:  # the role may not add the column
            if self._lineage:
                raise

    async def begin(self, group: str, partition: int, generation: int, position: int) -> None:
        """See `Table`."""
        await self._with_retries(
            lambda: self._claims.begin(group, partition, generation, position), group, partition
        )
        is_start, self._awaits_start = self._awaits_start, False
        if is_start and position and self.has_own_rows:
            await self.put_row(group, partition, generation, start_row(group), position)

    async def move_past(self, group: str, partition: int, generation: int, position: int) -> None:
        """As `begin`, unless that would hide lost commits."""
        table = self._table

        async def move() -> None:
            if self.release_if_doubtful():
                raise RetryAbandoned
            if isinstance(table, SqlTable):
                if self._rows and inherits(table, "begin"):
                    await self._rows.move_past(group, partition, generation, position)
                    return
                await self._check_last_commit(group)  # an overridden `begin` may use other rows
            await table.begin(group, partition, generation, position)

        try:
            await self._with_retries(move, group, partition)
        except PartitionLost:
            await self._check_last_commit(group)
            raise
        self._last.place = partition, position
        self._last.positions[partition] = position

    def release_if_doubtful(self) -> bool:
        """Release the partition if the database may have lost commits. The next claim finds out."""
        is_doubtful = self._epoch != self._database.epoch
        if is_doubtful:
            self._release.begin(Reason.POSITION_IN_DOUBT)
        return is_doubtful

    async def watch(self) -> None:
        """Report outages, also while a handler waits for its pool, until cancelled. Raises `PartitionLost`
        if such a handler delays a release. After a mere timeout, the handler may be healthy."""
        database, was_releasing = self._database, False
        while True:
            with self._reports.retrying() as report:
                while (error := database.error) is not None:
                    if was_releasing and not is_timeout(error):
                        raise PartitionLost("the database is unavailable, so the handler is cancelled")
                    was_releasing = self._given_up.is_set()
                    report(waiting_for(error), database.failures)
                    await asyncio.sleep(WATCH_S)
            self.release_if_doubtful()
            await database.next_trouble()
            await asyncio.sleep(WATCH_S / 2)  # a failed call checks its commit before the release

    async def check_advance(self, group: str) -> None:
        """After a call, raise `PartitionLost` or `RetryAbandoned` if the table has refused an `advance`."""
        if self._last.is_refused:
            await self._check_last_commit(group)
            raise PartitionLost("the table has refused an `advance`")

    async def _check_last_commit(self, group: str) -> None:
        """If the last commit is missing, release the partition and raise `RetryAbandoned`."""
        if self._last.place is None:
            return
        partition, position = self._last.place
        if (stored := await self.position(group, partition)) < position:
            LOG.get().warning(
                "group %s: the table has position %d in partition %d, and the handler had moved it to %d."
                " The database has lost commits, or the group is being rebuilt. The member continues from"
                " the table's position",
                *(group, stored, partition, position),
            )
            self._database.begin_epoch()
            self._release.begin(Reason.POSITION_IN_DOUBT)
            raise RetryAbandoned

    async def returned(self, context: Context, *, is_committed: bool) -> InvalidRequest | None:
        """See `ClaimPosition.returned`. `is_committed`: by the member itself. Raises `RetryAbandoned`."""
        if context not in (self._last.advanced, self._last.replayed):
            return None
        self._database.note_commit()
        if is_committed or not isinstance(self._table, ParkingTable):
            self._last.note_position(context.row, context.partition, context.position)
            return None
        if await self.has_committed(context):
            return None
        with self._reports.retrying() as report, suppress(InvalidRequest):
            await self._database.wait(report, self._given_up)  # a probe may find another server
        if self.release_if_doubtful():
            raise RetryAbandoned
        return InvalidRequest(
            "the handler has called `advance` and returned, but its transaction has not committed. Commit"
            " it, and catch a database's error only around a savepoint. To ignore an event, return before"
            " `advance`"
        )

    async def has_committed(self, context: Context) -> bool:
        """Whether a handler that has lost its connection is known to have committed. If the table cannot
        tell, the `advance` of the next attempt does."""
        if not isinstance(self._table, ParkingTable):
            return False
        return await self.position(context.row, context.partition) == context.position

    async def _with_retries[T](self, call: Callable[[], Awaitable[T]], group: str, partition: int) -> T:
        with self._reports.retrying() as report:
            return await self._repeat(call, group, partition, report)

    async def _repeat[T](
        self, call: Callable[[], Awaitable[T]], group: str, partition: int, report: Report
    ) -> T:
        attempt, allowance = 1, Allowance()
        while True:
            try:
                return await call()
            except AllsourceError, RetryAbandoned:
                raise
            except Exception as error:  # whatever the database's library raises
                what = f"group {group!r}: the table failed in partition {partition}"
                if self._given_up.is_set():
                    raise RetryAbandoned from error
                if await self._database.wait_if_at_fault(error, allowance, report, self._given_up):
                    continue
                if attempt >= self._retry.attempts:
                    failure = HandlerFailed(f"{what}: {error!r}", partition=partition)
                    failure.stored_message = f"{what}: {kind_of(error)}"
                    raise failure from error
                LOG.get().warning("%s: %r (attempt %d)", what, error, attempt)
                report(waiting_for(error), attempt)
            await pause(self._retry.wait_s(attempt), self._given_up)
            attempt += 1


def empty_table(group: str, partition: int, handled: int) -> HandlerFailed:
    """The error of a started group without a position in its table. `handled` is that in the cluster."""
    return HandlerFailed(
        f"group {group!r} has handled partition {partition} up to position {handled}, and {TABLE} has no"
        " position for it. A migration may have dropped the table, or this is another database. Call the"
        " consumer's `rebuild`, or restore the whole database. If the read model is empty too, run"
        f' `allsource groups delete {group}`, or pass on_empty_table="replay"',
        partition=partition,
        reason="empty_table",
    )


def _history_changed(group: str, partition: int, position: int, end: int | None) -> HandlerFailed:
    keep = f"; or, to keep the effects, set the row's position to {end}" if end is not None else ""
    return HandlerFailed(
        f"group {group!r}: its table has handled partition {partition} up to position {position}, and "
        "that event belongs to another store, or a restore or a recovery has lost it. Call the "
        f"consumer's `rebuild`{keep}",
        partition=partition,
        reason=HistoryChanged.code,
        last_position=end,
    )
