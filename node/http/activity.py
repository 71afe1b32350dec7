"""`GET /v1/cluster/activity`: the recent traffic, failovers and replica lag of the whole cluster.

Every user sees the leaders and the nodes' states, as in `GET /v1/cluster`. Traffic, sizes and lag need the
role `ops` or `admin`, like the sizes and positions there.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec
from aiohttp import web

from allsource.node.activity.recorder import ActivityRecorder
from allsource.node.http.bodies import MSGPACK
from allsource.node.http.callers import caller_of
from allsource.node.http.connection_context import connection_context_of
from allsource.node.http.negotiation import preferred_type
from allsource.node.http.queries import Query
from allsource.node.http.responses import JSON_TYPE, VALUE_TYPES, answer
from allsource.storage.model.errors import NoOwner

COMPLETE_EFFORT = 32 << 10
"""The cost of a complete response in bytes parsed: two of them per loop iteration."""


def activity_routes(recorder: Callable[[], ActivityRecorder | None]) -> list[web.RouteDef]:
    """The route. `recorder` returns None until this node has joined."""

    async def activity(request: web.Request) -> web.Response:
        after, found = Query(request, "after").text("after"), recorder()
        if found is None:
            raise NoOwner("this node has not joined the cluster yet; use another node")
        if not found.continues(after):
            await connection_context_of(request).turn(COMPLETE_EFFORT)
        caller = caller_of(request)
        caller.check_again()
        user = caller.user
        report = found.report(
            after, redacted=not (user.is_superuser or user.has("ops") or user.has("admin"))
        )
        if preferred_type(request, VALUE_TYPES) == MSGPACK:
            return answer(msgspec.msgpack.encode(report), MSGPACK)
        return answer(msgspec.json.encode(report) + b"\n", JSON_TYPE)

    return [web.get("/v1/cluster/activity", activity)]
