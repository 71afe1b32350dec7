"""The route behind `allsource top`. The responding node asks its peers for their own reports."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any

import aiohttp
import msgspec
from aiohttp import web

from allsource.cluster.membership.health import why_silent
from allsource.cluster.membership.status import StatusCondition
from allsource.cluster.sockets.http import why_no_response
from allsource.config.schema import Limits
from allsource.node.admission.authorization import MissingGrant, denied
from allsource.node.http import schemas
from allsource.node.http.callers import caller_of
from allsource.node.http.connection_context import connection_context_of
from allsource.node.http.operations import Operation, Parameter, Returns
from allsource.node.http.queries import TIMEOUTS, Query
from allsource.node.http.responses import respond
from allsource.node.load.findings import findings_in
from allsource.node.load.recorder import LoadRecorder
from allsource.node.load.report import ROWS_MAX, ClusterLoad, merged
from allsource.node.peer_requests import PeerRequests
from allsource.storage.model.errors import NoOwner

_ROWS = 10
_EFFORT = 64 << 10
"""The cost of a report in bytes parsed: one per loop iteration."""
_OF_ONE_NODE = f"/v1/cluster/top?local=true&rows={ROWS_MAX}"


@dataclass
class TopRoutes:
    """The handler."""

    recorder: LoadRecorder | None
    peers: PeerRequests | None
    limits: Limits

    async def recording(self, app: web.Application) -> AsyncIterator[None]:
        """Runs the recorder for as long as the application."""
        if self.recorder is not None:
            self.recorder.start()
        yield
        if self.recorder is not None:
            self.recorder.stop()

    @Operation(
        "GET /v1/cluster/top",
        "readClusterLoad",
        {200: Returns("The load of the last minute.", ClusterLoad)},
        errors=(NoOwner,),
        parameters=(
            Parameter(
                "rows",
                "query",
                "The most rows in each list.",
                {"type": "integer", "minimum": 1, "maximum": ROWS_MAX, "default": _ROWS},
            ),
            Parameter("local", "query", "Whether to report only this node and its clients.", schemas.FLAG),
            *TIMEOUTS,
        ),
    )
    async def top(self, request: web.Request) -> web.Response:
        """Read the busiest users, clients, streams and partitions, and the load of each node.

        If the cluster has a users file, it requires the role `ops` or `admin`, and the names of streams
        require `admin`. The other nodes have half of the timeout to respond.
        """
        query, caller = Query(request), caller_of(request)
        if not (caller.user.has("ops") or caller.user.has("admin")):
            raise denied(caller.user, MissingGrant("ops"))
        limit, is_local = query.number("rows", _ROWS, ROWS_MAX), query.flag("local")
        timeout_s = query.timeout_ms(self.limits) / 2000
        if (recorder := self.recorder) is None:
            raise NoOwner("this server does not record its load")
        await connection_context_of(request).turn(_EFFORT)
        view = recorder.describe()
        others = [node for node in view["nodes"] if node["id"] != view["node"] and not is_local]
        reports = [recorder.report(view["node"])]
        reports += await asyncio.gather(*(self._ask(node, timeout_s) for node in others))
        caller.check_again()
        load = merged(reports, {each["partition"]: each["owner"] for each in view["partitions"]}, ROWS_MAX)
        load.nodes.sort(key=lambda node: (len(node.id), node.id))
        if not (caller.user.is_superuser or caller.user.has("admin")):
            load = load.without_stream_names()
        states = {n["id"]: msgspec.convert(n["conditions"], list[StatusCondition]) for n in view["nodes"]}
        findings = findings_in(load, states)
        return respond(request, msgspec.to_builtins(load.limited_to(limit)) | {"findings": findings})

    async def _ask(self, node: dict[str, Any], timeout_s: float) -> ClusterLoad:
        """A peer's report, or the reason why it is missing."""
        try:
            async with asyncio.timeout(timeout_s):
                sent = (
                    await self.peers.send(node["id"], "GET", _OF_ONE_NODE, b"", {}) if self.peers else None
                )
            if sent is None:
                why = why_silent(node)
            elif (status := sent[0].status) == HTTPStatus.OK:
                return msgspec.json.decode(sent[1], type=ClusterLoad)
            else:
                why = f"it refused the request with HTTP status {status}"
        except (aiohttp.ClientError, OSError, msgspec.DecodeError) as error:  # including `TimeoutError`
            why = why_no_response(error)
        return ClusterLoad.missing(node["id"], why_silent(node) if node["disk_hangs"] else why)
