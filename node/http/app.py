"""The HTTP application: its routes, and the middleware that every request passes."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack
from itertools import starmap
from typing import Protocol

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from allsource.cluster.budgets.unauthenticated import origin_of
from allsource.cluster.protocol.origin import FOUNDING_HEADER
from allsource.config.schema import Limits
from allsource.node.activity.recorder import ActivityRecorder
from allsource.node.admission.pipeline import Admission
from allsource.node.bootstrap.partial_founding import PartialFounding
from allsource.node.checkpoints import Checkpoints, ScavengeControl
from allsource.node.http.about import ApiRoutes, NodeRoutes
from allsource.node.http.backups import BackupRoutes, BackupSource
from allsource.node.http.callers import Callers
from allsource.node.http.checkpoints import CheckpointRoutes
from allsource.node.http.clock import add_clock_header
from allsource.node.http.cluster import ActivityRoutes, MembershipRoutes, OldNodeCheck
from allsource.node.http.connection_context import connection_context_of
from allsource.node.http.error_log import ClientErrorLog, default_error_log
from allsource.node.http.errors import error_response, http_error, internal_error
from allsource.node.http.groups.routes import GroupRoutes
from allsource.node.http.groups.workers import WorkerRoutes
from allsource.node.http.guards import (
    Hosts,
    add_cors_headers,
    allow_origin,
    check_founding,
    check_host,
    check_origin,
    is_preflight,
    preflight_response,
)
from allsource.node.http.ids import IdRoutes
from allsource.node.http.labels import LabelRoutes
from allsource.node.http.log import LogRoutes
from allsource.node.http.negotiation import check_acceptable
from allsource.node.http.openapi.asyncapi import PATH as ASYNCAPI
from allsource.node.http.openapi.document import PATH as OPENAPI
from allsource.node.http.operations import handlers_of, operation_of, route_of
from allsource.node.http.proxies import Proxies
from allsource.node.http.queries import check_query
from allsource.node.http.reads import ReadRoutes
from allsource.node.http.responses import JSON_TYPE, PAGE_TYPES, VALUE_TYPES
from allsource.node.http.retention import RetentionRoutes
from allsource.node.http.scavenge import ScavengeRoutes
from allsource.node.http.server import DRAIN
from allsource.node.http.subscriptions.feed import FeedService
from allsource.node.http.subscriptions.subscribe import Subscriptions
from allsource.node.http.subscriptions.transports import EVENT_STREAM
from allsource.node.http.timers import TimerRoutes
from allsource.node.http.writes import WriteRoutes
from allsource.node.observe.audit import Audit, default_audit
from allsource.node.observe.insecure_callers import InsecureCallers
from allsource.node.peer_requests import PeerRequests
from allsource.node.reconcile.controller import Controller
from allsource.node.retention.service import Retention
from allsource.storage.model.errors import AllsourceError
from allsource.storage.model.partition import PARTITION_COUNT

_MEDIA_TYPES = {
    "/metrics": ("text/plain",),
    "/v1/log": PAGE_TYPES,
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
    service: FeedService,
    *,
    limits: Limits,
    metrics_render: Callable[[], tuple[bytes, str]],
    readiness: Callable[[], Sequence[str]],
    partial_readiness: Callable[[], Sequence[str]] = list,
    stop_readiness: Callable[[], Sequence[str]] = list,
    answered: Callable[[int], None] = lambda status: None,
    checkpoints: Checkpoints | None = None,
    secrets: Sequence[str] = (),
    controller: Callable[[], Controller | None] = lambda: None,
    partitions: int = PARTITION_COUNT,
    hosts: Hosts | None = None,
    origins: Collection[str] = (),
    callers: Callers | None = None,
    audit: Audit | None = None,
    admission: Admission | None = None,
    founding_id: Callable[[], str] = str,
    proxies: Proxies | None = None,
    insecure: InsecureCallers | None = None,
    counts_plain: bool = False,
    retention: Callable[[], Retention | None] = lambda: None,
    peers: PeerRequests | None = None,
    scavenging: ScavengeControl | None = None,
    check_old_node: OldNodeCheck | None = None,
    backups: BackupSource | None = None,
    activity: Callable[[], ActivityRecorder | None] = lambda: None,
    console: Console | None = None,
    founding: PartialFounding | None = None,
    node_id: str = "node",
) -> web.Application:
    """Build the application.

    - `metrics_render` returns a body and its content type.
    - `readiness` returns one sentence for each thing that the node still waits for; none means ready.
      `partial_readiness` does so for serving some partitions, and `stop_readiness` for stopping the node.
    - `answered` is called with the status of each response.
    - `checkpoints` enables `/v1/checkpoints`, and `backups` enables `/v1/backup`.
    - `scavenging` enables `/v1/scavenge`.
    - `controller` applies membership changes signed with one of the cluster `secrets`.
    - `founding` founds the cluster without some nodes, at a request that is signed in the same way.
    - `check_old_node` decides whether a node of an older release may join.
    - `retention` previews changes of the retention policies, with the help of its `peers`.
    - `node_id` starts the names of the group members that it runs. Its `peers` run the others.
    - `console` enables `/ui/`, and cross-origin requests from the members' pages.
    - `activity` returns the recent history of the cluster, or None until the node has joined.
    - `hosts` are the accepted `Host` names, and `origins` those of the web applications that may call.
    - `callers` authenticates requests; without it, no credential is required.
    - `admission` authorizes requests, applies per-user limits and fair queueing, and audits deletions.
    - `founding_id` returns the cluster's founding id, or an empty string while this node has none.
    - `proxies` are the reverse proxies whose forwarding headers count.
    - `insecure` counts the anonymous requests that `callers` admits and, with `counts_plain`, those without
      TLS. It is set only in a transitional mode.
    """
    hosts, proxies = hosts or Hosts(), proxies or Proxies()
    every_answer = _every_answer(
        answered, default_error_log(), hosts, origins, proxies, callers, founding_id, console
    )
    audit = audit or default_audit()
    admission = admission or Admission(audit=audit)
    counting = (
        [] if insecure is None else [_counting(insecure, callers, console, counts_plain=counts_plain)]
    )
    app = web.Application(middlewares=[*counting, every_answer], client_max_size=0)
    app.on_response_prepare.append(_add_headers)
    subscriptions = Subscriptions(service, partitions, callers, admission)
    app.on_shutdown.append(subscriptions.close)
    shared = service, limits, partitions, admission
    workers = WorkerRoutes(*shared, node_id, peers)
    app[DRAIN] = workers.drain
    app.on_shutdown.append(workers.close)
    if callers is not None:
        callers.users.on_change.append(workers.end_revoked)
    routes: list[object] = [
        WriteRoutes(*shared),
        ReadRoutes(*shared),
        IdRoutes(*shared),
        LabelRoutes(*shared),
        LogRoutes(*shared),
        TimerRoutes(*shared),
        subscriptions,
        GroupRoutes(*shared),
        workers,
        RetentionRoutes(*shared, audit, retention, peers),
        ActivityRoutes(activity),
    ]
    if checkpoints is not None:
        routes.append(CheckpointRoutes(checkpoints, audit))
    if backups is not None:
        routes.append(BackupRoutes(backups, secrets, partitions, audit))
    if scavenging is not None:
        routes.append(ScavengeRoutes(scavenging, audit))
    if secrets:
        routes.append(MembershipRoutes(secrets, controller, audit, check_old_node, founding))
    routes.append(NodeRoutes(callers, readiness, partial_readiness, stop_readiness, metrics_render))
    handlers = {handler: operation for some in routes for handler, operation in handlers_of(some).items()}
    api = ApiRoutes(handlers.values(), limits, partitions, proxies, requires_auth=callers is not None)
    app.add_routes(starmap(route_of, (handlers | handlers_of(api)).items()))
    app.router.add_get("/v1/", api.index)
    return app


def _media_types(request: web.Request) -> tuple[str, ...]:
    """The media types that the request's route can return, the default first."""
    path = request.rel_url.raw_path
    is_page = request.method != "POST" and path.endswith("/events") and path.count("/") == 4
    return PAGE_TYPES if is_page else _MEDIA_TYPES.get(path, VALUE_TYPES)


