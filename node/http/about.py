"""The routes that describe the caller, the node and the API.

The probes bypass the service, so that a node that cannot serve can still report it.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import cache, lru_cache, partial
from typing import Annotated, Any, Literal, TypedDict

import msgspec
from aiohttp import web
from msgspec import Meta

from allsource.cluster.protocol.user_proof import CERTIFICATE
from allsource.config.schema import Limits
from allsource.node.admission.authorization import MissingGrant, denied
from allsource.node.admission.grants import ROLES, Grant, Role
from allsource.node.http import schemas, shapes
from allsource.node.http.callers import CLIENT_SECRET, Caller, Callers, caller_of
from allsource.node.http.connection_context import connection_context_of
from allsource.node.http.errors import RETRY_AFTER_S
from allsource.node.http.openapi import asyncapi
from allsource.node.http.openapi.asyncapi import PATH as ASYNCAPI
from allsource.node.http.openapi.document import PATH as OPENAPI
from allsource.node.http.openapi.document import document
from allsource.node.http.operations import Operation, Parameter, Returns, handlers_of
from allsource.node.http.proxies import Proxies
from allsource.node.http.queries import Query
from allsource.node.http.responses import JSON_TYPE, Answer, answer, respond

METRICS_EFFORT = 32 << 10
"""The cost of rendering `/metrics` (about 4 ms) in bytes parsed: two scrapes per loop iteration."""
_OPENAPI_EFFORT = 1 << 20
"""The same for building the OpenAPI document, which is too much for the event loop."""

_PARTIAL = Parameter(
    "partial", "query", "Whether it is enough that the node can serve some partitions.", schemas.FLAG
)

AuthMode = Literal["off", "optional", "required"]
Credential = Literal["none", "token", "certificate", "client_secret", "cluster_secret"]

_Patterns = Annotated[list[str], Meta(description="Names, or prefixes followed by `*`.")]


class GrantFacts(TypedDict):
    """Roles, and the names that they cover. A grant on everything has `*` in each list."""

    roles: list[Role]
    streams: _Patterns
    tags: _Patterns
    groups: _Patterns


class Me(TypedDict):
    """The caller, as the responding node has authenticated it."""

    user: Annotated[str | None, Meta(description="The name in the users file; null for other callers.")]
    auth_mode: AuthMode
    credential: Annotated[Credential, Meta(description="What authenticated the caller.")]
    unrestricted: Annotated[
        bool, Meta(description="Whether the caller may read everything, including the system streams.")
    ]
    grants: list[GrantFacts]


@dataclass
class NodeRoutes:
    """The handlers for the caller, the probes and the metrics. `app.Health` describes the fields."""

    callers: Callers | None
    readiness: Callable[[], Sequence[str]]
    partial_readiness: Callable[[], Sequence[str]]
    stop_readiness: Callable[[], Sequence[str]]
    metrics_render: Callable[[], tuple[bytes, str]]
    metrics_of: Callable[[Collection[str]], tuple[bytes, str]] | None

    @Operation("GET /v1/me", "describeCaller", {200: Returns("The caller.", Me)})
    async def me(self, request: web.Request) -> web.Response:
        """Read the caller's name and grants."""
        mode: AuthMode = "off"
        if self.callers is not None:
            mode = "optional" if self.callers.allows_anonymous else "required"
        return respond(request, _describe(caller_of(request), mode))

    @Operation(
        "GET /health/live",
        "isLive",
        {200: Returns("The process is responding.", shapes.Health, {"status": "live"})},
        is_public=True,
    )
    async def live(self, request: web.Request) -> web.Response:
        """Liveness probe."""
        return respond(request, {"status": "live"})

    @Operation(
        "GET /health/ready",
        "isReady",
        {
            200: Returns("The node is ready.", shapes.Health, {"status": "ready"}),
            503: Returns("`not_ready`: `missing` lists what the node is waiting for.", shapes.NotReady),
        },
        parameters=(_PARTIAL,),
        is_public=True,
    )
    async def ready(self, request: web.Request) -> web.Response:
        """Readiness probe."""
        readiness = self.partial_readiness if Query(request).flag("partial") else self.readiness
        return _probe_response(request, "ready", readiness())

    @Operation(
        "GET /health/stoppable",
        "isStoppable",
        {
            200: Returns("There is no reason to wait.", shapes.Health, {"status": "stoppable"}),
            503: Returns("`not_ready`: `missing` lists the peers to wait for.", shapes.NotReady),
        },
        is_public=True,
    )
    async def stoppable(self, request: web.Request) -> web.Response:
        """Ask whether the node can stop now without costing a partition its quorum."""
        return _probe_response(request, "stoppable", self.stop_readiness())

    @Operation(
        "GET /metrics",
        "readMetrics",
        {200: Returns("The metrics.", "text/plain")},
        role="ops",
        serves_namespaces=True,
    )
    async def metrics(self, request: web.Request) -> web.Response:
        """Read the node's metrics in the Prometheus text format."""
        user, render = caller_of(request).user, self.metrics_render
        if user.is_in_namespace and not user.has("ops"):
            if self.metrics_of is None:
                raise denied(user, MissingGrant("ops"))
            render = partial(self.metrics_of, {each.name for each in user.namespaces()})
        await connection_context_of(request).turn(METRICS_EFFORT)
        body, content_type = render()
        return Answer(body=body, headers={"Content-Type": content_type})


