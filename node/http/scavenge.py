"""`/v1/scavenge`: start a complete scavenge of this node, and follow it.

A request concerns only the node that receives it, and is never forwarded.
"""

from dataclasses import dataclass
from typing import Annotated, NotRequired, TypedDict

import msgspec
from aiohttp import web
from msgspec import Meta

from allsource.node.checkpoints import ScavengeControl
from allsource.node.http.bodies import read_body
from allsource.node.http.callers import audited, caller_of
from allsource.node.http.operations import NEEDS_LEADER, Operation, Parameter, Returns
from allsource.node.http.queries import Query
from allsource.node.http.responses import respond
from allsource.node.http.shapes import CheckpointFacts
from allsource.node.observe.audit import Audit
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.deletion.erasure_scope import ErasureScope
from allsource.storage.model.errors import DiskFull, OutcomeUnknown

BODY_BYTES_MAX = 256 << 10
_WITHIN = "Nodes set it for the receipt of a namespace's user: a digest of the streams that it may delete."


class ScavengeScope(msgspec.Struct, forbid_unknown_fields=True):
    """The streams of a limited receipt, by their names or by prefixes."""

    streams: tuple[str, ...]
    prefixes: tuple[str, ...]


class StartScavenge(msgspec.Struct, forbid_unknown_fields=True):
    """The body may be left out."""

    covers: Annotated[
        int,
        Meta(ge=0, le=NUMBER_MAX, description="The lowest `prepared` of an earlier request to all nodes."),
    ] = 0
    within: Annotated[str, Meta(description=_WITHIN)] = ""
    scope: (
        Annotated[ScavengeScope, Meta(description="Nodes set it if `within` is that of no user.")]
        | msgspec.UnsetType
    ) = msgspec.UNSET


class StoreCopy(TypedDict):
    """A copy of the store in the data directory."""

    name: Annotated[str, Meta(description="That of the checkpoint; empty if it is not a complete one.")]
    path: str
    covers: int


class ScavengeReport(TypedDict):
    """The state of scavenging on the responding node."""

    node: str
    release: Annotated[str, Meta(description="The version of allsource that it runs.")]
    state: Annotated[str, Meta(extra_json_schema={"enum": ["idle", "waiting", "rewriting", "purging"]})]
    requested: Annotated[int, Meta(description="The id of the newest request; 0 after a restart.")]
    finished: Annotated[int, Meta(description="The requests up to this id have ended.")]
    problems: Annotated[list[str], Meta(description="Why the last finished request is incomplete.")]
    erased_timers: Annotated[int, Meta(description="Pending timers that keep a receipt incomplete.")]
    first_erased_timers: NotRequired[Annotated[list[str], Meta(description="Only with `within`.")]]
    pending_deletions: Annotated[int, Meta(description="Deletions whose data is still in the log.")]
    rewritten_entries: Annotated[int, Meta(description="Since the node started.")]
    removed_bytes: Annotated[int, Meta(description="Since the node started.")]
    purged_at: Annotated[int, Meta(description="Unix time of the last complete purge; 0 if none.")]
    may_hold_deleted: Annotated[bool, Meta(description="Whether that purge leaves out a known deletion.")]
    checkpoints: Annotated[list[CheckpointFacts], Meta(description="Those that may hold deleted data.")]
    covers: Annotated[int, Meta(description="The number of deletions that a receipt counts as removed.")]
    copies: list[StoreCopy]
    prepared: NotRequired[Annotated[int, Meta(description="Only in the response to a start.")]]


@dataclass
class ScavengeRoutes:
    """The handlers."""

    scavenging: ScavengeControl
    audit: Audit

    @Operation(
        "POST /v1/scavenge",
        "startScavenge",
        {202: Returns("The scavenge has started.", ScavengeReport)},
        errors=(*NEEDS_LEADER, DiskFull, OutcomeUnknown),
        body=StartScavenge,
        example={},
        requires_body=False,
        role="admin",
    )
    async def start(self, request: web.Request) -> web.Response:
        """Start removing all deleted data from this node's files.

        The node first applies the retention policies to the partitions that it leads. `allsource scavenge`
        sends this request to all nodes.
        """
        body = StartScavenge()
        if request.body_exists:
            body = (await read_body(request, BODY_BYTES_MAX)).decoded(StartScavenge)
        scope = ErasureScope((), body.scope.streams, body.scope.prefixes) if body.scope else None
        caller_of(request).check_again()
        return respond(
            request,
            await audited(
                self.audit,
                request,
                "scavenge",
                self.scavenging.start(body.covers, body.within, scope),
            ),
            202,
        )

    @Operation(
        "GET /v1/scavenge",
        "readScavenge",
        {200: Returns("The report.", ScavengeReport)},
        errors=NEEDS_LEADER,
        parameters=(Parameter("within", "query", _WITHIN, {"type": "string"}),),
        role="admin",
    )
    async def report(self, request: web.Request) -> web.Response:
        """Read the state of scavenging on this node.

        A scavenge has ended when `finished` has reached the `requested` of its response. It is complete if
        `problems` is empty.
        """
        return respond(request, await self.scavenging.report(Query(request).optional("within") or ""))