async def _add_headers(request: web.Request, response: web.StreamResponse) -> None:
    """Runs for every response, including one that a handler streams before the middleware sees it."""
    response.headers["X-Content-Type-Options"] = "nosniff"  # stored markup must never render as a page
    add_cors_headers(request, response)
    add_clock_header(request, response)


def _counting(
    insecure: InsecureCallers, callers: Callers | None, console: Console | None, *, counts_plain: bool
) -> Middleware:
    """The middleware of a transitional mode: counts the requests that a stricter mode would reject."""

    @web.middleware
    async def counting(request: web.Request, handler: Handler) -> web.StreamResponse:
        with ExitStack() as calls:
            if counts_plain and not request.secure:
                calls.callback(insecure.begin("plain_http", origin_of((request.remote,))))
            is_public = is_preflight(request) or (console is not None and console.serves(request))
            if callers is not None and not is_public and callers.admits_anonymously(request):
                calls.callback(insecure.begin("anonymous_http", origin_of((request.remote,))))
            return await handler(request)

    return counting


def _every_answer(
    answered: Callable[[int], None],
    error_log: ClientErrorLog,
    hosts: Hosts,
    origins: Collection[str],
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
            origin = headers.get("Origin")
            if origin and (origin in origins or (console is not None and origin in console.origins())):
                allow_origin(request)
                if is_preflight(request):
                    return preflight_response()
            else:
                check_origin(headers, forwarded)
            if callers is not None:
                await callers.admit(request)
            if FOUNDING_HEADER in request.headers:
                check_founding(request.headers[FOUNDING_HEADER], founding_id())
            check_acceptable(request, _media_types(request))
            if (operation := operation_of(request)) is not None and operation.is_versioned:
                check_query(request, operation)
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
