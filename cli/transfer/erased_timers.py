"""Makes the copies of timers that the source has erased count as deleted data.

An import ends such a copy like a cancelled one, without a deletion record. Purges and the checks of
checkpoints and backups go by those records, so a timer barrier follows. A deletion line does not say
whether it concerns timers. Each stream with such a line therefore counts, if it had timers before and the
import changes them. A first import and a repeated one store no barrier, which would take a position.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, suppress

from allsource.cli.output import note
from allsource.cli.transfer.destination import CALL_S, Destination
from allsource.client.client import timer_pages
from allsource.cluster.protocol.requests import ReadTimers
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.append import deletion_request
from allsource.storage.model.deletions import timer_barrier
from allsource.storage.model.errors import AccessDenied, InvalidRequest, NotFound, Rejected, UpgradeRequired
from allsource.storage.model.events import new_event_id
from allsource.storage.model.partition import partition_of

_NO_BARRIER = (
    "allsource: the source may have erased timers of streams such as {!r}, but `scavenge --wait` and"
    " `backup prune` will not report their copies: {}. Repeat the erasure in this cluster"
)


@asynccontextmanager
async def erasing_ended(
    destination: Destination, streams: Collection[str], *, keep_times: bool
) -> AsyncIterator[None]:
    """Store a barrier in each partition where the block changes existing timers of these streams."""
    before = await _revisions(destination, streams)
    try:
        yield
    except Rejected:  # the next import would not change those timers again
        await _store_barriers(destination, before, keep_times=keep_times)
        raise
    await _store_barriers(destination, before, keep_times=keep_times)


async def _revisions(destination: Destination, streams: Collection[str]) -> dict[str, int]:
    """The revision of the timer record of each stream that has had timers."""
    found: dict[str, int] = {}

    async def read(stream: str) -> None:
        request = ReadTimers(partition_of(stream, destination.partitions), stream, fired_after=0)
        with suppress(AccessDenied, UpgradeRequired):
            page = await destination.retrying(lambda: anext(timer_pages(destination.client, request)))
            found.update((stream, row.edition.revision) for row in page.fired)

    await for_each(streams, read)
    return found


async def _store_barriers(destination: Destination, before: dict[str, int], *, keep_times: bool) -> None:
    after, count = await _revisions(destination, before), destination.partitions
    changed = {
        partition_of(stream, count): stream for stream in before if after.get(stream) != before[stream]
    }
    for partition, stream in sorted(changed.items()):
        request = deletion_request(timer_barrier(partition, count), new_event_id(), count)
        request = request._replace(timestamp_us=1 if keep_times else None)
        try:
            with suppress(NotFound):  # another barrier already follows the change
                await destination.retrying(destination.client._append_reserved, request, CALL_S)
        except (AccessDenied, InvalidRequest, UpgradeRequired) as error:
            note(_NO_BARRIER.format(stream, error.message))
            return
