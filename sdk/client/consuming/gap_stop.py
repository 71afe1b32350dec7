"""Stops a read model's partition before deleted events that it needs (`storage.model.reads.gaps`).

The claim stays, and shows the stop as a failure and as a retry, which the alert counts. Once the gaps are
accepted, the member claims the partition again.
"""

import asyncio
from datetime import datetime
from functools import partial

from allsource.client.consuming.failures import record_failure
from allsource.client.consuming.log import LOG
from allsource.client.consuming.options import Options
from allsource.client.consuming.retry import aligned, pause, persist
from allsource.client.consuming.retry_reports import RetryReports
from allsource.client.consuming.shared_state import SharedState
from allsource.client.consuming.store import Access
from allsource.common.groups.gaps import Found, Gaps, at_gaps, details_of
from allsource.common.subscriptions.subscription import PAGE_EVENTS
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.errors import EventsDeleted
from allsource.storage.model.history import current_history
from allsource.storage.model.reads.subscriptions import EventSource, Span
from allsource.storage.model.times import as_microseconds

CHECK_S = 1.0
"""How often a stopped partition looks at its gaps."""


def since_us(options: Options) -> int:
    """The time before which the group needs no event."""
    return as_microseconds(options.start) if isinstance(options.start, datetime) else 0


async def has_deleted(access: Access, options: Options, source: EventSource, positions: range) -> bool:
    """Whether a read of these positions passes deleted events. A record without types does not say where
    its events were."""
    feed, first = access.feed, positions.start
    history = current_history(await feed.lineage(source))
    while first < positions.stop:
        limit = min(PAGE_EVENTS, positions.stop - first)
        span = await feed.follow(source, first, options.selection, limit, waits=False, history=history)
        if span.deleted or span.reaches_the_end:
            return span.deleted > 0
        first = span.next
    return False


class GapStop:
    """For one claim of a read model."""

    def __init__(self, access: Access, options: Options, partition: int, shared: SharedState) -> None:
        self._access, self._options, self._shared = access, options, shared
        self._gaps = Gaps(access.store, options.group, partition, access.feed.partition_count)

    async def has_gap(self, span: Span) -> bool:
        """Whether the read model needs one of a span's deleted events."""
        if not await self._find(range(span.first, span.next)):
            return False
        if (passed := (await self._gaps.baseline()).passed) < span.first:
            return True
        source = EventSource("partition", self._gaps.partition)
        return await has_deleted(self._access, self._options, source, range(passed + 1, span.next))

    async def _find(self, positions: range) -> list[Found]:
        return await self._gaps.find(self._options.filter, positions, since_us=since_us(self._options))

    async def explained(
        self, deleted: EventsDeleted, handled: int, given_up: asyncio.Event
    ) -> EventsDeleted | None:
        """The error for a subscription's `deleted`, after the `handled` position. None if the gaps were
        accepted meanwhile. Raises as `persist` does."""
        if not (found := await persist(partial(self._find, range(handled + 1, NUMBER_MAX)), given_up)):
            return None
        group, details = self._options.group, deleted.details
        message = f"group {group!r}: {at_gaps(group, found)}"
        return EventsDeleted(message, count=details["count"], last=details["last"], **details_of(found))

    async def wait(
        self, error: EventsDeleted, handled: int, reports: RetryReports, given_up: asyncio.Event
    ) -> None:
        """Report the stop, and wait until no gap is left after the `handled` position, or the claim is
        given up. Raises as `persist` does."""
        group, partition = self._options.group, self._gaps.partition

        async def has_gap() -> bool:
            return bool(await self._find(range(handled + 1, NUMBER_MAX)))

        LOG.get().error("%s", error.message)
        self._shared.stopped.add(partition)
        try:
            with reports.retrying() as report:
                report(error.message.removeprefix(f"group {group!r}: "), 1)
                record = partial(record_failure, self._access.store, group, partition, error)
                is_recorded = False
                while not given_up.is_set() and await persist(has_gap, given_up):
                    is_recorded = is_recorded or await record(member=self._shared.member)
                    await pause(aligned(CHECK_S), given_up)
        finally:
            self._shared.stopped.discard(partition)
