"""Reads a cluster's deletion records and timer records, for `export`, `import` and `erase`."""

from __future__ import annotations

from typing import NamedTuple

from allsource.client import Client, NotFound
from allsource.client.client import timer_pages
from allsource.cluster.protocol.requests import ReadTimers, TimersPage
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.deletion.deletions import DeletionState, Ranges, merged, record_of
from allsource.storage.model.partition import deletions_stream, partition_of

_PAGE = 1000


class DeletionRecord(NamedTuple):
    """An event of a partition's deletion stream. `state` is that of `stream` after it."""

    version: int
    timestamp_us: int
    stream: str
    state: DeletionState
    position: int = 0
    may_cancel: bool = False
    """Whether it, or a record that it supersedes, may have cancelled timers."""
    erased_deleted: Ranges = ()
    """In a stream's newest record, the versions erased after their deletion. No state has them."""


class DeletionRecords(NamedTuple):
    """Records of one partition, oldest first, and the newest version of its deletion stream."""

    records: list[DeletionRecord]
    version: int
    timer_removals: list[DeletionRecord]
    """The newest timer barrier, and each stream's newest record that is not a truncation of events. The
    data of the timers that ended before such a record counts as deleted."""


async def read_records(
    client: Client, partition: int, partitions: int, first: int = 1, until_us: int = NUMBER_MAX
) -> DeletionRecords:
    """The newest record of each stream that the user may read, and its erasures, from version `first` on.
    A later truncation removes an erasure from the state, but `import --undelete` must still know of it.
    Records after the time `until_us` are left out.

    Raises `AccessDenied` if a node of release 0.3 or older serves a user without the role `ops`.
    """
    name = deletions_stream(partition, partitions)
    try:
        start = newest = (await client.stream_info(name)).current_version
    except NotFound:
        return DeletionRecords([], 0, [])
    records: list[DeletionRecord] = []
    streams: set[str] = set()
    late: dict[str, list[tuple[int, int]]] = {}
    timer_removals: dict[str, DeletionRecord] = {}
    while start >= max(first, 1):
        limit = min(_PAGE, start + 1 - first)
        page = await client.read_stream(name, from_version=start, limit=limit, backward=True)
        start = page.next_from
        for event in page.events:
            command, state = record_of(event.data, event.metadata)
            if event.version < first or event.timestamp_us > until_us or state.errors_only:
                continue
            is_superseded = command.stream in streams and command.operation != "erase"
            may_cancel = bool(state.deleted_at) or command.operation != "truncate" or command.before == 1
            record = DeletionRecord(
                event.version, event.timestamp_us, command.stream, state, event.position, may_cancel
            )
            if not command.only_truncates:
                timer_removals.setdefault(command.stream, record)
            if not (is_superseded or state.is_barrier):
                streams.add(command.stream)
                if command.operation == "erase" and (last := state.first_version - 1):
                    late.setdefault(command.stream, []).extend(
                        (low, min(high, last))
                        for low, high in command.versions or [(1, last)]
                        if low <= last
                    )
                records.append(record)
    records = [each._replace(erased_deleted=merged(late.pop(each.stream, ()))) for each in records]
    return DeletionRecords(_with_archives(records[::-1]), newest, list(timer_removals.values()))


def _with_archives(records: list[DeletionRecord]) -> list[DeletionRecord]:
    """The records, in which each stream's newest also lists the ranges that the others have archived. It
    then replaces those that no truncation separates from it."""
    archived: dict[str, list[tuple[int, int]]] = {}
    for record in records:
        if record.state.archived:
            archived.setdefault(record.stream, []).extend(record.state.archived)
    newest = {record.stream: record for record in records if record.stream in archived}
    kept = []
    for record in records:
        last = newest.get(record.stream)
        if record is last:
            kept.append(record._replace(state=record.state.with_erased(archived[record.stream])))
        elif last is None or not last.may_cancel or record.state.first_version < last.state.first_version:
            kept.append(record)
    return kept


async def read_timer_record(client: Client, stream: str, partitions: int) -> TimersPage:
    """A stream's pending and ended timers. Raises `UpgradeRequired` at a node of release 0.4."""
    return await anext(
        timer_pages(client, ReadTimers(partition_of(stream, partitions), stream, fired_after=0))
    )
