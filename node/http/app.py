"""The HTTP application: routes, probes, and the middleware that every request passes.

The probes bypass the service, so that a node that cannot serve can still report it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import lru_cache
from typing import Protocol

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from allsource.cluster.budgets.unauthenticated import origin_of
from allsource.cluster.protocol.origin import FOUNDING_HEADER
from allsource.config.schema import Limits
from allsource.node.activity.recorder import ActivityRecorder
from allsource.node.admission.pipeline import Admission
from allsource.node.http import cors
from allsource.node.http.activity import activity_routes
from allsource.node.http.backups import Backups, backup_routes
from allsource.node.http.callers import Callers
from allsource.node.http.checkpoints import Checkpoints, checkpoint_routes
from allsource.node.http.cluster import Controller, OldNodeCheck, cluster_routes
from allsource.node.http.connection_context import connection_context_of
from allsource.node.http.deletions import deletion_routes
from allsource.node.http.error_log import ClientErrorLog, default_error_log
from allsource.node.http.errors import RETRY_AFTER_S, error_response, http_error, internal_error
from allsource.node.http.groups.routes import Groups
from allsource.node.http.guards import Hosts, check_founding, check_host, check_origin
from allsource.node.http.me import me_routes
from allsource.node.http.negotiation import check_acceptable
from allsource.node.http.openapi import asyncapi
from allsource.node.http.openapi.asyncapi import PATH as ASYNCAPI
from allsource.node.http.openapi.document import PATH as OPENAPI
from allsource.node.http.openapi.document import document
from allsource.node.http.proxies import Proxies
from allsource.node.http.queries import Query
from allsource.node.http.responses import JSON_TYPE, PAGE_TYPES, VALUE_TYPES, Answer, answer, respond
from allsource.node.http.retention import retention_routes
from allsource.node.http.scavenge import Scavenging, scavenge_routes
from allsource.node.http.streams import Streams
from allsource.node.http.subscriptions.feed import Service
from allsource.node.http.subscriptions.subscribe import Subscriptions
from allsource.node.http.subscriptions.transports import EVENT_STREAM
from allsource.node.observe.audit import Audit, default_audit
from allsource.node.observe.insecure_callers import InsecureCallers
from allsource.node.retention.peers import PeerRequests
from allsource.node.retention.service import Retention
from allsource.storage.model.errors import AllsourceError
from allsource.storage.model.partition import PARTITION_COUNT

METRICS_EFFORT = 32 << 10
"""The cost of rendering `/metrics` (about 4 ms) in bytes parsed: two scrapes per loop iteration."""

_PATTERN = re.compile(r":[^}]*}")
"""aiohttp's pattern in a path parameter, which is removed from the list of routes."""

_MEDIA_TYPES = {
    "/metrics": ("text/plain",),
    "/v1/subscribe": (EVENT_STREAM,),
    OPENAPI: (JSON_TYPE,),
    ASYNCAPI: (JSON_TYPE,),
}


class Console(Protocol):
    """What the application needs from the web console; `node.console.site` implements it."""

    def serves(self, request: web.BaseRequest) -> bool: ...

    def respond(self, request: web.BaseRequest, prefix: str) -> web.Response: ...

    def origins(self) -> frozenset[str]: ...