class ApiRoutes:
    """The handlers that describe the API: its own operations and the `others`."""

    def __init__(
        self,
        others: Iterable[Operation],
        limits: Limits,
        partitions: int,
        proxies: Proxies,
        *,
        requires_auth: bool,
    ) -> None:
        self._proxies = proxies
        self._operations = [*others, *handlers_of(self).values()]

        @cache  # most nodes are never asked for it, so it does not delay their start
        def description() -> dict[str, Any]:
            return document(self._operations, limits, partitions, requires_auth=requires_auth)

        @lru_cache(maxsize=4)
        def openapi_under(prefix: str) -> bytes:
            return msgspec.json.encode(
                description() | {"servers": [{"url": prefix}]} if prefix else description()
            )

        @lru_cache(maxsize=4)
        def asyncapi_under(prefix: str) -> bytes:
            return msgspec.json.encode(asyncapi.document(partitions, prefix))

        self._openapi_under, self._asyncapi_under = openapi_under, asyncapi_under

    @Operation("GET /v1", "index", {200: Returns("The index.", shapes.Index)})
    async def index(self, request: web.Request) -> web.Response:
        """List the API version and this node's routes."""
        prefix = self._proxies.forwarded(request).prefix
        routes = (operation.route for operation in self._operations)
        listed = [route.replace(" ", f" {prefix}") for route in routes if " /v1/" in route]
        pages = {"openapi": prefix + OPENAPI, "asyncapi": prefix + ASYNCAPI}
        relative = OPENAPI.removeprefix(request.path if request.path.endswith("/") else "/")
        link = {"Link": f'<{relative}>; rel="service-desc"'}  # RFC 8631
        return respond(request, {"api": "allsource", "version": 1, **pages, "routes": listed}, headers=link)

    @Operation(
        "GET /v1/openapi.json",
        "describeApi",
        {200: Returns("An OpenAPI document with this node's limits.", dict)},
    )
    async def openapi(self, request: web.Request) -> web.Response:
        """Read this OpenAPI document."""
        render = partial(self._openapi_under, self._proxies.forwarded(request).prefix)
        return answer(await connection_context_of(request).work(_OPENAPI_EFFORT, render), JSON_TYPE)

    @Operation(
        "GET /v1/asyncapi.json", "describeSubscriptions", {200: Returns("An AsyncAPI document.", dict)}
    )
    async def subscriptions(self, request: web.Request) -> web.Response:
        """Read the description of subscription messages."""
        return answer(self._asyncapi_under(self._proxies.forwarded(request).prefix), JSON_TYPE)


def _probe_response(request: web.Request, status: str, missing: Sequence[str]) -> web.Response:
    if not missing:
        return respond(request, {"status": status})
    body = {"error": "not_ready", "message": "; ".join(missing), "definite": True, "missing": list(missing)}
    return respond(request, body, 503, {"Retry-After": str(RETRY_AFTER_S)})


def _describe(caller: Caller, mode: AuthMode) -> Me:
    user, roles = caller.user, set(ROLES)
    credential: Credential
    if not user.is_superuser:
        credential = "certificate" if caller.credential == CERTIFICATE else "token"
    elif caller.credential == CLIENT_SECRET:
        credential = "client_secret"
        has_ops = user.has("ops") or mode == "optional"  # `Callers.admits_anonymously`
        roles -= {"admin"} if has_ops else {"admin", "ops"}
    else:
        credential = "cluster_secret" if user.has("admin") else "none"
    return {
        "user": None if user.is_superuser else user.name,
        "auth_mode": mode,
        "credential": credential,
        "unrestricted": user.is_superuser,
        "grants": list(map(_grant_info, [Grant(frozenset(roles))] if user.is_superuser else user.grants)),
    }


def _grant_info(grant: Grant) -> GrantFacts:
    everything = ["*"] if grant.is_unscoped else []
    return {
        "roles": [role for role in ROLES if role in grant.roles],
        "streams": [*grant.streams, *everything],
        "tags": [*grant.tags, *everything],
        "groups": [*grant.groups, *everything],
    }
