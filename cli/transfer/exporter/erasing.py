"""Finds whether an export holds data that its store has erased since, for a receipt."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from allsource.cli.by_namespace import namespaces_in, with_prefixes
from allsource.cli.transfer.destination import Destination
from allsource.cli.transfer.export_format.blanking import (
    Erased,
    blank_event,
    draft_of,
    erased_in,
    is_labelled_below,
    lines_in,
    timer_stream,
)
from allsource.cli.transfer.export_format.lines import Header, SectionEnd, founding_digest, is_export_of
from allsource.cli.transfer.export_format.sections import what_is_in
from allsource.cli.transfer.records import DeletionRecord, read_records
from allsource.cli.transfer.stream_state.erasures import Erasures
from allsource.client import Client, InvalidRequest, NotFound
from allsource.storage.model.deletion.label_erasures import RecordTimes
from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names.namespaces import Namespace
from allsource.storage.model.stream_names.snapshots import is_snapshot_stream


def erased_by(records: Iterable[DeletionRecord]) -> Erased:
    """What these records erase."""
    return erased_in(
        (each.stream, each.state.first_version, (*each.state.erased, *each.erased_deleted))
        for each in records
    )


async def erased_snapshots(client: Client, partitions: int) -> Erased:
    """The snapshots that were removed with their stream's events. An export's filter may leave out that
    stream, and so its erasure."""
    found = [await read_records(client, partition, partitions) for partition in range(partitions)]
    erased = erased_by(record for each in found for record in each.records)
    return {stream: state for stream, state in erased.items() if is_snapshot_stream(stream)}


def prefixes_in(filters: dict[str, Any]) -> list[str]:
    """The prefixes among the filters in a header."""
    prefixes = filters.get("prefix") or []
    return [prefixes] if isinstance(prefixes, str) else list(prefixes)


def options_of(filters: dict[str, Any], namespaces: Iterable[Namespace]) -> list[str]:
    """The options of `export` for the filters in a header, which has a namespace as its prefixes."""
    if namespace := with_prefixes(namespaces, prefixes_in(filters)):
        filters = {"namespace": namespace.name, **filters, "prefix": []}
    return [
        word
        for name, values in filters.items()
        for value in (values if isinstance(values, list | tuple) else [values])
        for word in (f"--{name.replace('_', '-')}", str(value))
    ]


class ExportedErasures:
    """A file of JSON lines, or a directory of Parquet files. Raises `InvalidRequest` for anything else."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._end: SectionEnd | None = None
        """None for Parquet."""
        header: Header | None = None
        if path.is_dir():
            from allsource.cli.transfer.export_format.parquet import Dataset

            header = Dataset(path).header
        else:
            with path.open("rb") as file:
                if existing := what_is_in(path, file):
                    header, self._end = existing.header, existing.last_line
        if header is None:
            raise InvalidRequest(f"{path} holds no export; correct it, or leave it out")
        self._header = header

    async def options(self, client: Client) -> list[str]:
        """The options that continue it."""
        namespaces = namespaces_in(await client.cluster())
        return options_of(self._header.events, namespaces) + ["--format", "parquet"] * (self._end is None)

    async def is_of(self, client: Client) -> bool:
        """Whether the client's store has written it."""
        view, header = await client.cluster(), self._header
        is_same_founding = is_export_of(header, view["founding_id"]) or not founding_digest(header.export)
        return header.cluster_id == view["cluster_id"] and is_same_founding

    async def _check_readable(self, client: Client) -> None:
        """The store silently leaves out the deletion records of the streams that a user may not read."""
        filters = self._header.events
        if tag := filters.get("tag"):
            with suppress(NotFound):
                await client.read_tag(tag, limit=1)
            return
        for prefix in prefixes_in(filters) or [""]:
            await client.list_streams(prefix=prefix, partition=0, limit=1, complete=True)

    async def holds_deleted_labels(self, client: Client, until_us: int) -> bool:
        """Whether it has a labelled event that may have been deleted before an erasure by label, and by
        this time (rule 157). Raises as `holds_erased` does."""
        erasures = Erasures(Destination(client, self._header.partitions))
        if not (erased_us := min(until_us, await erasures.last_by_label_us())):
            return False
        await self._check_readable(client)
        count, first_versions = self._header.partitions, dict[str, int]()
        for partition in range(count):
            records = (await read_records(client, partition, count)).records
            times = RecordTimes((each.version, each.timestamp_us) for each in records)
            for stream, record in {each.stream: each for each in records}.items():
                taken = record.state.taken_in(record.version)
                if any(times.may_be_missed(one, erased_us) for one in taken):
                    own_us = min(until_us, await erasures.last_by_label_us(stream))
                    if any(times.may_be_missed(one, own_us) for one in taken):
                        first_versions[stream] = record.state.first_version
        if not first_versions:
            return False
        if self._end is None:
            from allsource.cli.transfer.export_format.parquet import has_labelled_below

            return await asyncio.to_thread(has_labelled_below, self.path, first_versions)
        labelled = (is_labelled_below(line, first_versions) for line in lines_in(self.path))
        return await asyncio.to_thread(any, labelled)

    async def holds_erased(self, client: Client) -> bool:
        """Whether it has the data of an erased event, or of a timer that may have been
        erased. Raises `AccessDenied` unless the user may read the exported streams."""
        count = self._header.partitions
        await self._check_readable(client)
        found = [await read_records(client, partition, count) for partition in range(count)]
        erased = erased_by(record for each in found for record in each.records)
        if (end := self._end) is None:
            from allsource.cli.transfer.export_format.parquet import files_with_erased

            return await asyncio.to_thread(any, files_with_erased(self.path, erased))
        streams, barriers = set[str](), set[int]()
        for partition, each in enumerate(found):
            barrier = end.timer_barriers.get(partition)
            for record in each.timer_removals:
                if record.state.is_barrier and record.version > (barrier.version if barrier else 0):
                    barriers.add(partition)
            exported = end.deletion_cursor.get(partition, (0, 0))[0]
            streams.update(one.stream for one in each.records if one.is_erasure and one.version > exported)

        def is_held(line: bytes) -> bool:
            if stream := timer_stream(line):
                return stream in streams or partition_of(stream, count) in barriers
            return blank_event(line, erased) != line

        return draft_of(self.path).exists() or await asyncio.to_thread(
            any, map(is_held, lines_in(self.path))
        )
