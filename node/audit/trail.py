"""Appends audit records to the stream `$audit` in the background.

`take` only queues a record. A task appends the records one at a time through the normal write path, and
retries each with the same event id until it is committed. Without a quorum, records wait in memory. Records
that exceed the queue or the rate limit are dropped; the log and the next stored record report how many.

One command can delete thousands of streams. Those records have their own, larger queue, and are appended
in batches.

A record's event type is `ActDone`, `ActFailed` or `TurnedAway`, and its data is a JSON object::

    at        the time, by the clock of the recording node
    node      the recording node
    who       the user, or the secret that was presented; "(nobody)" without authentication
    address   the caller's address; empty for the node's own actions
    what      such as "remove n3", "make checkpoint daily", "ask over HTTP"
    result    "done", the error code, or what was wrong with the credential
    times     for `TurnedAway`: the rejections since that address's previous record
    missing   if any: how many earlier records of this node are only in its log

An action may add fields, such as `users`: the users that a reloaded file adds, removes and changes.
A deletion adds `operation`, `stream`, and one of `before`, `forever` and `versions`.

Each kind of record has a rate limit, so that rejected requests cannot fill a disk. The limit is a burst of
`AT_ONCE` plus one per `EVERY_S`: 2,980 records of each kind a day, or 8,940 in all. A record takes about
400 bytes and at most 4 KiB, so a node under constant attack adds about 4 MB a day to every node's store.
Failed deletions have a limit of their own, so that they cannot crowd out other records. Successful ones
have none, because each is an authorized write anyway.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import msgspec
from structlog.typing import FilteringBoundLogger

from allsource.cluster.budgets.rate import TokenBucket
from allsource.cluster.protocol.requests import AppendPart, AppendRequest, AppendResult
from allsource.node.observe.audit import DONE, KINDS
from allsource.node.observe.log_backoff import LogBackoff
from allsource.node.requests.internal import SubmitSystem, call
from allsource.storage.concurrency.event_loop import keep_running
from allsource.storage.model.chunks import pack_events
from allsource.storage.model.errors import AllsourceError, NoOwner, OutcomeUnknown, Unavailable
from allsource.storage.model.events import NewEvent
from allsource.storage.model.expected import ANY
from allsource.storage.model.partition import AUDIT_STREAM
from allsource.storage.model.printable import printable
from allsource.storage.model.times import rfc3339

WAITING_MAX = 500
"""The queue's capacity: at most 2 MB, at 4 KiB per record."""
DELETIONS_WAITING_MAX = 50_000
"""The capacity of the queue of successful deletions."""
DELETIONS_AT_ONCE = 100
PAUSE_S = 0.5
"""The delay between two attempts."""
WARN_AFTER_US = 10_000_000
"""Records that have waited this long are reported in the log."""

TEXT_BYTES_MAX = 300
"""The limit for each string. The log line has the full text."""

AT_ONCE = 100
"""The largest burst of records."""
EVERY_S = 30.0
"""The time after which one more record is allowed."""


class AuditRecord(NamedTuple):
    """An audit event to be stored. `fields` holds the fields besides node and time, after `fitting`."""

    kind: str
    node: str
    at_us: int
    fields: Mapping[str, object]
    missing: int = 0
    """Earlier records that were dropped."""

    @property
    def is_deletion(self) -> bool:
        """Whether it records a truncation, deletion or erasure, an attempt at one, or a receipt."""
        return "operation" in self.fields and ("stream" in self.fields or "receipt" in self.fields)

    def event(self) -> NewEvent:
        """The event, with a new id."""
        data = {"at": rfc3339(self.at_us), "node": self.node, **self.fields}
        if self.missing:
            data["missing"] = self.missing
        return NewEvent(self.kind, msgspec.json.encode(data))


def fitting(fields: Mapping[str, object]) -> dict[str, object]:
    """The fields, with strings made printable and truncated to `TEXT_BYTES_MAX`."""
    return {key: _cut(value) if isinstance(value, str) else value for key, value in fields.items()}


def _cut(text: str) -> str:
    return printable(text[:TEXT_BYTES_MAX]).encode()[:TEXT_BYTES_MAX].decode(errors="ignore")


def record_limiter(now_us: int) -> TokenBucket:
    """The rate limiter for one kind of record. The last record of a burst is its debt."""
    return TokenBucket(1 / EVERY_S, now_us, int((AT_ONCE - 1) * EVERY_S * 1_000_000))


