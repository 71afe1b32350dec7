"""Finds the ids of the deleted events that an export passes over (rule 134).

After an import, a consumer group handles its events again, and repeats its appends. The destination must
recognize those appends as retries even if the source has deleted them, so it needs their ids. The export
writes the ids before the stream's next event, where the import skips the deleted versions.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress

from allsource.cli.output import note
from allsource.cli.transfer.destination import Destination
from allsource.cli.transfer.export_format.lines import DeletedEventsLine
from allsource.client import AccessDenied, Client, Event
from allsource.cluster.protocol.requests import ReadDeleted
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.partition import KEPT_IDS_MARK
from allsource.storage.model.reads.subscriptions import Cursor, EventSource, Selection
from allsource.storage.model.stream_names.prefixes import prefix_fields

_KEPT = (
    "allsource: this store keeps the ids of imported events. If later imports into the new store may"
    " repeat these events, import this file with --keep-ids"
)


class DeletedIds:
    """Reads the ids of deleted events for one run of `export`."""

    def __init__(self, client: Client, partitions: int, selection: Selection) -> None:
        self._cluster = Destination(client, partitions)
        self._selection = selection

    async def advise(self, sources: Iterable[EventSource]) -> None:
        """Recommend `import --keep-ids` if the cluster keeps some ids beyond the deduplication window
        (rule 137). An export does not record which ids those are."""
        with suppress(AccessDenied):
            for source in sources:
                # The mark's position counts the partition's appends with such ids.
                if (await self._cluster.mark(source.partition, KEPT_IDS_MARK)).position:
                    note(_KEPT)
                    return

    async def between(self, start: Cursor, end: Cursor, events: Sequence[Event]) -> list[DeletedEventsLine]:
        """The lines for the selected parts that are deleted between two cursors. `events` are those that
        the export has read there. A part that was deleted after that read gets no line."""
        exported = {(event.stream, event.version) for event in events}
        lines: dict[EventSource, list[DeletedEventsLine]] = {}

        async def read(source: EventSource) -> None:
            request = self._request(source, start[source], end[source] - 1)
            lines[source] = [
                DeletedEventsLine.of(stream, part)
                async for stream, part in self._cluster.deleted_parts(request)
                if self._selects(stream, part.types) and (stream, part.first_version) not in exported
            ]

        sources = [source for source in end if end[source] > start[source]]
        await for_each(sources, read)
        return [line for source in sources for line in lines[source]]

    def _selects(self, stream: str, types: Iterable[str]) -> bool:
        wanted, unwanted = self._selection.types, self._selection.not_types
        passes_filter = any((not wanted or type_ in wanted) and type_ not in unwanted for type_ in types)
        return passes_filter and stream.startswith(self._selection.prefix)

    def _request(self, source: EventSource, first: int, last: int) -> ReadDeleted:
        """The request for the deleted parts of a partition or tag between two numbers, inclusive."""
        if source.kind == "partition":
            prefix, prefixes = prefix_fields(self._selection.prefix)
            return ReadDeleted(source.partition, first, last, tag="", prefix=prefix, prefixes=prefixes)
        return ReadDeleted(source.partition, first, last, tag=source.name)
