"""The routes that remove events.

::

    DELETE /v1/streams/{stream}           ?forever=true&expected_version=V
    POST   /v1/streams/{stream}/truncate  {"before": V, "expected_version"?}
    POST   /v1/streams/{stream}/erase     {"versions"?: [...], "expected_version"?}

None can be undone, so nothing in a request is ignored or guessed. For example, only `{}` erases all events:
an empty body, `null` and `[]` are errors.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Annotated, Any

import msgspec
from aiohttp import web
from msgspec import UNSET, Meta, UnsetType

from allsource.cluster.protocol.requests import AppendRequest, AppendResult
from allsource.node.http import schemas
from allsource.node.http.bodies import read_bytes, read_object
from allsource.node.http.queries import Query, stream_of
from allsource.node.http.responses import respond
from allsource.node.http.shapes import Removed
from allsource.storage.model import deletions
from allsource.storage.model.append import deletion_request
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import new_event_id

BODY_BYTES_MAX = 128 << 10
"""Enough for a list of 10,000 versions."""

Submit = Callable[[web.Request, AppendRequest, Query], Awaitable[AppendResult]]
"""Authorizes, submits and audits an append, and returns its result."""

_Version = Annotated[int, Meta(ge=1, le=NUMBER_MAX)]
_Expected = Annotated[
    Any,
    Meta(
        description="The version that the stream must have, else `wrong_expected_version`.",
        extra_json_schema=schemas.EXPECTED,
    ),
]


class Truncate(msgspec.Struct, forbid_unknown_fields=True):
    """A truncation of the stream in the path."""

    before: Annotated[_Version, Meta(description="The first version that stays.")]
    expected_version: _Expected = "any"


class Erase(msgspec.Struct, forbid_unknown_fields=True):
    """An erasure of events of the stream in the path."""

    versions: (
        Annotated[list[_Version], Meta(min_length=1, description="Omit it to erase all events.")]
        | UnsetType
    ) = UNSET
    expected_version: _Expected = "any"


def deletion_routes(submit: Submit, partitions: int) -> list[web.RouteDef]:
    """The three routes."""

    async def delete(request: web.Request) -> web.Response:
        query = Query(request, "id", "forever", "expected_version")
        stream, expected = stream_of(request), query.expected()
        forever = not query.choice("forever", "false", "true")
        if await read_bytes(request, BODY_BYTES_MAX):
            raise InvalidRequest("this route takes no body; put forever and expected_version in the query")
        command = deletions.deletion(stream, forever, "any" if expected is None else expected)
        return await remove(request, command, query)

    async def truncate(request: web.Request) -> web.Response:
        query, stream = Query(request, "id"), stream_of(request)
        body = await read_object(request, Truncate, BODY_BYTES_MAX)
        command = deletions.truncation(stream, body.before, body.expected_version)
        return await remove(request, command, query)

    async def erase(request: web.Request) -> web.Response:
        query, stream = Query(request, "id"), stream_of(request)
        body = await read_object(request, Erase, BODY_BYTES_MAX)
        versions = None if body.versions is UNSET else body.versions
        return await remove(request, deletions.erasure(stream, versions, body.expected_version), query)

    async def remove(request: web.Request, command: deletions.Deletion, query: Query) -> web.Response:
        result = await submit(request, deletion_request(command, new_event_id(), partitions), query)
        removed: Removed = {
            "stream": command.stream,
            "partition": result.partition,
            "position": result.last_position,
            "token": result.token,
        }
        return respond(request, removed)

    path = "/v1/streams/{stream:[^/]+}"
    return [
        web.post(f"{path}/truncate", truncate),
        web.post(f"{path}/erase", erase),
        web.delete(path, delete),
    ]
