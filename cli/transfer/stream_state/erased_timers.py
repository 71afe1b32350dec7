"""Makes the copies of timers that the source has erased count as deleted data (rules 126 and 139).

An import ends such a copy like a cancelled one, without a deletion record. Purges and the checks of
checkpoints and backups use those records, so a timer barrier follows. An export names the newest record
of each partition that calls for one. A mark says which of them was applied last, so an interrupted import
stores the barrier when it is repeated, and later imports do not extend it to timers that end afterwards.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress

from allsource.cli.output import note
from allsource.cli.transfer.destination import CALL_S, Destination
from allsource.cli.transfer.export_format.lines import Barrier, Header, founding_digest
from allsource.client import Mark
from allsource.client.client import timer_pages
from allsource.cluster.protocol.requests import ReadTimers
from allsource.storage.model.appends.append import deletion_request
from allsource.storage.model.deletion.deletions import timer_barrier
from allsource.storage.model.errors import AccessDenied, InvalidRequest, NotFound, UpgradeRequired
from allsource.storage.model.events import new_event_id
from allsource.storage.model.timer_state.timer_records import key_of

_NO_BARRIER = (
    "allsource: the source may have erased timers, but `scavenge --wait` and `backup prune` will not report"
    " their copies: {}. Repeat the import with the role delete, when all nodes run release 0.5 or later"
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
    """Apply an export's new barriers after the block, which imports its timers. A `partial` input may not
    end all copies, so its barriers stay new."""
    count = destination.partitions
    marks = await _new_marks(destination, header, barriers) if header else {}
    reached = (
        range(count) if marks and header and header.partitions != count else {at % count for at in marks}
    )
    needed = [partition for partition in reached if await _has_had_timers(destination, partition)]
    yield
    try:
        for partition in needed:
            request = deletion_request(timer_barrier(partition, count), new_event_id(), count)
            request = request._replace(timestamp_us=1 if keep_times else None)
            with suppress(NotFound):  # no timer has changed since the last barrier
                await destination.retrying(destination.client._append_reserved, request, CALL_S)
    except (AccessDenied, InvalidRequest, UpgradeRequired) as error:
        note(_NO_BARRIER.format(error.message))
        return
    with suppress(AccessDenied, InvalidRequest):  # the next import then applies them again
        for source, mark in () if partial else marks.items():
            await destination.move_marks(source % count, (mark,), keep_times=keep_times)


async def _new_marks(
    destination: Destination, header: Header, barriers: Mapping[int, Barrier]
) -> dict[int, Mark]:
    """By partition of the source, the mark of a barrier that is not applied yet. Exports with different
    filters end different timers, so each filter has its own marks."""
    key = key_of(header.cluster_id, founding_digest(header.export), sorted(header.events.items())).hex()
    marks = {}
    for source, (timestamp_us, version, is_settled) in barriers.items():
        new = Mark(f"import:barrier/{key}/{source}", 2 * version + is_settled, timestamp_us)
        with suppress(AccessDenied):
            old = await destination.mark(source % destination.partitions, new.name)
            if (old.generation, old.position) >= (new.generation, new.position):
                continue
        marks[source] = new
    return marks


async def _has_had_timers(destination: Destination, partition: int) -> bool:
    """True if that is unknown."""

    async def read() -> bool:
        async for page in timer_pages(destination.client, ReadTimers(partition, fired_after=0)):
            if page.fired:
                return True
        return False

    with suppress(AccessDenied, UpgradeRequired):
        return await destination.retrying(read)
    return True