def make_app(
    service: Service,
    *,
    limits: Limits,
    metrics_render: Callable[[], tuple[bytes, str]],
    readiness: Callable[[], Sequence[str]],
    answered: Callable[[int], None] = lambda status: None,
    checkpoints: Checkpoints | None = None,
    secrets: Sequence[str] = (),
    controller: Callable[[], Controller | None] = lambda: None,
    partitions: int = PARTITION_COUNT,
    hosts: Hosts | None = None,
    callers: Callers | None = None,
    audit: Audit | None = None,
    admission: Admission | None = None,
    founding_id: Callable[[], str] = str,
    proxies: Proxies | None = None,
    insecure: InsecureCallers | None = None,
    counts_plain: bool = False,
    retention: Callable[[], Retention | None] = lambda: None,
    peers: PeerRequests | None = None,
    scavenging: Scavenging | None = None,
    check_old_node: OldNodeCheck | None = None,
    backups: Backups | None = None,
    activity: Callable[[], ActivityRecorder | None] = lambda: None,
    console: Console | None = None,
) -> web.Application:
    """Build the application.

    - `metrics_render` returns a body and its content type.
    - `readiness` returns one sentence for each thing that the node still waits for; none means ready.
    - `answered` is called with the status of each response.
    - `checkpoints` enables `/v1/checkpoints`, and `backups` enables `/v1/backup`.
    - `scavenging` enables `/v1/scavenge`.
    - `controller` applies membership changes signed with one of the cluster `secrets`.
    - `check_old_node` decides whether a node of release 0.2 may join.
    - `retention` previews changes of the retention policies, with the help of its `peers`.
    - `console` enables `/ui/`, and cross-origin requests from the members' pages.
    - `activity` returns the recent history of the cluster, or None until the node has joined.
    - `hosts` are the accepted `Host` names.
    - `callers` authenticates requests; without it, no credential is required.
    - `admission` authorizes requests, applies per-user limits and fair queueing, and audits deletions.
    - `founding_id` returns the cluster's founding id, or an empty string while this node has none.
    - `proxies` are the reverse proxies whose forwarding headers count.
    - `insecure` counts the anonymous requests that `callers` admits and, with `counts_plain`, those without
      TLS. It is set only in a transitional mode.
    """
    hosts, proxies = hosts or Hosts(), proxies or Proxies()
    every_answer = _every_answer(
        answered, default_error_log(), hosts, proxies, callers, founding_id, console
    )
    audit = audit or default_audit()
    admission = admission or Admission(audit=audit)
    counting = (
        [] if insecure is None else [_counting(insecure, callers, console, counts_plain=counts_plain)]
    )
    app = web.Application(middlewares=[*counting, every_answer], client_max_size=0)
    app.on_response_prepare.append(_add_browser_headers)
    subscriptions = Subscriptions(service, partitions, callers, admission)
    app.on_shutdown.append(subscriptions.close)
    streams = Streams(service, limits, partitions, admission)
    routes = [
        *streams.routes(),
        *deletion_routes(streams.submit, partitions),
        *subscriptions.routes(),
        *Groups(service, limits, partitions, admission).routes(),
        *me_routes(callers),
    ]
    routes += retention_routes(service, limits, audit, retention, partitions, peers)
    routes += activity_routes(activity)
    if checkpoints is not None:
        routes += checkpoint_routes(checkpoints, audit)
    if backups is not None:
        routes += backup_routes(backups, secrets, partitions, audit)
    if scavenging is not None:
        routes += scavenge_routes(scavenging, audit)
    if secrets:
        routes += cluster_routes(secrets, controller, audit, check_old_node)
    routes += _own_routes(metrics_render, readiness)
    told = [f"{route.method} {_PATTERN.sub('}', route.path)}" for route in routes]
    routes += _described(told, limits, partitions, proxies, requires_auth=callers is not None)
    app.add_routes(routes)
    return app


def _own_routes(
    metrics_render: Callable[[], tuple[bytes, str]], readiness: Callable[[], Sequence[str]]
) -> list[web.RouteDef]:
    """The probes and the metrics."""

    async def live(request: web.Request) -> web.Response:
        return respond(request, {"status": "live"})

    async def ready(request: web.Request) -> web.Response:
        missing = list(readiness())
        if not missing:
            return respond(request, {"status": "ready"})
        body = {"error": "not_ready", "message": "; ".join(missing), "definite": True, "missing": missing}
        return respond(request, body, 503, {"Retry-After": str(RETRY_AFTER_S)})

    async def metrics(request: web.Request) -> web.Response:
        await connection_context_of(request).turn(METRICS_EFFORT)
        body, content_type = metrics_render()
        return Answer(body=body, headers={"Content-Type": content_type})

    return [
        web.get("/health/live", live),
        web.get("/health/ready", ready),
        web.get("/metrics", metrics),
    ]


