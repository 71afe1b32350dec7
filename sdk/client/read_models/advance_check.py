"""Logs a handler that never calls its table's `advance`, which otherwise looks like a member at work."""

from __future__ import annotations

from contextlib import suppress

from allsource.client.consuming.log import LOG, named
from allsource.client.consuming.options import Context, Options, ParkingTable
from allsource.client.consuming.shared_state import LATE_TICKS
from allsource.storage.model.events import Event
from allsource.storage.model.printable import pluralize

CALLS_WITHOUT_ADVANCE = 1000
"""A table that has advanced in an earlier run is reported only after this many calls without it."""


class AdvanceCheck:
    """Reports once that a handler with a table never calls `advance`. A handler may omit it for an event
    without an effect, so the first call that has moved the table ends the check."""

    def __init__(self, options: Options) -> None:
        self._options = options
        table = None if options.is_read_model else options.table
        self._table = table if isinstance(table, ParkingTable) else None
        """None once the check has ended."""
        self._has_advanced_before = False
        self._first = ""
        self._calls = self._ticks = 0

    def claimed(self, position: int) -> None:
        """Note the table's position in a partition."""
        self._has_advanced_before |= position > 0 and self._options.start == "beginning"

    async def returned(self, event: Event, context: Context) -> None:
        """Note a successful call of the handler, whose last event this is."""
        if self._table is None:
            return
        with suppress(Exception):  # whatever the database's library raises; the next call is checked too
            if await self._table.position(context.row, context.partition) >= context.position:
                self._table = None
            self._first = self._first or named(event)
            self._calls += 1
        if self._calls >= CALLS_WITHOUT_ADVANCE:
            self.report()

    def tick(self) -> None:
        """Report calls without `advance` once they are some ticks old."""
        self._ticks += bool(self._calls)
        if self._ticks >= LATE_TICKS:
            self.report()

    def report(self) -> None:
        """Log the warning, if the calls so far justify it."""
        if self._table is not None and self._calls >= (
            CALLS_WITHOUT_ADVANCE if self._has_advanced_before else 1
        ):
            self._table = None
            LOG.get().warning(
                "group %s: the handler has returned %s without committing the table's `advance`, first at"
                " %s. These events are delivered again after a restart or a rebalance. Call `advance` in"
                " the transaction of each event that has an effect",
                *(self._options.group, pluralize(self._calls, "time"), self._first),
            )
