"""Event selection for `tail` and `export`: filter options, and the current end."""

from collections.abc import Callable
from functools import wraps
from typing import Any

import click
from msgspec import UNSET

from allsource.cli.transfer.progress import reporting_outages
from allsource.client import Client, Subscription
from allsource.common.subscriptions.subscription import Start
from allsource.storage.model.history import pairs_of
from allsource.storage.model.reads.subscriptions import (
    Cursor,
    EventSource,
    Selection,
    read_cursor,
    read_cursor_and_lineages,
)


def subscribed(
    client: Client, selection: Selection, *, after: str = "", start: Start = "beginning"
) -> Subscription:
    """A subscription to the selected events. Each batch counts all deleted events that it passes over, so
    that an export knows when to fetch their ids (rule 134)."""
    events = client.subscribe(
        stream=selection.stream or UNSET,
        tag=selection.tag or UNSET,
        partition=UNSET if selection.partition < 0 else selection.partition,  # negative: none is selected
        prefix=selection.prefix or UNSET,
        types=selection.types,
        not_types=selection.not_types,
        after=after,
        start=start,
        ordered=selection.ordered,
    )
    events.counts_all_deleted = True
    return events


class EndPositions:
    """The end of the selected events at one moment, which tells a finite command when to stop."""

    def __init__(self, sources: list[EventSource], cursor: str) -> None:
        self.cursor = cursor
        """A cursor after all events that existed then."""
        ends, self._lineages = read_cursor_and_lineages(cursor, sources)
        self.ends: Cursor = ends
        """For each source (a partition, stream or tag), the number that the next event would have had."""
        self._sources = sources

    @classmethod
    async def of(cls, client: Client, selection: Selection) -> EndPositions:
        """The current end, including every append acknowledged before this call."""
        partitions = len((await client.cluster())["partitions"])
        async with subscribed(client, selection, start="end") as events:
            return cls(selection.sources(partitions), events.cursor)

    def numbers_in(self, cursor: str) -> Cursor:
        """For each source, the number that follows a cursor."""
        return read_cursor(cursor, self._sources)

    def missing(self, cursor: str) -> int:
        """The distance from the cursor to this end; 0 if the cursor has reached it."""
        at = self.numbers_in(cursor)
        return sum(max(end - at[source], 0) for source, end in self.ends.items())

    async def check_history(self, client: Client, selection: Selection, saved: str) -> None:
        """Raise `HistoryChanged` if a restore or forced recovery has lost events before `saved`, the cursor
        of an earlier run.

        A subscription makes this check when it first reads a source. So this method subscribes, and reads
        until every source is confirmed.
        """
        start = read_cursor(saved, self._sources)

        # A source is confirmed if the cursor has moved in it, or is still at number 1, before which nothing
        # can be lost. Any other source must have the current *lineage*: the list of the restores and forced
        # recoveries of its log.
        def is_confirmed(cursor: str) -> bool:
            at, lineages = read_cursor_and_lineages(cursor, self._sources)
            return all(
                pairs_of(lineages.get(source, ())) == pairs_of(self._lineages.get(source, ()))
                for source in self._sources
                if at[source] == start[source] and start[source] > 1
            )

        if not is_confirmed(saved):
            async with subscribed(client, selection, after=saved) as events, reporting_outages(events):
                async for batch in events.batches():
                    if is_confirmed(batch.cursor):
                        return


def type_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """`--type` and `--not-type`, which arrive as `types` and `not_types`."""

    @click.option("--type", "types", multiple=True, help="Only events of this type; repeatable.")
    @click.option("--not-type", "not_types", multiple=True, help="Exclude events of this type; repeatable.")
    @wraps(command)
    def with_types(**options: Any) -> Any:
        return command(**options)

    return with_types
