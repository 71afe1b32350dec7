"""Brings records into the stream `$audit`, behind the node's back: nothing waits for it.

`take` only puts a record into a queue. A task appends one after the other, as a client's append goes to
whoever leads, and again with the same event id until it is known to be stored. Where there is no majority,
records wait in memory. What finds no room there, or is too much (`allowance`), is counted: the log tells of
it, and so does the next record that is stored.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress

from structlog.typing import FilteringBoundLogger

from allsource.cluster.protocol.requests import AppendPart, AppendRequest, AppendResult
from allsource.node.audit.rate_limit import RecordLimiter
from allsource.node.audit.record import Record, fitting
from allsource.node.observe.audit import KINDS
from allsource.node.observe.log_backoff import LogBackoff
from allsource.node.requests.internal import SubmitOwn, asked
from allsource.storage.model.chunks import pack_events
from allsource.storage.model.errors import AllsourceError, NoOwner, OutcomeUnknown, Unavailable
from allsource.storage.model.expected import ANY
from allsource.storage.model.partition import AUDIT_STREAM

WAITING_MAX = 500
"""Records in memory; with 4 KiB each, 2 MB."""
PAUSE_S = 0.5
"""Between two attempts."""
TIMEOUTS_US = 10_000_000
"""The log tells of records that have waited for so long."""


class AuditTrail:
    """See the module's page. All but `start` is for the node's loop."""

    def __init__(
        self,
        node_id: str,
        submit: Callable[[], SubmitOwn | None],
        log: FilteringBoundLogger,
        *,
        steady_us: Callable[[], int],
        wall_us: Callable[[], int],
    ) -> None:
        """`submit` gives None while this node takes no part. `steady_us`: a clock that never goes back."""
        self._node_id = node_id
        self._submit = submit
        self._log = log
        self._steady_us = steady_us
        self._wall_us = wall_us
        self._allowances = {kind: RecordLimiter() for kind in KINDS}
        self._waiting: asyncio.Queue[Record] = asyncio.Queue(WAITING_MAX)
        self._missing = 0
        """Records that are left out, and of which no later one will tell yet."""
        self._untold = 0
        """Records that were taken, and of which the stream does not tell yet, one way or the other."""
        self._left_out, self._held_up = LogBackoff(steady_us), LogBackoff(steady_us)
        self._task: asyncio.Task[None] | None = None

    def take(self, kind: str, facts: Mapping[str, object]) -> None:
        """Have this stored, if there is room for it. Returns at once, and raises nothing."""
        self._untold += 1
        if self._waiting.full() or not self._allowances[kind].takes(self._steady_us() / 1_000_000):
            self._leave_out(1)
            return
        record = Record(kind, self._node_id, self._wall_us(), fitting(facts), self._missing)
        self._waiting.put_nowait(record)
        self._missing = 0

    def _leave_out(self, records: int) -> None:
        self._missing += records
        if self._left_out.holds():
            self._log.warning(
                f"records are missing in {AUDIT_STREAM}: they are in this log alone", records=self._missing
            )

    # -- life

    def start(self) -> None:
        """Begin to store what is taken."""
        self._task = asyncio.get_running_loop().create_task(self._store_for_ever(), name="audit")

    async def flush(self, timeout_s: float) -> None:
        """Return when everything is stored that was taken, or after that time."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._waiting.join()

    async def stop(self) -> None:
        """Store nothing more. The log tells how many records that leaves out."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait((self._task,))
        if self._untold:
            self._log.warning(
                f"stops before all is stored in {AUDIT_STREAM}: the rest is in this log alone",
                records=self._untold,
            )

    # -- the task

    async def _store_for_ever(self) -> None:
        while True:
            record = await self._waiting.get()
            if await self._is_stored(record):
                self._untold -= 1 + record.missing
            else:
                self._leave_out(1 + record.missing)
            self._waiting.task_done()

    async def _is_stored(self, record: Record) -> bool:
        """Store it, however long that takes; False if it is refused for good."""
        chunks = pack_events([record.event()], compress=False)
        request = AppendRequest((AppendPart(AUDIT_STREAM, ANY, chunks),))
        since_us = self._steady_us()
        while True:
            try:
                await self._append(request)
            except (Unavailable, OutcomeUnknown) as error:
                self._tell_of_waiting(since_us, error)
                await asyncio.sleep(PAUSE_S)
            except AllsourceError as error:  # such as a limit for events that is smaller than this one
                self._log.error(f"a record cannot be stored in {AUDIT_STREAM}", reason=error.message)
                return False
            else:
                return True

    async def _append(self, request: AppendRequest) -> None:
        submit = self._submit()
        if submit is None:
            raise NoOwner("this node takes no part in the cluster yet")
        await asked(submit, request, AppendResult)

    def _tell_of_waiting(self, since_us: int, error: AllsourceError) -> None:
        if self._steady_us() - since_us >= TIMEOUTS_US and self._held_up.holds():
            self._log.warning(
                f"records for {AUDIT_STREAM} wait in memory until they can be stored",
                records=1 + self._waiting.qsize(),
                reason=error.message,
            )
