"""Tells an outage of the store from a load that a handler causes itself.

Backpressure and a missing response can mean either. So from a call's second refusal on, the member waits
until the store accepts a small write. An outage then causes two refusals, however long it lasts. The
handler's own load causes one in every call, and those beyond `FREE_REFUSALS` count as attempts.

The probe tests only the member's client. A refusal through another client therefore counts only if the same
call has had a success through that client.
"""

import asyncio
from contextlib import AbstractAsyncContextManager, nullcontext, suppress

from allsource.client.consuming.database_errors import may_be_overload, store_outage_in
from allsource.client.consuming.store import Access
from allsource.client.outcomes import Outcomes
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import AccessDenied, AllsourceError, NotFound
from allsource.storage.model.stream_names.groups import parked_stream, probe_mark

FREE_REFUSALS = 3
"""Each repetition can store the handler's events again, so there are few."""


class Overload:
    """The probes and the refused calls of one member."""

    def __init__(self, group: str) -> None:
        self._group, self._mark = group, probe_mark(group)
        self._calling, self._probing = asyncio.Lock(), asyncio.Lock()
        self._probes = 0
        self._error: AllsourceError | None = None
        self._probed = Outcomes()

    def turn(self, refusals: int) -> AbstractAsyncContextManager[None]:
        """Calls that were refused repeatedly run one at a time, because the store may admit each alone."""
        return self._calling if refusals > 1 else nullcontext()

    def is_blocked(self, call: Outcomes) -> bool:
        """After a successful probe: whether the call's own load does not explain its refusal."""
        return call.has_blocked_client(self._probed)

    async def probe(self, access: Access) -> AllsourceError | None:
        """Write to each partition, because most errors do not name theirs. Returns a temporary error, and
        prefers one that shows an outage. Concurrent callers share a result."""
        probes = self._probes
        async with self._probing:
            if self._probes == probes:
                writes = [self._write(access, each) for each in range(access.feed.partition_count)]
                with self._probed.recording():
                    errors = [error for error in await asyncio.gather(*writes) if error is not None]
                self._error = min(errors, key=may_be_overload, default=None)
                self._probes += 1
            return self._error

    async def _write(self, access: Access, partition: int) -> AllsourceError | None:
        links = parked_stream(self._group, partition, access.feed.partition_count)
        try:
            with suppress(NotFound, AccessDenied):  # a rate limit refuses reads, but admits every mark
                await access.store.read_stream(links, from_version=NUMBER_MAX, limit=1)
            mark = await access.store.read_mark(partition, self._mark)
            await access.store.move_marks(partition, [Mark(self._mark, mark.position + 1, mark.generation)])
        except AllsourceError as error:  # `MarkRefused` means that another member has written
            return store_outage_in(error)
        return None
