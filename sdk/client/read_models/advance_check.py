"""Keeps a handler that never calls its table's `advance` from applying events twice.

A handler may omit `advance` for an event without an effect, so one such call shows nothing. Until the
handler has advanced once, the member moves the position after each call itself. A restart then repeats
nothing. That move is not in the handler's transaction, so it records each call beforehand. After a crash
during one, nobody knows whether its event has taken effect, and the claim is refused.

The row `GROUP/advanced` says which is the case in a partition, and has the position of that call. Without
that row, a position above 0 is the handler's own, if the group has started at the beginning.
"""

from allsource.client.consuming.claim import Claim
from allsource.client.consuming.options import Context, Options, ParkingTable, parts_of
from allsource.client.errors import HandlerFailed
from allsource.client.read_models.retrying_table import RetryingTable
from allsource.client.read_models.tables import VOID, RowsTable, inherits, standard_rows

_NEVER, _ADVANCED = 0, 1
"""A higher value is like `_NEVER`, and is one more than the position of the last call."""


class AdvanceCheck:
    """For one run of a member. Calls raise as `RetryingTable` does."""

    def __init__(self, options: Options) -> None:
        self._options, self._row = options, f"{options.group}/advanced"
        table = options.table
        self.is_needed = (
            not options.is_read_model and isinstance(table, ParkingTable) and _is_usable(table, "position")
        )
        """False once the handler has advanced."""
        self._has_rows = isinstance(table, RowsTable) and _is_usable(table, "rows", "put_row")
        self._states: dict[tuple[int, int], int] = {}
        """By the partition and generation of a claim."""
        self._has_omitted = False

    async def check_claim(self, table: RetryingTable, claim: Claim, partitions: int) -> None:
        """Raise `HandlerFailed` if the claim could repeat an effect."""
        is_strict = self.is_needed and self._has_rows and self._options.on_empty_table == "raise"
        if not (is_strict and claim.follows_crash):
            return
        if (await table.rows(self._row, claim.partition)).get(self._row, VOID) <= claim.position + 1:
            return
        for partition in range(partitions):
            if await self._read_state(table, partition) == _ADVANCED:
                return
        raise HandlerFailed(
            f"group {self._options.group!r}: a member has ended abruptly in partition {claim.partition},"
            " and the handler has never called the table's `advance`, so an event could take effect twice."
            " Call `advance` in the transaction of each event that has an effect, and rebuild the read"
            ' model. If no event has had an effect yet, pass on_empty_table="replay"',
            partition=claim.partition,
            reason="never_advanced",
        )

    async def before_call(self, table: RetryingTable, context: Context) -> None:
        """Record a call of a handler that has returned without `advance` so far."""
        if self._has_rows and context.row == context.group:
            for part in parts_of(context):
                state = await self._state_of(table, part)
                if state == _NEVER or (state == VOID and self._has_omitted):
                    claim = part.partition, part.generation
                    await table.put_row(context.group, *claim, self._row, part.position + 1)

    async def returned(self, table: RetryingTable, context: Context, *, has_advanced: bool) -> None:
        """After a successful call. `has_advanced` is False if only the table can tell."""
        group = context.group
        if context.row != group:
            return
        if has_advanced or await table.position(group, context.partition) >= context.position:
            self.is_needed = False
            if self._has_rows and await self._read_state(table, context.partition) != _ADVANCED:
                await table.put_row(group, context.partition, context.generation, self._row, _ADVANCED)
            return
        self._has_omitted = True
        for part in parts_of(context):
            claim = part.partition, part.generation
            if await self._state_of(table, part) == VOID:
                await table.put_row(group, *claim, self._row, _NEVER)
                self._states[claim] = _NEVER
            if self._states[claim] == _NEVER:
                await table.move_past(group, *claim, part.position)

    async def _state_of(self, table: RetryingTable, part: Context) -> int:
        if (claim := (part.partition, part.generation)) not in self._states:
            self._states[claim] = await self._read_state(table, part.partition)
        return self._states[claim]

    async def _read_state(self, table: RetryingTable, partition: int) -> int:
        if not self._has_rows:
            return _NEVER
        state = (await table.rows(self._row, partition)).get(self._row, VOID)
        if state == VOID and self._options.start == "beginning":
            return _ADVANCED if await table.position(self._options.group, partition) > 0 else VOID
        return _NEVER if state > _ADVANCED else state


def _is_usable(table: object, *methods: str) -> bool:
    """False for an inherited method in a subclass that may give the group's rows other names."""
    return standard_rows(table) is not None or not any(inherits(table, name) for name in methods)
