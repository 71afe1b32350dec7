"""The routes that say whether an erasure is complete."""

from typing import Annotated, NotRequired, TypedDict

import msgspec
from aiohttp import web
from msgspec import Meta

from allsource.cluster.protocol.requests import ErasureReceipt, ReadReceipt
from allsource.node.http.bodies import read_body
from allsource.node.http.labels import LimitingPrefixes, prefixes_in
from allsource.node.http.operations import APPENDS, NEEDS_LEADER, Operation, Parameter, Returns
from allsource.node.http.queries import TIMEOUTS, Query
from allsource.node.http.responses import respond
from allsource.node.http.submission import ServiceRoutes
from allsource.storage.model.deletion.erasure_receipt import ReceiptId, receipt_json

BODY_BYTES_MAX = 16 << 10
_ID = "The `id` of an earlier receipt. Without it, the receipt covers all erasures so far."
_NEEDS_DELETE = "If the cluster has a users file, this requires the role `delete` on any stream."


class ReceiptCopy(TypedDict):
    """A place that may hold erased data."""

    kind: Annotated[
        str, Meta(description="`replicas`, `database`, `checkpoint`, `directory`, `read_model`, `group`.")
    ]
    name: str
    clear: bool
    problem: Annotated[str, Meta(description="Why it may still hold the data; empty if it is clear.")]
    next_step: Annotated[str, Meta(description="What to do; empty if it is clear, or in progress.")]


class Receipt(TypedDict):
    """What is left of the data that was deleted or erased up to a time."""

    id: Annotated[str, Meta(description="Pass it to ask about the same erasures again.")]
    until: Annotated[str | None, Meta(description="The time of the newest erasure that it covers.")]
    complete: Annotated[bool, Meta(description="Whether all `copies` are clear.")]
    copies: list[ReceiptCopy]
    unseen: Annotated[list[str], Meta(description="The kinds of copies that the store cannot see.")]
    namespaces: NotRequired[
        Annotated[list[str], Meta(description="Those that it covers, if not all streams.")]
    ]


class CompleteErasures(msgspec.Struct, forbid_unknown_fields=True):
    """The body may be left out."""

    id: Annotated[str, Meta(description=_ID)] | msgspec.UnsetType = msgspec.UNSET
    destroyed: Annotated[
        list[str], Meta(description="The copies that no longer exist, as the receipt's steps name them.")
    ] = []
    prefixes: LimitingPrefixes | msgspec.UnsetType = msgspec.UNSET


class ErasureReceiptRoutes(ServiceRoutes):
    """The handlers."""

    @Operation(
        "POST /v1/erasures/receipt",
        "completeErasures",
        {200: Returns("The receipt.", Receipt)},
        errors=APPENDS,
        parameters=TIMEOUTS,
        body=CompleteErasures,
        example={},
        requires_body=False,
        note=_NEEDS_DELETE,
    )
    async def complete(self, request: web.Request) -> web.Response:
        """Start removing the bytes of erased data, and read the receipt.

        It starts a scavenge unless one has confirmed these erasures, and does not wait for it.
        """
        body = CompleteErasures()
        if request.body_exists:
            body = (await read_body(request, BODY_BYTES_MAX)).decoded(CompleteErasures)
        receipt_id = "" if body.id is msgspec.UNSET else str(ReceiptId.parse(body.id))
        return await self._respond(
            request, ReadReceipt(receipt_id, True, tuple(body.destroyed), prefixes_in(body.prefixes))
        )

    @Operation(
        "GET /v1/erasures/receipt",
        "readErasureReceipt",
        {200: Returns("The receipt.", Receipt)},
        errors=NEEDS_LEADER,
        parameters=(Parameter("id", "query", _ID, {"type": "string", "minLength": 1}), *TIMEOUTS),
        note=_NEEDS_DELETE,
    )
    async def read(self, request: web.Request) -> web.Response:
        """Read whether the erasures are complete: each copy of their data is clear, or has a problem."""
        given = Query(request).optional("id")
        return await self._respond(
            request, ReadReceipt("" if given is None else str(ReceiptId.parse(given)))
        )

    async def _respond(self, request: web.Request, asked: ReadReceipt) -> web.Response:
        return respond(request, receipt_json(await self.call(request, asked, ErasureReceipt)))
