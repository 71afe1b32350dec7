"""Applies an export's timer barriers, so that erased timers also count as deleted data here (rules 126 and
139).

If the source has erased a timer, an import merely cancels its copy, which writes no deletion record. Purges
and the checks of backups look only at deletion records, so the import writes a barrier afterwards.
A *barrier* is a deletion record that removes no event, and stands for the timers that have ended before it.

A mark records the last barrier that was applied from each source partition. A repeated import thus writes a
barrier that an interrupted one has missed, but does not write the same barrier again.
"""

from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager, suppress

from allsource.cli.output import note
from allsource.cli.transfer.destination import CALL_S, Destination
from allsource.cli.transfer.export_format.lines import Barrier, Header, founding_digest
from allsource.client import Mark
from allsource.client.client import timer_pages
from allsource.cluster.protocol.requests import ReadTimers
from allsource.storage.model.appends.append import deletion_request
from allsource.storage.model.appends.append_fields import UNDATED_US
from allsource.storage.model.deletion.deletions import timer_barrier
from allsource.storage.model.errors import AccessDenied, InvalidRequest, NotFound
from allsource.storage.model.events import new_event_id
from allsource.storage.model.timer_state.timer_records import key_of

_NO_BARRIER = (
    "allsource: the source may have erased timers, but `scavenge --wait` and `backup prune` will not report"
    " their copies: {}. Repeat the import with the role delete"
)


@asynccontextmanager
async def erasing_ended(
    destination: Destination,
    header: Header | None,
    barriers: Mapping[int, Barrier],
    *,
    keep_times: bool,
    partial: bool,
) -> AsyncIterator[None]:
    """Wrap the import of an export's timers, and write the export's new barriers after it. A `partial`
    input may leave some copies pending, so its barriers are not recorded as applied."""
    partition_count = destination.partitions
    marks = await _new_marks(destination, header, barriers) if header else {}
    affected: Iterable[int] = {source % partition_count for source in marks}
    if marks and header and header.partitions != partition_count:
        affected = range(partition_count)  # the streams of a source partition can be anywhere
    needed = [partition for partition in affected if await _has_had_timers(destination, partition)]
    yield
    try:
        for partition in needed:
            request = deletion_request(
                timer_barrier(partition, partition_count), new_event_id(), partition_count
            )
            # `UNDATED_US` does not advance the partition's time, so events with old times still fit.
            request = request._replace(timestamp_us=UNDATED_US if keep_times else None)
            with suppress(NotFound):  # no timer has changed since the last barrier
                await destination.retrying(destination.client._append_reserved, request, CALL_S)
    except (AccessDenied, InvalidRequest) as error:
        note(_NO_BARRIER.format(error.message))
        return
    if partial:
        return
    with suppress(AccessDenied, InvalidRequest):  # the next import then applies them again
        for source, mark in marks.items():
            await destination.move_marks(source % partition_count, (mark,))


async def _new_marks(
    destination: Destination, header: Header, barriers: Mapping[int, Barrier]
) -> dict[int, Mark]:
    """By partition of the source, the mark of a barrier that is not applied yet. Exports with different
    filters end different timers, so each filter has its own marks."""
    # `founding_digest` tells clusters with one `cluster_id` apart, and `header.events` is the filter.
    key = key_of(header.cluster_id, founding_digest(header.export), sorted(header.events.items())).hex()
    marks = {}
    for source, (timestamp_us, version, is_settled) in barriers.items():
        # A barrier counts as newer once it is settled: the export has then read the timers after it.
        position = 2 * version + (1 if is_settled else 0)
        name = f"{await destination.mark_prefix()}import:barrier/{key}/{source}"
        new = Mark(name, position=position, generation=timestamp_us)
        with suppress(AccessDenied):
            old = await destination.mark(source % destination.partitions, new.name)
            if (old.generation, old.position) >= (new.generation, new.position):
                continue
        marks[source] = new
    return marks


async def _has_had_timers(destination: Destination, partition: int) -> bool:
    """Whether a stream of the partition remembers a timer. True if the user may not ask."""

    async def read() -> bool:
        # With `fired_after=0`, `page.fired` lists every stream that remembers timers, fired or not.
        async for page in timer_pages(destination.client, ReadTimers(partition, fired_after=0)):
            if page.fired:
                return True
        return False

    with suppress(AccessDenied):
        return await destination.retrying(read)
    return True
