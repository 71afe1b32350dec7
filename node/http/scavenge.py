"""`/v1/scavenge`: start a complete scavenge of this node, and follow it.

A request concerns only the node that receives it, and is never forwarded.
"""

from __future__ import annotations

from typing import Annotated, Any, Protocol, TypedDict

import msgspec
from aiohttp import web
from msgspec import Meta

from allsource.node.http.auditing import audited
from allsource.node.http.bodies import read_body
from allsource.node.http.callers import caller_of
from allsource.node.http.queries import Query
from allsource.node.http.responses import respond
from allsource.node.http.shapes import CheckpointFacts
from allsource.node.observe.audit import Audit

BODY_BYTES_MAX = 1 << 10


class StartScavenge(msgspec.Struct, forbid_unknown_fields=True):
    """A scavenge has no options. The body may be left out."""


class ScavengeReport(TypedDict):
    """The state of scavenging on the responding node."""

    node: str
    state: Annotated[str, Meta(extra_json_schema={"enum": ["idle", "waiting", "rewriting", "purging"]})]
    requested: Annotated[int, Meta(description="The id of the newest request; 0 after a restart.")]
    finished: Annotated[int, Meta(description="The requests up to this id have ended.")]
    problems: Annotated[list[str], Meta(description="Why the last finished request is incomplete.")]
    pending_deletions: Annotated[int, Meta(description="Deletions whose data is still in the log.")]
    rewritten_entries: Annotated[int, Meta(description="Since the node started.")]
    removed_bytes: Annotated[int, Meta(description="Since the node started.")]
    purged_at: Annotated[int, Meta(description="Unix time of the last complete purge; 0 if none.")]
    checkpoints: Annotated[list[CheckpointFacts], Meta(description="Those that may hold deleted data.")]


class Scavenging(Protocol):
    """What these routes need from the node; `node.scavenging` implements it."""

    async def start(self) -> dict[str, Any]: ...

    async def report(self) -> dict[str, Any]: ...


def scavenge_routes(scavenging: Scavenging, audit: Audit) -> list[web.RouteDef]:
    """The routes."""

    async def start(request: web.Request) -> web.Response:
        Query(request)
        if request.body_exists:
            (await read_body(request, BODY_BYTES_MAX)).decoded(StartScavenge)
        caller_of(request).check_again()
        return respond(request, await audited(audit, request, "scavenge", scavenging.start()), 202)

    async def report(request: web.Request) -> web.Response:
        Query(request)
        return respond(request, await scavenging.report())

    return [web.post("/v1/scavenge", start), web.get("/v1/scavenge", report)]
