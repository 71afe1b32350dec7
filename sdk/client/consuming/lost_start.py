"""Where a group with `start="end"` begins in a partition whose forced recovery has lost the group's mark.

Such a group looks like a new one there, and the partition's current end would skip the events since the
recovery.
"""

import asyncio

from allsource.client.consuming.store import Access
from allsource.common.subscriptions.subscription import first_of
from allsource.storage.model.errors import NotFound
from allsource.storage.model.history import Lineage, current_history, end_of, restores_of
from allsource.storage.model.partition import partition_of
from allsource.storage.model.reads.subscriptions import EventSource
from allsource.storage.model.stream_names.groups import deleted_mark, mark_of_group, stream_of_group


async def has_lost_its_stream(access: Access, group: str) -> bool:
    """Whether a member has worked in some partition, although the group's own stream does not exist."""
    store, count = access.store, access.feed.partition_count
    own = EventSource("partition", partition_of(stream_of_group(group), count))
    if not restores_of(await access.feed.lineage(own)):
        return False

    async def was_held(partition: int) -> bool:
        """The generation after that in `deleted_mark` only stores the start (`claim`)."""
        generation = (await store.read_mark(partition, mark_of_group(group))).generation
        return generation > (await store.read_mark(partition, deleted_mark(group))).position + 1

    has_worked = any(await asyncio.gather(*map(was_held, range(count))))
    return has_worked and not await access.feed.newest(
        EventSource("stream", own.partition, stream_of_group(group))
    )


async def lost_start(
    access: Access, group: str, source: EventSource, lineage: Lineage, met_in: int
) -> int | None:
    """The position for a group that has existed before, or None if the partition was never recovered.
    `met_in` is the history in which this member first met the partition."""
    if met_in != current_history(lineage):
        return end_of(lineage, met_in) or 0
    if not (forks := restores_of(lineage)):
        return None
    try:
        created = (await access.store.read_stream(stream_of_group(group), limit=1)).events[0].timestamp
    except NotFound:
        return forks[-1].after
    position = await first_of(access.feed, source, created) - 1
    return next((fork.after for fork in forks if fork.after >= position), forks[-1].after)
