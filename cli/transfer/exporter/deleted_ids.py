"""Finds the ids of the deleted events that an export passes over (rule 134).

A consumer group handles its events again after an import. The copy must know the ids of deleted outputs as
the source does, or it would store them again. Their lines precede the next event of their stream, so the
import has them when it skips their versions (`deletions`).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress

from allsource.cli.output import note
from allsource.cli.transfer.destination import CALL_S, Destination
from allsource.cli.transfer.export_format.lines import DeletedEventsLine
from allsource.client import AccessDenied, Client, Event
from allsource.cluster.protocol.requests import DeletedPage, ReadDeleted
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.errors import UpgradeRequired
from allsource.storage.model.partition import KEPT_IDS_MARK
from allsource.storage.model.reads.subscriptions import Cursor, EventSource, Selection
from allsource.storage.model.stream_names.prefixes import prefix_fields

_LEFT_OUT = (
    "allsource: the ids of deleted events are left out, because a node runs a release before 0.5. After an"
    " import, a consumer group may store its deleted outputs again. To include the ids, upgrade all nodes"
    " and export into a new file"
)
_KEPT = (
    "allsource: this store keeps the ids of imported events. If later imports into the new store may"
    " repeat these events, import this file with --keep-ids"
)


class DeletedIds:
    """Reads them for one run of `export`."""

    def __init__(self, client: Client, partitions: int, selection: Selection) -> None:
        self._cluster = Destination(client, partitions)
        self._selection = selection
        self._has_warned = False

    async def advise(self, sources: Iterable[EventSource]) -> None:
        """Say how to carry over the ids that the cluster keeps, because no line tells which they are."""
        with suppress(AccessDenied):
            for source in sources:
                if (await self._cluster.mark(source.partition, KEPT_IDS_MARK)).position:
                    note(_KEPT)
                    return

    async def between(self, start: Cursor, end: Cursor, events: Sequence[Event]) -> list[DeletedEventsLine]:
        """The lines for a batch with these events. One of them may have been deleted since it was read."""
        exported = {(event.stream, event.version) for event in events}
        selection, lines = self._selection, dict[EventSource, list[DeletedEventsLine]]()

        async def read(source: EventSource) -> None:
            lines[source] = [
                DeletedEventsLine.of(stream, part)
                for page in await self._pages(source, start[source], end[source] - 1)
                for stream, part in page.parts
                if stream.startswith(selection.prefix)
                and (stream, part.first_version) not in exported
                and set(selection.types or part.types).intersection(part.types) - set(selection.not_types)
            ]

        sources = [source for source in end if end[source] > start[source]]
        await for_each(sources, read)
        return [line for source in sources for line in lines[source]]

    async def _pages(self, source: EventSource, first: int, last: int) -> list[DeletedPage]:
        if source.kind == "partition":
            prefix, prefixes = prefix_fields(self._selection.prefix)
            request = ReadDeleted(source.partition, first, last, "", prefix, prefixes)
        else:
            request = ReadDeleted(source.partition, first, last, source.name)
        cluster, pages = self._cluster, list[DeletedPage]()
        try:
            while request.first:
                pages.append(await cluster.retrying(cluster.client._fetch, request, DeletedPage, CALL_S))
                request = request._replace(first=pages[-1].next_from)
        except UpgradeRequired:
            if not self._has_warned:
                note(_LEFT_OUT)
            self._has_warned = True
        return pages
