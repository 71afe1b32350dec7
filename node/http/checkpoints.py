"""`/v1/checkpoints` and `/v1/cut`: create, list and remove this node's checkpoints.

::

    POST /v1/cut {"hold": true}
        200 {"node", "commit_indexes": [index or null, ...]}; see `node.cut`
    POST /v1/checkpoints {"name": "before-upgrade", "cut"?: [index, ...]}
        201 {"name", "node", "path", "taken", "size_bytes"}
        400 invalid name · 409 the name exists, or too many checkpoints · 501 unsupported by the backend
        503 the disk is nearly full, or another checkpoint is in progress
        500 "checkpoint_failed": it could not be created, and nothing of it remains
    GET  /v1/checkpoints
        200 {"node", "checkpoints": [...]}; "taken" is null for one that was opened as a repository
    DELETE /v1/checkpoints/{name}
        200 the removed checkpoint · 404 not found
        500 "checkpoint_failed": it is in use, or is no longer a checkpoint

A request concerns only the node that receives it, and is never forwarded.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, Protocol

import msgspec
from aiohttp import web

from allsource.node.http import schemas
from allsource.node.http.auditing import audited
from allsource.node.http.bodies import read_body
from allsource.node.http.callers import caller_of
from allsource.node.http.queries import Query
from allsource.node.http.responses import respond
from allsource.node.observe.audit import Audit
from allsource.storage.model.entry import NUMBERS_END

BODY_BYTES_MAX = 32 << 10
"""Enough for a name and a cut of 1024 partitions."""

_Name = Annotated[
    str,
    msgspec.Meta(
        description="The name of the checkpoint's directory.", extra_json_schema=schemas.CHECKPOINT
    ),
]
_Cut = Annotated[
    list[Annotated[int, msgspec.Meta(ge=1, lt=NUMBERS_END)]],
    msgspec.Meta(description="The commit index of each partition at one instant. Restore ends there."),
]


class CheckpointName(msgspec.Struct, forbid_unknown_fields=True):
    """The name of a new checkpoint, and the consistent cut that it belongs to."""

    name: _Name
    cut: _Cut | msgspec.UnsetType = msgspec.UNSET


class ReadCut(msgspec.Struct, forbid_unknown_fields=True):
    """Whether to hold appends before the commit indexes are read, or to release them afterwards."""

    hold: bool


class Checkpoints(Protocol):
    """What these routes need from the node; `node.checkpoints` implements it."""

    async def commit_indexes(self, *, hold: bool) -> dict[str, Any]: ...

    async def make(self, name: str, cut: Sequence[int] | None) -> dict[str, Any]: ...

    async def listed(self) -> dict[str, Any]: ...

    async def remove(self, name: str) -> dict[str, Any]: ...


def checkpoint_routes(checkpoints: Checkpoints, audit: Audit) -> list[web.RouteDef]:
    """The routes."""

    async def cut(request: web.Request) -> web.Response:
        Query(request)
        body = await read_body(request, BODY_BYTES_MAX)
        caller_of(request).check_again()
        return respond(request, await checkpoints.commit_indexes(hold=body.decoded(ReadCut).hold))

    async def make(request: web.Request) -> web.Response:
        Query(request)
        body = await read_body(request, BODY_BYTES_MAX)
        caller_of(request).check_again()
        asked = body.decoded(CheckpointName)
        making = checkpoints.make(asked.name, None if asked.cut is msgspec.UNSET else asked.cut)
        made = audited(audit, request, f"make checkpoint {asked.name[:80]}", making)
        return respond(request, await made, 201)

    async def listed(request: web.Request) -> web.Response:
        Query(request)
        return respond(request, await checkpoints.listed())

    async def remove(request: web.Request) -> web.Response:
        Query(request)
        name = request.match_info["name"]
        removed = audited(audit, request, f"remove checkpoint {name}", checkpoints.remove(name))
        return respond(request, await removed)

    return [
        web.post("/v1/cut", cut),
        web.post("/v1/checkpoints", make),
        web.get("/v1/checkpoints", listed),
        web.delete("/v1/checkpoints/{name:[^/]+}", remove),
    ]
