"""Reads a cluster's deletion records and timer records, for `export`, `import` and `erase`."""

from typing import NamedTuple

from allsource.client import Client, NotFound
from allsource.client.client import partition_count, timer_pages
from allsource.cluster.protocol.requests import ReadTimers, TimersPage
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.deletion.deletions import DeletionState, Ranges, merged, record_of
from allsource.storage.model.partition import deletions_stream, partition_of

_PAGE = 1000
_ALL_VERSIONS = ((1, NUMBER_MAX),)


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
    """The versions that were erased when they were already deleted, which `state` cannot show. Only a
    stream's newest record has them."""
    is_erasure: bool = False


class DeletionRecords(NamedTuple):
    """Records of one partition, oldest first, and the newest version of its deletion stream."""

    records: list[DeletionRecord]
    version: int
    timer_removals: list[DeletionRecord]
    """The records that may remove the data of earlier timers: the newest timer barrier (rule 126), and each
    stream's newest record other than a truncation of events."""


async def read_records(
    client: Client, partition: int, partitions: int, first: int = 1, until_us: int = NUMBER_MAX
) -> DeletionRecords:
    """Read a partition's deletion stream from version `first` up to the time `until_us`.

    For each stream that the user may read, the result has the newest record, and also the earlier erasures,
    which `import --undelete` needs (rule 114).
    """
    name = deletions_stream(partition, partitions)
    try:
        start = newest = (await client.stream_info(name)).current_version
    except NotFound:
        return DeletionRecords(records=[], version=0, timer_removals=[])
    records: list[DeletionRecord] = []
    seen_streams: set[str] = set()
    erased_after_deletion: dict[str, list[tuple[int, int]]] = {}
    timer_removals: dict[str, DeletionRecord] = {}
    # Read backward, so that each stream's first record found is its newest.
    while start >= max(first, 1):
        limit = min(_PAGE, start + 1 - first)
        page = await client.read_stream(name, from_version=start, limit=limit, backward=True)
        start = page.next_from
        for event in page.events:
            command, state = record_of(event.data, event.metadata)
            # An `errors_only` record erases only the error texts that a consumer group has stored.
            if event.version < first or event.timestamp_us > until_us or state.errors_only:
                continue
            is_superseded = command.stream in seen_streams and command.operation != "erase"
            # A truncation of events leaves the timers, but may supersede the stream's deletion.
            may_cancel = not command.only_truncates or bool(state.deleted_at)
            record = DeletionRecord(
                event.version, event.timestamp_us, command.stream, state, event.position, may_cancel
            )._replace(is_erasure=command.operation == "erase")
            if not command.only_truncates:
                timer_removals.setdefault(command.stream, record)
            if not (is_superseded or state.is_barrier):
                seen_streams.add(command.stream)
                if command.operation == "erase" and state.first_version > 1:
                    erased = clipped(command.versions or _ALL_VERSIONS, 1, state.first_version - 1)
                    erased_after_deletion.setdefault(command.stream, []).extend(erased)
                records.append(record)
    # `pop` gives the ranges only to each stream's newest record.
    records = [
        each._replace(erased_deleted=merged(erased_after_deletion.pop(each.stream, ()))) for each in records
    ]
    return DeletionRecords(_with_archives(records[::-1]), newest, list(timer_removals.values()))


async def read_all_records(client: Client, prefixes: tuple[str, ...]) -> list[DeletionRecord]:
    """What `read_records` has of the streams with these prefixes, in all partitions."""
    count, found = partition_count(client), list[DeletionRecord]()

    async def read(partition: int) -> None:
        records = (await read_records(client, partition, count)).records
        found.extend(each for each in records if each.stream.startswith(prefixes))

    await for_each(range(count), read)
    return found


def clipped(ranges: Ranges, first: int, last: int) -> Ranges:
    """What the ranges cover of the versions from `first` to `last`."""
    narrowed = ((max(low, first), min(high, last)) for low, high in ranges)
    return tuple((low, high) for low, high in narrowed if low <= high)


def _with_archives(records: list[DeletionRecord]) -> list[DeletionRecord]:
    """Merge each stream's archived ranges (rule 104) into its newest record, and drop the earlier records
    that this makes redundant. An earlier record stays if more versions were deleted after it, or if the
    newest record lacks `may_cancel`, from which an export learns of cancelled timers."""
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


def with_erasures_merged(records: list[DeletionRecord]) -> list[DeletionRecord]:
    """Merge each stream's superseded erasures, whose cumulative states mostly repeat each other.

    An erasure after a deletion may concern an undeleted copy, so an import must see that order. The first
    such erasure therefore stays as it is, between the merged earlier and the merged later ones.
    """
    newest = {record.stream: record for record in records}
    groups: dict[tuple[str, str], list[DeletionRecord]] = {}
    for record in records:
        if record is newest[record.stream]:
            continue
        if record.state.first_version == 1:
            kind = "earlier"
        else:
            kind = "later" if (record.stream, "first") in groups else "first"
        groups.setdefault((record.stream, kind), []).append(record)
    result = list(newest.values())
    for group in groups.values():
        erased = {versions for record in group for versions in record.state.erased}
        # A state lists no erased version below its `first_version`, so start from the earliest state.
        result.append(group[-1]._replace(state=group[0].state.with_erased(erased)))
    return sorted(result, key=lambda record: record.version)


async def read_timer_record(client: Client, stream: str, partitions: int) -> TimersPage:
    """A stream's pending and ended timers."""
    # `fired_after=0` asks for the ended timers too.
    return await anext(
        timer_pages(client, ReadTimers(partition_of(stream, partitions), stream, fired_after=0))
    )
