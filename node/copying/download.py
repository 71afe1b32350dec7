"""Fetches the rows of a partition from one peer, and has a worker turn them into verified tables."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from allsource.cluster.membership.space import CopySpace
from allsource.cluster.protocol.requests import OfferRows, ReadRows, RowsOffer, RowsPage
from allsource.node.copying import jobs
from allsource.node.requests.routing.forwarding import Peers
from allsource.storage.concurrency.processes import CALL_S, Workers
from allsource.storage.model.errors import AllsourceError, Corrupt, OutcomeUnknown, Unavailable
from allsource.storage.rocksdb.copying.stream import Offer

UNREACHABLE_S = 10.0
"""An attempt fails when its sender has been down or unavailable for this long."""
_RETRY_S = 0.2
_VERIFIED_PER_S_MIN = 100
"""Entries. Only a worker that hangs is slower."""


class Downloader(NamedTuple):
    """Its methods raise `AllsourceError`, or `OSError` if the sender or the worker is lost."""

    peers: Peers
    is_up: Callable[[str], bool]
    workers: Workers
    cores: asyncio.Semaphore
    """A worker holds one while it handles a page."""
    space: CopySpace
    disk_free_bytes_min: int
    """A worker fails rather than leave less. That needs a page that is far larger than it was when sent."""

    async def offer(self, sender: str, partition: int, checkpoint: str) -> Offer:
        """The sender's offer: from this checkpoint if it still has it."""
        offer = Offer.decode((await self._ask(sender, OfferRows(partition, checkpoint), RowsOffer)).offer)
        if offer.partition != partition:
            raise Corrupt(f"{sender} has offered partition {offer.partition} instead of {partition}")
        return offer

    async def fetch(self, sender: str, offer: Offer, folder: Path, report: Callable[[float], None]) -> None:
        """Fill the folder, and `report` the share that is done after each page. A page waits for disk
        space (rule 54)."""

        def read(cursor: bytes) -> asyncio.Task[RowsPage]:
            request = ReadRows(offer.partition, offer.checkpoint, cursor)
            return asyncio.create_task(self._ask(sender, request, RowsPage), name="fetching rows")

        async with self.workers.borrow() as worker:
            cursor = await worker.call(jobs.begin, folder, offer, self.disk_free_bytes_min)
            ahead = read(cursor)
            try:
                while cursor:
                    batches, cursor = await ahead
                    if cursor:
                        if not batches:
                            raise Corrupt(f"{sender} has sent an empty page before the last one")
                        ahead = read(cursor)
                    await self._await_space(offer.partition, sum(map(len, batches)))
                    async with self.cores:
                        report(await worker.call(jobs.add_page, folder, batches))
            finally:
                ahead.cancel()
                self.space.forget(offer.partition)
            timeout_s = CALL_S + offer.last_index / _VERIFIED_PER_S_MIN
            await worker.call(jobs.finish, folder, timeout_s=timeout_s)

    async def _await_space(self, partition: int, size: int) -> None:
        """A copy that already waits goes first, because it may only lack the space for its last step."""
        while self.space.shortage() or not self.space.admits(partition, size):  # noqa: ASYNC110
            await asyncio.sleep(_RETRY_S)

    async def _ask[Result](self, sender: str, request: OfferRows | ReadRows, kind: type[Result]) -> Result:
        loop = asyncio.get_running_loop()
        end, failures = loop.time() + CALL_S, 0
        response: asyncio.Future[object] | None = None
        while failures * _RETRY_S < UNREACHABLE_S and loop.time() < end:
            if response is None:
                response = loop.create_future()
                self.peers.request(sender, request, int(CALL_S * 1000), response.set_result)
            await asyncio.wait([response], timeout=_RETRY_S)
            if not response.done():
                failures += not self.is_up(sender)
            elif isinstance(result := response.result(), kind):
                return result
            elif isinstance(result, Unavailable | OutcomeUnknown):
                response, failures = None, failures + 1
                await asyncio.sleep(_RETRY_S)
            else:
                raise result if isinstance(result, AllsourceError) else Corrupt(f"{sender} sent no rows")
        raise OSError(f"{sender} does not respond")
