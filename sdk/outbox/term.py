"""One term of a relay: from fencing the earlier ones until the first failure.

**Exactly once.** Event ids are not enough: an append of timers alone has none, and the store forgets those
of deleted events. So each append also moves two marks of its partition:

- The *fence* has the term's generation. A new term raises it in every partition, after which the store
  rejects whatever an earlier term still sends.
- One of `SLOTS` *receipts* gets the row's random number. A slot is used again only after its row has been
  deleted, so the receipts name every row that is stored and still in the table. A new term reads them after
  fencing, and deletes those rows.

A new term thereby settles every unknown outcome, and is the only way to recover from a failure. A row is
skipped only if a receipt has exactly its number, so no restore of either side can make the relay lose one.

**Order.** Rows start in the order of their ids. A row waits for those in flight that may be its causes, and
the client dates it after them. Rows of transactions that overlapped are sent together, unless they share a
partition, whose fence must move in sequence.
"""

import asyncio
import logging
import secrets
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from allsource.client.client import Client, partition_count, send_append
from allsource.client.errors import ConnectionRefused
from allsource.outbox.rows import Row, without_cancellations
from allsource.outbox.table import OutboxTable
from allsource.storage.model.appends.append import AppendRequest
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import (
    AccessDenied,
    AllsourceError,
    HistoryChanged,
    MarkRefused,
    NotOwner,
    QuotaExceeded,
    Rejected,
    TimerFired,
    Unavailable,
)
from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names.namespaces import OUTBOX_MARKS

LOG = logging.getLogger("allsource.relay")

FENCES = OUTBOX_MARKS
SLOTS = 8
"""Receipts for each partition. Every relay of an outbox must have the same number."""
_FENCED_TOGETHER = 64
_TIMEOUT_S = 5.0
_SLOWEST_BYTES_PER_S = 128 << 10
_NOT_THE_ROWS_FAULT = (Unavailable, NotOwner, MarkRefused, ConnectionRefused, HistoryChanged, QuotaExceeded)


@dataclass(slots=True)
class _Fence:
    generation: int
    sent: int
    """Counts the partition's appends over all terms. It selects the slot, and lets both marks advance."""


class Term:
    """Moves rows into the store. After any error, it must not be used again."""

    def __init__(self, client: Client, table: OutboxTable, outbox: str) -> None:
        self._client = client
        self._table = table
        self._name = fence_of(outbox)
        self._fences: dict[int, _Fence] = {}
        self._stored: dict[tuple[int, int], Row] = {}
        """The rows to delete, by partition and slot."""
        self._blocked: set[str] = set()
        """The streams of the current page that have a held row."""

    async def begin(self) -> None:
        """Fence the earlier terms, and delete the rows that they have stored."""
        receipts: list[int] = []
        partitions = range(partition_count(self._client))
        for first in partitions[::_FENCED_TOGETHER]:
            fencing = map(self._fence, partitions[first : first + _FENCED_TOGETHER])
            for found in await asyncio.gather(*fencing, return_exceptions=True):
                if isinstance(found, BaseException):
                    raise found
                receipts += found
        await self.review(filter(None, receipts))

    async def review(self, receipts: Iterable[int] = ()) -> None:
        """Delete the rows with these receipts, and report the held ones. It also releases the rows that
        wait for one that was deleted by hand."""
        if held := await self._table.recover(receipts):
            LOG.warning("held rows in the outbox: %d; `allsource outbox list URL` shows them", held)

    async def _fence(self, partition: int) -> list[int]:
        client, name = self._client, self._name
        # The random step keeps two relays that read the same generation from sharing the next one.
        generation = (await client.read_mark(partition, name)).generation + 1 + secrets.randbits(24)
        if (await client.move_marks(partition, [Mark(name, 0, generation)])).duplicate:
            raise MarkRefused(name, 0, generation)
        receipts = await asyncio.gather(*[client.read_mark(partition, f"{name}:{n}") for n in range(SLOTS)])
        self._fences[partition] = _Fence(generation, max(receipt.generation for receipt in receipts))
        return [receipt.position for receipt in receipts]

    async def relay_page(self, must_end: Callable[[], bool]) -> int:
        """Store and delete the oldest rows, and return how many were found. Once `must_end`, it only
        finishes the appends in flight."""
        rows = await self._table.page()
        self._blocked = {row.stream for row in rows if row.is_blocked}
        flights: dict[int, tuple[Row, asyncio.Task[None]]] = {}
        try:
            for row in rows:
                partition = partition_of(row.stream, len(self._fences))
                for other, (earlier, flight) in list(flights.items()):
                    if other == partition or flight.done() or not row.is_concurrent_with(earlier):
                        await flight
                        del flights[other]
                if must_end():
                    break
                if row.stream not in self._blocked:
                    flights[partition] = row, await self._start(row, partition)
            for _, flight in flights.values():
                await flight
        finally:
            for _, flight in flights.values():
                flight.cancel()
            await asyncio.gather(*[flight for _, flight in flights.values()], return_exceptions=True)
        await self._delete_stored()
        if self._blocked:
            await self._table.set_waiting(self._blocked)
        return len(rows)

    async def _start(self, row: Row, partition: int) -> asyncio.Task[None]:
        fence = self._fences[partition]
        fence.sent += 1
        slot = fence.sent % SLOTS
        if (partition, slot) in self._stored:
            await self._delete_stored()
        marks = (
            Mark(self._name, fence.sent, fence.generation),
            Mark(f"{self._name}:{slot}", row.receipt, fence.sent),
        )
        return asyncio.create_task(self._store(row, partition, slot, marks))

    async def _store(self, row: Row, partition: int, slot: int, marks: tuple[Mark, ...]) -> None:
        try:
            await self._send(
                row, row.request()._replace(marks=marks, partition=partition, compares_data=True)
            )
        except AllsourceError as error:
            if not _is_rejection(error):
                raise
            self._blocked.add(row.stream)
            await self._table.hold(row, error)
            LOG.error(
                "the store rejected row %d of the outbox, which holds back stream %r: %s [%s]. Run"
                " `allsource outbox retry URL %d` or `allsource outbox discard URL %d`",
                *(row.id, row.stream, error.message, error.code, row.id, row.id),
            )
        else:
            self._stored[partition, slot] = row

    async def _send(self, row: Row, request: AppendRequest) -> None:
        timeout_s = min(600.0, _TIMEOUT_S + len(row.content) / _SLOWEST_BYTES_PER_S)
        while True:
            try:
                await send_append(self._client, request, timeout_s)
                return
            except TimerFired as fired:
                reduced = without_cancellations(request, fired.details["names"])
                if not row.is_forced or reduced == request:
                    raise
                request = reduced

    async def _delete_stored(self) -> None:
        stored, self._stored = self._stored, {}
        if stored:
            await self._table.delete(list(stored.values()))


def fence_of(outbox: str) -> str:
    """The name of the fence of the outbox with this identity. In a namespace, the two are the same."""
    return outbox if FENCES in outbox else FENCES + outbox


def _is_rejection(error: AllsourceError) -> bool:
    """Whether the store refuses this row, and may accept others."""
    if isinstance(error, AccessDenied) and error.details.get("role") == "consume":  # of the marks
        return False
    if error.details.get("reason") == "moved":  # the relay on the cluster will store the row
        return False
    return isinstance(error, Rejected) and not isinstance(error, _NOT_THE_ROWS_FAULT)
