"""The receipts of erasures in a database, and the scavenge that one of them starts."""

import asyncio
from functools import partial

from allsource.cluster.protocol.group_reads import GroupReads
from allsource.cluster.protocol.requests import ReadReceipt
from allsource.common.receipts.deleted_labels import MoveMark, is_confirmation
from allsource.common.receipts.issuing import issue
from allsource.database.queues import Tasks
from allsource.database.store import Store
from allsource.storage.model.deletion.erasure_receipt import (
    UNSEEN_IN_POSTGRESQL,
    DataCopy,
    ErasureReceipt,
    ReceiptId,
    not_scavenged,
    with_erased_timers,
)
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.postgres.scavenging import confirmed_deletions, remaining_timers

_KIND = "database"


class Receipts:
    """Serves `ReadReceipt`. The scavenge runs in this process, and ends when the client is closed."""

    def __init__(self, store: Store, reads: GroupReads, move_mark: MoveMark, tasks: Tasks) -> None:
        self._store, self._reads, self._move_mark, self._tasks = store, reads, move_mark, tasks
        self._scavenge: asyncio.Task[object] | None = None

    async def issue(self, request: ReadReceipt) -> ErasureReceipt:
        """The receipt. Raises `InvalidRequest`, or the error of a read."""
        if not all(map(is_confirmation, request.destroyed)):
            raise InvalidRequest("a database has no removed data directories")
        files = partial(self._files, request)
        return await issue(
            self._reads,
            request.receipt_id,
            request.destroyed,
            files,
            self._move_mark,
            unseen=UNSEEN_IN_POSTGRESQL,
        )

    async def _files(self, request: ReadReceipt, covered: ReceiptId) -> list[DataCopy]:
        name, scavenge = self._store.target.description, self._scavenge
        is_running = scavenge is not None and not scavenge.done()  # it may end during the read
        if await confirmed_deletions(self._store.fetch) >= covered.deletions:
            return [DataCopy(_KIND, name)]
        if request.starts and (self._scavenge is None or self._scavenge.done()):
            self._scavenge, is_running = self._tasks.start(self._store.scavenge()), True
        if is_running or self._scavenge is not scavenge:
            return [DataCopy(_KIND, name, "its tables are being purged")]
        if scavenge is not None and not scavenge.cancelled() and (error := scavenge.exception()):
            step = "solve that, and run `allsource scavenge` as the role that owns the tables"
            return [DataCopy(_KIND, name, str(error), step)]
        if (timers := await remaining_timers(self._store.fetch)).total:
            return [with_erased_timers(_KIND, name, timers.total, ", ".join(timers.first))]
        return [not_scavenged(_KIND, name)]