class AuditTrail:
    """The queue of audit records and the task that stores them. Use it on the node's event loop."""

    def __init__(
        self,
        node_id: str,
        submit: Callable[[], SubmitSystem | None],
        log: FilteringBoundLogger,
        *,
        steady_us: Callable[[], int],
        wall_us: Callable[[], int],
    ) -> None:
        """`submit` returns None until this node has joined. `steady_us` is a monotonic clock."""
        self._node_id = node_id
        self._submit = submit
        self._log = log
        self._steady_us = steady_us
        self._wall_us = wall_us
        self._limiters = {
            (kind, deletes): record_limiter(steady_us()) for kind in KINDS for deletes in (False, True)
        }
        self._waiting: asyncio.Queue[AuditRecord] = asyncio.Queue(WAITING_MAX)
        self._deletions: asyncio.Queue[AuditRecord] = asyncio.Queue(DELETIONS_WAITING_MAX)
        self._missing = 0
        """Dropped records that no queued record reports yet."""
        self._unreported = 0
        """Records taken that are neither stored nor reported as missing in the stream yet."""
        self._left_out, self._held_up = LogBackoff(steady_us), LogBackoff(steady_us)
        self._tasks: list[asyncio.Task[None]] = []

    def take(self, kind: str, fields: Mapping[str, object]) -> None:
        """Queue a record, or drop it if it exceeds a limit. Never blocks or raises."""
        self._unreported += 1
        record = AuditRecord(kind, self._node_id, self._wall_us(), fitting(fields), self._missing)
        is_unlimited = kind == DONE and record.is_deletion
        queue = self._deletions if is_unlimited else self._waiting
        limiter = self._limiters[kind, record.is_deletion]
        if queue.full() or not (is_unlimited or limiter.takes(self._steady_us())):
            self._leave_out(1)
            return
        queue.put_nowait(record)
        self._missing = 0

    def _leave_out(self, records: int) -> None:
        self._missing += records
        if self._left_out.holds():
            self._log.warning(
                f"records are missing in {AUDIT_STREAM}: they appear only in this log",
                records=self._missing,
            )

    # -- lifecycle

    def start(self) -> None:
        """Start storing queued records."""
        for queue, at_once in ((self._waiting, 1), (self._deletions, DELETIONS_AT_ONCE)):
            storing = keep_running(partial(self._store_forever, queue, at_once), "storing the audit log")
            self._tasks.append(asyncio.get_running_loop().create_task(storing, name="audit"))

    async def flush(self, timeout_s: float) -> None:
        """Wait until every queued record is stored, or until the timeout."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._waiting.join()
                await self._deletions.join()

    async def stop(self) -> None:
        """Stop storing, and log how many records remain unstored."""
        for task in self._tasks:
            task.cancel()
            await asyncio.wait((task,))
        if self._unreported:
            self._log.warning(
                f"stopping before all records are stored in {AUDIT_STREAM}: the rest appear only in this "
                "log",
                records=self._unreported,
            )

    # -- the task

    async def _store_forever(self, queue: asyncio.Queue[AuditRecord], at_once: int) -> None:
        while True:
            records = [await queue.get()]
            while len(records) < at_once and not queue.empty():
                records.append(queue.get_nowait())
            count = sum(1 + record.missing for record in records)
            try:
                if await self._are_stored(records):
                    self._unreported -= count
                else:
                    self._leave_out(count)
            except Exception:
                self._leave_out(count)
                raise
            finally:
                for _ in records:
                    queue.task_done()

    async def _are_stored(self, records: Sequence[AuditRecord]) -> bool:
        """Store records, retrying without limit. Returns False if they are rejected permanently."""
        chunks = pack_events([record.event() for record in records], compress=False)
        request = AppendRequest((AppendPart(AUDIT_STREAM, ANY, chunks),))
        since_us = self._steady_us()
        while True:
            try:
                await self._append(request)
            except (Unavailable, OutcomeUnknown) as error:
                self._warn_of_delay(since_us, error)
                await asyncio.sleep(PAUSE_S)
            except AllsourceError as error:  # for example, the record exceeds the event size limit
                if len(records) > 1:  # the limits of an append may be lower than a batch
                    stored = [await self._are_stored([record]) for record in records]
                    return all(stored)
                self._log.error(f"a record cannot be stored in {AUDIT_STREAM}", reason=error.message)
                return False
            else:
                return True

    async def _append(self, request: AppendRequest) -> None:
        submit = self._submit()
        if submit is None:
            raise NoOwner("this node has not joined the cluster yet")
        await call(submit, request, AppendResult)

    def _warn_of_delay(self, since_us: int, error: AllsourceError) -> None:
        if self._steady_us() - since_us >= WARN_AFTER_US and self._held_up.holds():
            self._log.warning(
                f"records for {AUDIT_STREAM} wait in memory until they can be stored",
                records=1 + self._waiting.qsize() + self._deletions.qsize(),
                reason=error.message,
            )
