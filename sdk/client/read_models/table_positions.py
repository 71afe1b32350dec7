"""The `Positions` of a group with a table. A member reaches this package only through these classes."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

from allsource.client.consuming.claim import Claim
from allsource.client.consuming.options import Context, Handle, Options, ParkingTable, Table
from allsource.client.consuming.outages import Database, ProbedConnections
from allsource.client.consuming.parking import Parking
from allsource.client.consuming.positions import ClaimPosition, EventCalls, Positions, mark_positions
from allsource.client.consuming.release import Release
from allsource.client.consuming.retry_reports import RetryReports
from allsource.client.consuming.store import Access, ConsumerStore
from allsource.client.read_models.advance_check import AdvanceCheck
from allsource.client.read_models.erasures import Erasures, Horizon
from allsource.client.read_models.held_positions import HeldPositions
from allsource.client.read_models.last_commit import LastCommit
from allsource.client.read_models.other_members import OtherMembers
from allsource.client.read_models.rebuild import rebuild
from allsource.client.read_models.retrying_table import RetryingTable, empty_table
from allsource.client.read_models.shared_claims import SharedClaims
from allsource.client.read_models.shared_transactions import SharedTransactions
from allsource.client.read_models.table_parking import TableParking
from allsource.client.read_models.tables import (
    SqlTable,
    ahead_of_store,
    rows_of,
    standard_rows,
)
from allsource.common.groups.gaps import Gaps, Removals
from allsource.common.groups.origin import read_origin
from allsource.common.subscriptions.subscription import OnDeleted
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import MarkRefused
from allsource.storage.model.events import Event
from allsource.storage.model.history import Lineage, current_history
from allsource.storage.model.stream_names.group_filter import Definition
from allsource.storage.model.stream_names.groups import committed_mark, own_table_mark


def positions_of(options: Options, probed: ProbedConnections | None = None) -> Positions:
    """The positions of a group with or without a table. For `probed`, see `mark_positions`."""
    if options.table is None:
        return mark_positions(options, probed)
    return TablePositions(options, options.table)


class TablePositions(Positions):
    """Positions that the handler moves with its table's `advance`."""

    are_transactional = True

    def __init__(self, options: Options, table: Table) -> None:
        self._standard_rows = standard_rows(table)
        self._driver = rows.driver if (rows := rows_of(table)) else None
        self.held = HeldPositions(self._standard_rows, options.group)
        super().__init__(Database(table, options.group, self._driver, are_lost=self.held.are_lost))
        self.options, self._table = options, table
        self.advances = AdvanceCheck(options)
        checked = self._standard_rows if options.on_empty_table == "raise" else None
        self._others = None if checked is None else OtherMembers(checked, options.group)
        self._claims = SharedClaims(table)
        # An application's own class of table advances only one partition for each call.
        self.can_span_partitions = isinstance(table, SqlTable)
        self.can_convert = self._standard_rows is not None
        self.converting = asyncio.Lock()
        """The first claim converts the rows of all partitions."""
        self._last_commits: WeakKeyDictionary[Release, LastCommit] = WeakKeyDictionary()
        """The claims of an ordered member have one release. They also share their last commit, so that no
        effect commits after its cause was lost."""

    def for_claim(self, release: Release, lineage: Lineage, reports: RetryReports) -> ClaimPosition:
        last = self._last_commits.setdefault(release, LastCommit())
        table = RetryingTable(
            self._table,
            self.options.retry,
            release,
            lineage,
            reports,
            database=self.database,
            last=last,
            claims=self._claims,
        )
        kind = _ParkingPosition if isinstance(self._table, ParkingTable) else _TablePosition
        return kind(self, table, last, current_history(lineage), release)

    def handle_with(self, handle: Handle, calls: EventCalls) -> Handle:
        if self.options.is_read_model:
            assert self._standard_rows is not None
            return SharedTransactions(self._standard_rows, calls).handle
        if isinstance(self._table, SqlTable) and (driver := self._driver):
            return lambda events, context: driver.in_turn(handle(events, context), writes=False)
        return handle

    async def may_have_committed(self, context: Context) -> bool:
        if isinstance(self._table, ParkingTable):
            return await self._table.position(context.row, context.partition) >= context.position
        return True

    async def resumes_after(self, partition: int, mark: int) -> int:
        """The table stays at the last event that it has handled. In an ordered group, the events from there
        to the mark would come after their effects."""
        if isinstance(self._table, ParkingTable):
            with suppress(Exception):  # whatever the database's library raises
                position = await self._table.position(self.options.group, partition)
                return max(position, mark) if self.options.ordered else position
        return mark

    async def check_others(self, store: ConsumerStore, holders: Sequence[tuple[int, str]]) -> None:
        if self._others is not None:
            await self._others.check(store, holders)

    def close(self) -> None:
        self._claims.close()

    async def rebuild(
        self,
        access: Access,
        options: Options,
        clear: Callable[[Any], Any] | None,
        on_deleted: OnDeleted | None,
        release_s: float,
    ) -> None:
        await rebuild(access, options, clear, on_deleted, release_s)


