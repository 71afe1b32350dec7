"""`/v1/checkpoints` and `/v1/cut`: create, list and remove this node's checkpoints.

A request concerns only the node that receives it, and is never forwarded.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

import msgspec
from aiohttp import web

from allsource.node.http import schemas, shapes
from allsource.node.http.bodies import read_body
from allsource.node.http.callers import audited, caller_of
from allsource.node.http.operations import Operation, Parameter, Returns
from allsource.node.http.responses import respond
from allsource.node.observe.audit import Audit
from allsource.storage.files.checkpoint import CheckpointExists, CheckpointFailed, TooManyCheckpoints
from allsource.storage.model.entry import NUMBERS_END
from allsource.storage.model.errors import CheckpointsUnsupported, DiskFull, NotFound

if TYPE_CHECKING:  # `allsource backup` imports this module, and needs no replica
    from allsource.node.checkpoints import Checkpoints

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


_NAME = Parameter("name", "path", "The checkpoint's name.", schemas.CHECKPOINT, "monday")
_MONDAY = {
    "name": "monday",
    "node": "n1",
    "path": "/var/lib/allsource/n1/checkpoints/monday",
    "taken": "2026-11-24T14:11:41+00:00",
    "size_bytes": 43589,
}


@dataclass
class CheckpointRoutes:
    """The handlers."""

    checkpoints: Checkpoints
    audit: Audit

    @Operation(
        "POST /v1/cut",
        "readCommitIndexes",
        {200: Returns("Each index is confirmed by a quorum.", shapes.CommitIndexes)},
        errors=(CheckpointsUnsupported,),
        body=ReadCut,
        example={"hold": False},
        role="ops",
    )
    async def cut(self, request: web.Request) -> web.Response:
        """Read the commit indexes of the partitions that this node leads, for a consistent cut.

        With `hold`, the node first holds new appends, for one second at most. Without it, the node releases
        them afterwards. `allsource checkpoint` sends both requests to all nodes.
        """
        body = await read_body(request, BODY_BYTES_MAX)
        caller_of(request).check_again()
        return respond(request, await self.checkpoints.commit_indexes(hold=body.decoded(ReadCut).hold))

    @Operation(
        "POST /v1/checkpoints",
        "makeCheckpoint",
        {201: Returns("The checkpoint was created.", shapes.CheckpointFacts, _MONDAY)},
        errors=(CheckpointExists, TooManyCheckpoints, CheckpointFailed, CheckpointsUnsupported, DiskFull),
        body=CheckpointName,
        example={"name": "monday"},
        role="ops",
    )
    async def make(self, request: web.Request) -> web.Response:
        """Create a checkpoint of this node's store while the node keeps serving."""
        body = await read_body(request, BODY_BYTES_MAX)
        caller_of(request).check_again()
        asked = body.decoded(CheckpointName)
        making = self.checkpoints.make(asked.name, None if asked.cut is msgspec.UNSET else asked.cut)
        made = audited(self.audit, request, f"make checkpoint {asked.name[:80]}", making)
        return respond(request, await made, 201)

    @Operation(
        "GET /v1/checkpoints",
        "listCheckpoints",
        {200: Returns("The checkpoints.", shapes.CheckpointList, {"node": "n1", "checkpoints": [_MONDAY]})},
        errors=(CheckpointsUnsupported,),
        role="ops",
    )
    async def list_all(self, request: web.Request) -> web.Response:
        """List this node's checkpoints."""
        return respond(request, await self.checkpoints.listed())

    @Operation(
        "DELETE /v1/checkpoints/{name}",
        "removeCheckpoint",
        {200: Returns("The removed checkpoint.", shapes.CheckpointFacts, _MONDAY)},
        errors=(NotFound, CheckpointFailed, CheckpointsUnsupported),
        parameters=(_NAME,),
        role="ops",
    )
    async def remove(self, request: web.Request) -> web.Response:
        """Remove a checkpoint."""
        name = request.match_info["name"]
        removed = audited(self.audit, request, f"remove checkpoint {name}", self.checkpoints.remove(name))
        return respond(request, await removed)