def _described(
    others: Sequence[str], limits: Limits, partitions: int, proxies: Proxies, *, requires_auth: bool
) -> list[web.RouteDef]:
    """The routes that describe the API: the index, OpenAPI and AsyncAPI. `others` are all other routes."""
    routes = [*others, "GET /v1", f"GET {OPENAPI}", f"GET {ASYNCAPI}"]
    description = document(routes, limits, partitions, requires_auth=requires_auth)

    @lru_cache(maxsize=4)
    def openapi_under(prefix: str) -> bytes:
        return msgspec.json.encode(description | {"servers": [{"url": prefix}]} if prefix else description)

    @lru_cache(maxsize=4)
    def asyncapi_under(prefix: str) -> bytes:
        return msgspec.json.encode(asyncapi.document(partitions, prefix))

    async def index(request: web.Request) -> web.Response:
        Query(request)
        prefix = proxies.forwarded(request).prefix
        listed = [route.replace(" ", f" {prefix}") for route in routes if " /v1/" in route]
        pages = {"openapi": prefix + OPENAPI, "asyncapi": prefix + ASYNCAPI}
        relative = OPENAPI.removeprefix(request.path if request.path.endswith("/") else "/")
        link = {"Link": f'<{relative}>; rel="service-desc"'}  # RFC 8631
        return respond(request, {"api": "allsource", "version": 1, **pages, "routes": listed}, headers=link)

    async def openapi(request: web.Request) -> web.Response:
        Query(request)
        return answer(openapi_under(proxies.forwarded(request).prefix), JSON_TYPE)

    async def subscriptions(request: web.Request) -> web.Response:
        Query(request)
        return answer(asyncapi_under(proxies.forwarded(request).prefix), JSON_TYPE)

    return [
        web.get("/v1", index),
        web.get("/v1/", index),
        web.get(OPENAPI, openapi),
        web.get(ASYNCAPI, subscriptions),
    ]


def _media_types(request: web.Request) -> tuple[str, ...]:
    """The media types that the request's route can return, the default first."""
    path = request.rel_url.raw_path
    is_page = request.method != "POST" and path.endswith("/events") and path.count("/") == 4
    return PAGE_TYPES if is_page else _MEDIA_TYPES.get(path, VALUE_TYPES)


async def _add_browser_headers(request: web.Request, response: web.StreamResponse) -> None:
    """Runs for every response, including one that a handler streams before the middleware sees it."""
    response.headers["X-Content-Type-Options"] = "nosniff"  # stored markup must never render as a page
    cors.add_headers(request, response)


def _counting(
    insecure: InsecureCallers, callers: Callers | None, console: Console | None, *, counts_plain: bool
) -> Middleware:
    """The middleware of a transitional mode: counts the requests that a stricter mode would reject."""

    @web.middleware
    async def counting(request: web.Request, handler: Handler) -> web.StreamResponse:
        with ExitStack() as calls:
            if counts_plain and not request.secure:
                calls.callback(insecure.begin("plain_http", origin_of((request.remote,))))
            is_public = console is not None and (console.serves(request) or cors.is_preflight(request))
            if callers is not None and not is_public and callers.admits_anonymously(request):
                calls.callback(insecure.begin("anonymous_http", origin_of((request.remote,))))
            return await handler(request)

    return counting


def _every_answer(
    answered: Callable[[int], None],
    error_log: ClientErrorLog,
    hosts: Hosts,
    proxies: Proxies,
    callers: Callers | None,
    founding_id: Callable[[], str],
    console: Console | None,
) -> Middleware:
    """The middleware: runs the guards, and turns any exception into an error response."""

    async def answer_to(request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            headers, forwarded = request.headers, proxies.forwarded(request)
            check_host(headers, hosts, forwarded)
            if console is not None and console.serves(request):  # no data, so any site may link to it
                return console.respond(request, forwarded.prefix)
            if console is not None and "Origin" in headers and headers["Origin"] in console.origins():
                cors.allow(request)
                if cors.is_preflight(request):
                    return cors.preflight_response()
            else:
                check_origin(headers, forwarded)
            if callers is not None:
                await callers.admit(request)
            if FOUNDING_HEADER in request.headers:
                check_founding(request.headers[FOUNDING_HEADER], founding_id())
            check_acceptable(request, _media_types(request))
            return await handler(request)
        except AllsourceError as error:
            return error_response(request, error)
        except web.HTTPException as error:
            return http_error(request, error)
        except Exception as error:  # the last line of defence
            error_log.defect("unexpected error in the HTTP API", error, path=request.path[:200])
            return internal_error(request)

    @web.middleware
    async def every_answer(request: web.Request, handler: Handler) -> web.StreamResponse:
        connection_context_of(request).begun(request.can_read_body)
        response = await answer_to(request, handler)
        if not request.content.is_eof():  # the rest of this body would be parsed as the next request
            response.force_close()
        answered(response.status)
        return response

    return every_answer
