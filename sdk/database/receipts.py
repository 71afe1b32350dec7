"""The receipts of erasures in a store without nodes, and the scavenge that one of them starts."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Protocol

from allsource.client.arguments import route_of
from allsource.client.calls import Call
from allsource.cluster.protocol.group_reads import GroupReads
from allsource.cluster.protocol.requests import (
    AppendRequest,
    DescribeCluster,
    ReadReceipt,
    ReadRequest,
    Result,
)
from allsource.common.receipts.deleted_labels import is_confirmation
from allsource.common.receipts.issuing import issue
from allsource.storage.concurrency.tasks import Tasks
from allsource.storage.model.deletion.erasure_receipt import (
    DataCopy,
    ErasedTimers,
    ErasureReceipt,
    ReceiptId,
    not_scavenged,
    with_erased_timers,
)
from allsource.storage.model.errors import InvalidRequest

_KIND = "database"


class ConfirmingStore(Protocol):
    """A store whose `scavenge` confirms its deletions (rule 143), unless some timers remain."""

    description: str
    after_failed_scavenge: str
    """The next step in a receipt."""

    @property
    def partition_count(self) -> int: ...

    async def scavenge(self) -> object: ...

    async def confirmed_deletions(self) -> int: ...

    async def remaining_timers(self) -> ErasedTimers: ...


class Receipts:
    """Serves `ReadReceipt`. The scavenge runs in this process, and ends when the client is closed."""

    def __init__(
        self,
        store: ConfirmingStore,
        read: Callable[[Call], Awaitable[Result]],
        append: Callable[[AppendRequest, int], Awaitable[object]],
        tasks: Tasks,
        unseen: Sequence[str] = (),
    ) -> None:
        """`read` and `append` make one attempt, because the receipt has the deadline and the retries."""
        self._store, self._read, self._append = store, read, append
        self._tasks, self._unseen = tasks, unseen
        self._scavenge: asyncio.Task[object] | None = None

    async def issue(self, request: ReadReceipt) -> ErasureReceipt:
        """The receipt. Raises `InvalidRequest`, or the error of a read."""
        if not all(map(is_confirmation, request.destroyed)):
            raise InvalidRequest("a database has no removed data directories")
        if request.prefixes:
            raise InvalidRequest("only a cluster limits a receipt to some streams; leave out the prefix")
        covered = ReceiptId.parse(request.receipt_id) if request.receipt_id else None
        reads, files = GroupReads(self._ask, self._store.partition_count), partial(self._files, request)
        return await issue(reads, covered, request.destroyed, files, self._move_marks, unseen=self._unseen)

    async def _ask(self, read: ReadRequest | DescribeCluster) -> Result:
        loop, (partition, _) = asyncio.get_running_loop(), route_of(read, self._store.partition_count)
        return await self._read(Call(0, read, partition, False, 0, loop.time(), loop.create_future()))

    async def _move_marks(self, request: AppendRequest) -> None:
        """It is safe to repeat."""
        await self._append(request, request.partition)

    async def _files(self, request: ReadReceipt, covered: ReceiptId) -> list[DataCopy]:
        store, name, scavenge = self._store, self._store.description, self._scavenge
        is_running = scavenge is not None and not scavenge.done()  # it may end during the read
        if await store.confirmed_deletions() >= covered.deletions:
            return [DataCopy(_KIND, name)]
        if request.starts and (self._scavenge is None or self._scavenge.done()):
            self._scavenge, is_running = self._tasks.start(store.scavenge()), True
        if is_running or self._scavenge is not scavenge:
            return [DataCopy(_KIND, name, "its files are being purged")]
        if scavenge is not None and not scavenge.cancelled() and (error := scavenge.exception()):
            return [DataCopy(_KIND, name, str(error), store.after_failed_scavenge)]
        if (timers := await store.remaining_timers()).total:
            return [with_erased_timers(_KIND, name, timers.total, ", ".join(timers.first))]
        return [not_scavenged(_KIND, name)]
