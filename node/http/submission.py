"""Submits the requests of HTTP callers to the service, and charges their pages to the memory budget."""

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from aiohttp import web

from allsource.cluster.protocol.requests import (
    AppendRequest,
    AppendResult,
    ClusterView,
    ErasureReceipt,
    FoundPage,
    MarkState,
    PartitionPage,
    Request,
    Result,
    StreamPage,
    StreamsPage,
    TagPage,
    TimersPage,
)
from allsource.config.schema import Limits
from allsource.node.admission.authorization import refusal
from allsource.node.admission.pipeline import Admission, PortService
from allsource.node.http.appends import first_event_id
from allsource.node.http.callers import admission_of, caller_of
from allsource.node.http.clock import advance_clock, clock_in
from allsource.node.http.connection_context import connection_context_of
from allsource.node.http.idempotency import STANDARD_KEY_HEADER
from allsource.node.http.identity import Identity
from allsource.node.http.queries import Query
from allsource.node.http.receipts import ReceiptSlot, ids_key
from allsource.node.requests.internal import PendingResult, SubmitSystem, within
from allsource.node.requests.write.oversized import first_id_of
from allsource.storage.model.appends.append import partition_of_append
from allsource.storage.model.appends.receipts import Outcome, Receipt
from allsource.storage.model.appends.stored_ids import IdsPage
from allsource.storage.model.clock import newest_timestamp, with_after
from allsource.storage.model.errors import AllsourceError, Overloaded

EVENT_ENVELOPE_BYTES = 300
"""Response bytes per event, besides its data."""

Page = StreamPage | PartitionPage | TagPage | FoundPage


@dataclass
class ServiceRoutes:
    """The base of the routes that call the service. `partitions` is the cluster's number of partitions."""

    service: PortService
    limits: Limits
    partitions: int
    admission: Admission

    async def call[
        R: (
            AppendResult,
            StreamPage,
            PartitionPage,
            TagPage,
            FoundPage,
            MarkState,
            StreamsPage,
            TimersPage,
            IdsPage,
            ClusterView,
            ErasureReceipt,
        )
    ](self, request: web.Request, asked: Request, kind: type[R], within_ms: int = 0) -> R:
        """Authorize and submit a request, and return its result. `within_ms` is the time left after earlier
        requests."""
        caller, seen_us = caller_of(request), clock_in(request)
        if seen_us and isinstance(asked, AppendRequest):
            asked = with_after(asked, seen_us)
        pending = PendingResult()
        context = connection_context_of(request)

        def reply(outcome: Result | AllsourceError) -> None:
            if isinstance(outcome, Page) and not context.hold_page(size_of(outcome)):
                outcome = Overloaded(
                    "too many responses are waiting to be read by clients; try again later"
                )
            pending.reply(outcome)

        timeout_ms = within_ms or Query(request).timeout_ms(self.limits)
        admission = admission_of(request, self.admission, self.service)
        await admission.submit(asked, timeout_ms, reply, check_again=caller.check_again)
        await pending.future
        if not isinstance(asked, AppendRequest):  # an append has taken effect, so report its outcome
            caller.check_again()
        result = await pending.result(kind)
        advance_clock(request, max(seen_us, newest_timestamp(result)))
        return result

    async def bind_key(self, request: web.Request, identity: Identity | None, asked: AppendRequest) -> None:
        """Raise `EventIdConflict` if the request's `Idempotency-Key` came with another first id before. The
        store knows an append only by its ids, so it would take that for a new one. Our own programs keep
        their ids, and send the other header, which saves this write."""
        if identity is None or STANDARD_KEY_HEADER not in request.headers:
            return
        first_id = first_id_of(asked)
        if first_id in (b"", first_event_id(identity)) or refusal(caller_of(request).user, asked):
            return
        partition = partition_of_append(asked, self.partitions)
        slot = ReceiptSlot(self.own_submit(self.timer(request)), partition, ids_key(identity, first_id))
        await slot.store(Receipt(Outcome.COMPLETE))

    def timer(self, request: web.Request) -> Callable[[], int]:
        """A function that returns what is left of the request's timeout, in milliseconds."""
        clock = asyncio.get_running_loop().time
        ends = clock() + Query(request).timeout_ms(self.limits) / 1000
        return lambda: max(1, int(1000 * (ends - clock())))

    def rounds(self, request: web.Request, most: int) -> Iterator[int]:
        """Number the rounds of reads for a page that may end early. None begins after half of the timeout,
        because its failure would discard the progress of the others."""
        left_ms = self.timer(request)
        half_ms = left_ms() // 2
        for number in range(most):
            yield number
            if left_ms() <= half_ms:
                return

    def own_submit(self, left_ms: Callable[[], int]) -> SubmitSystem:
        """Submits the node's own requests, each within the time that is then left."""
        return lambda request, **options: within(self.service.submit, left_ms())(request, **options)


def effort_of(page: Page) -> int:
    """The cost of rendering the page, as the number of body bytes that take as long to parse."""
    return size_of(page) // 4


def size_of(page: Page) -> int:
    """Estimate the memory of a page and its response: each chunk unpacked and again as JSON, plus each
    event's other fields."""
    size = 0
    for piece in page.slices:
        size += 2 * max(piece.chunk.raw_size, len(piece.chunk.data)) + EVENT_ENVELOPE_BYTES * piece.take
    return size