class _TablePosition(ClaimPosition):
    """The position in a table that has only the methods of `Table`."""

    table: RetryingTable
    can_replay = False

    def __init__(
        self, member: TablePositions, table: RetryingTable, last: LastCommit, history: int, release: Release
    ) -> None:
        self.table = table
        self._member, self._last, self._history = member, last, history
        self._given_up = release.given_up
        self._recording: tuple[Claim, int] | None = None
        """The claim, and the generation that `committed_mark` had then."""

    async def convert(self, store: ConsumerStore, partition: int) -> None:
        member, group = self._member, self._member.options.group
        if member.can_convert and (origin := await read_origin(store, group)):
            async with member.converting:
                await self.table.convert(group, partition, origin)

    async def prepare(self, access: Access, store: ConsumerStore, claim: Claim, stored: Definition) -> None:
        group, partition = self._member.options.group, claim.partition
        self._wider = [each.wider for each in stored.narrowings]
        self._removals = Removals(store, partition, access.feed.partition_count)
        if self._member.can_convert:
            mark = None if claim.is_first else await store.read_mark(partition, committed_mark(group))
            self._recording = claim, 0 if mark is None else mark.generation
        elif access.can_move:
            with suppress(MarkRefused):  # a later claim has set it
                await store.move_marks(partition, [Mark(own_table_mark(group), 1, claim.generation)])

    def marks_beside(self, position: int) -> list[Mark]:
        """The generation rises with the position, so this mark can move whenever the group's can."""
        if self._recording is None:
            return []
        claim, generation = self._recording
        committed = self._last.positions.get(claim.partition, claim.position)
        return [Mark(committed_mark(self._member.options.group), committed, generation + position)]

    async def report_missing(self, partition: int, handled: int) -> None:
        await self.table.check_not_hidden(self._member.options.group, partition)
        if handled and self._member.options.on_empty_table == "raise":
            raise empty_table(self._member.options.group, partition, handled)

    async def note_start(self, store: ConsumerStore, partition: int, partitions: int) -> None:
        await Gaps(store, self._member.options.group, partition, partitions).begin(store)

    async def note_behind(
        self, store: ConsumerStore, partition: int, partitions: int, known: int, marked: int
    ) -> None:
        """A table stays at the last event that has changed it. If it is before that one, it was restored,
        and needs events again whose removal did not concern it so far."""
        options = self._member.options
        gaps = Gaps(store, options.group, partition, partitions)
        committed = await store.read_mark(partition, committed_mark(options.group))
        if self._member.can_convert and known < committed.position:
            await gaps.set_baseline(store, accepted=0, passed=0)
        elif options.stops_at_gaps and await gaps.find(options.filter, range(known + 1, marked + 1)):
            await gaps.set_baseline(store, passed=marked)

    async def check_claimed(self, claim: Claim, newest: Callable[[], Awaitable[int]]) -> None:
        if claim.position > (end := await newest()):
            raise ahead_of_store(self._member.options.group, claim.partition, claim.position, end)
        self._horizon = Horizon(claim.position, end)

    async def check_suspect(self, claim: Claim, partitions: int) -> None:
        await self._member.advances.check_claim(self.table, claim, partitions)

    async def open(self, claim: Claim, parking: Parking) -> None:
        await super().open(claim, parking)
        self._erasures = Erasures(
            self._member.options,
            self.table,
            claim,
            parking,
            self._horizon,
            self._history,
            self._removals,
            self._wider,
        )

    async def admits(self, event: Event, store: ConsumerStore) -> bool:
        return await self._erasures.admits(event, store, self._given_up)

    async def watch(self, claim: Claim) -> None:
        with self._member.held.holding(claim, self._last):
            await self.table.watch()

    def release_if_doubtful(self) -> bool:
        return self.table.release_if_doubtful()

    async def before_call(self, context: Context) -> None:
        if (advances := self._member.advances).is_needed:
            await advances.before_call(self.table, context)

    async def check_call(self, context: Context) -> None:
        await self.table.check_advance(context.group)

    async def returned(self, context: Context) -> Exception | None:
        failure = await self.table.returned(context, is_committed=self._member.options.is_read_model)
        if failure is None and (advances := self._member.advances).is_needed:
            await advances.returned(self.table, context, has_advanced=self._last.advanced == context)
        return failure

    async def has_committed(self, context: Context) -> bool:
        return await self.table.has_committed(context)


class _ParkingPosition(_TablePosition):
    """The position in a `ParkingTable`, which also has a copy of the list of parked events."""

    can_replay = True

    async def open(self, claim: Claim, parking: Parking) -> None:
        self._copy = TableParking(self.table, self._member.options.group, claim, parking, self._history)
        await self._copy.reconcile()
        await super().open(claim, parking)

    async def is_handled(self, event: Event) -> bool:
        return await self._copy.is_handled(event)

    async def park(self, event: Event, reason: str, attempts: int) -> None:
        await self._copy.open()
        await super().park(event, reason, attempts)
        await self._copy.move_past(event)

    async def is_replayed(self, event: Event) -> bool:
        return await self._copy.is_replayed(event)

    async def record_replay(self, event: Event) -> None:
        await self._copy.record_replay(event)

    async def begin_passed(self) -> None:
        await self._copy.open()

    async def end_passed(self) -> None:
        await self._copy.end_replay()

    async def record_discard(self, stream: str, position: int) -> None:
        await self._copy.record_discard(stream, position)
        await super().record_discard(stream, position)
