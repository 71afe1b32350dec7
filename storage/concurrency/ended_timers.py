"""Extends an erasure to the timers that have already fired, or were cancelled or replaced.

Their data stays in superseded timer records, and in copies of those, where no search finds it. An erasure
that selects by label, tag or prefix therefore ends with a *timer barrier* in each partition that it has
searched. That is a deletion record which removes nothing. It counts as cleared only when scavenging has
pruned the timer records before it, so purges and the checks of checkpoints and backups cover them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.deletions import Deletion, timer_barrier
from allsource.storage.model.errors import (
    AccessDenied,
    AllsourceError,
    InvalidRequest,
    NotFound,
    OutcomeUnknown,
    UpgradeRequired,
)
from allsource.storage.model.partition import partition_of_tag


async def erase_ended_timers(
    remove: Callable[[Deletion], Awaitable[object]], partition_count: int, tag: str | None = None
) -> None:
    """Store a barrier in the tag's partition, or else in all. Raises `OutcomeUnknown`."""

    async def store(partition: int) -> None:
        # The partition needs none, the user may delete nothing, or a node before 0.5 has refused it.
        with suppress(NotFound, AccessDenied, InvalidRequest, UpgradeRequired):
            await remove(timer_barrier(partition, partition_count))

    partitions = range(partition_count) if tag is None else [partition_of_tag(tag, partition_count)]
    try:
        await for_each(partitions, store)
    except AllsourceError as error:
        raise OutcomeUnknown(
            "the removal may not cover the data of cancelled and replaced timers, and it is safe to repeat"
            f" it: {error.message}",
            cause=error.code,
        ) from error
