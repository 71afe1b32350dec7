"""The HTTP application: its routes, and the middleware that every request passes."""

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import chain, starmap
from typing import NamedTuple, Protocol

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from allsource.cluster.budgets.unauthenticated import origin_of
from allsource.config.schema import Limits
from allsource.node.activity.recorder import ActivityRecorder
from allsource.node.admission.pipeline import Admission
from allsource.node.bootstrap.partial_founding import PartialFounding
from allsource.node.checkpoints import Checkpoints, ScavengeControl
from allsource.node.http.about import ApiRoutes, NodeRoutes
from allsource.node.http.backups import BackupRoutes, BackupSource
from allsource.node.http.batches import BatchRoutes
from allsource.node.http.bodies import body_bytes_max
from allsource.node.http.callers import Callers
from allsource.node.http.checkpoints import CheckpointRoutes
from allsource.node.http.clock import add_clock_header
from allsource.node.http.cluster import ActivityRoutes, MembershipRoutes
from allsource.node.http.connection_context import connection_context_of
from allsource.node.http.database import (
    DatabaseRoutes,
    Describe,
    routes_that_need_nodes,
    with_database_errors,
)
from allsource.node.http.erasure_receipts import ErasureReceiptRoutes
from allsource.node.http.error_log import ClientErrorLog, default_error_log
from allsource.node.http.errors import error_response, http_error, internal_error
from allsource.node.http.groups.routes import GroupRoutes
from allsource.node.http.groups.workers import WorkerRoutes
from allsource.node.http.guards import (
    Hosts,
    add_cors_headers,
    add_founding_header,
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
from allsource.node.http.operations import QUERY_METHOD, handlers_of, operation_of, routes_of
from allsource.node.http.preconditions import check_preconditions
from allsource.node.http.proxies import Proxies
from allsource.node.http.queries import check_query, read_query_body
from allsource.node.http.reads import ReadRoutes
from allsource.node.http.repeats import Repeats
from allsource.node.http.responses import JSON_TYPE, PAGE_TYPES, VALUE_TYPES
from allsource.node.http.retention import RetentionPreview, RetentionRoutes
from allsource.node.http.scavenge import ScavengeRoutes
from allsource.node.http.server import DRAIN
from allsource.node.http.subscriptions.feed import FeedService
from allsource.node.http.subscriptions.subscribe import Subscriptions
from allsource.node.http.subscriptions.transports import EVENT_STREAM
from allsource.node.http.timers import TimerRoutes
from allsource.node.http.top import TopRoutes
from allsource.node.http.users import UserRoutes
from allsource.node.http.writes import WriteRoutes
from allsource.node.load.recorder import LoadRecorder
from allsource.node.observe.audit import Audit, default_audit
from allsource.node.observe.insecure_callers import InsecureCallers
from allsource.node.peer_requests import PeerRequests
from allsource.node.reconcile.controller import Controller
from allsource.node.users.service import ClusterUsers
from allsource.storage.model.errors import AllsourceError
from allsource.storage.model.partition import PARTITION_COUNT

_BODY_BYTES_MAX = web.AppKey("body_bytes_max", int)
_OPERATOR_PATHS = ("/v1/backup", "/v1/checkpoints", "/v1/cluster", "/v1/cut", "/v1/scavenge")
"""Commands send these requests to each node, and not to a load balancer."""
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


class Health(NamedTuple):
    """What the node reports about itself."""

    metrics_render: Callable[[], tuple[bytes, str]]
    """Returns a body and its content type."""
    readiness: Callable[[], Sequence[str]]
    """Returns one sentence for each thing that the node still waits for; none means ready."""
    partial_readiness: Callable[[], Sequence[str]] = list
    """The same for serving some partitions."""
    stop_readiness: Callable[[], Sequence[str]] = list
    """The same for stopping the node."""
    metrics_of: Callable[[Collection[str]], tuple[bytes, str]] | None = None
    """Like `metrics_render`, for these namespaces alone. None for a server without nodes."""
    answered: Callable[[int], None] = lambda status: None
    """Is called with the status of each response."""
    activity: Callable[[], ActivityRecorder | None] = lambda: None
    """Returns the recent history of the cluster, or None until the node has joined."""
    batched: Callable[[int], None] = lambda status: None
    """Is called with the status of each append of a batch."""
    is_cut_off: Callable[[], bool] = bool
    """Returns whether the node knows no live leader of any partition."""
    load: LoadRecorder | None = None
    """Records the load of the last minute. The application starts and stops it."""
    used: Callable[[], None] = lambda: None
    """Is called for each request of an application, and each probe of a load balancer."""


@dataclass(frozen=True)
class Access:
    """Who may call the node, and from where."""

    hosts: Hosts = field(default_factory=Hosts)
    """The accepted `Host` names."""
    origins: Collection[str] = ()
    """The origins of the web applications that may call."""
    proxies: Proxies = field(default_factory=Proxies)
    """The reverse proxies whose forwarding headers count."""
    console: Console | None = None
    """Enables `/ui/`, and cross-origin requests from the members' pages."""
    founding_id: Callable[[], str] = str
    """Returns the cluster's founding id, or an empty string while this node has none."""
    callers: Callers | None = None
    """Authenticates requests. Without it, no credential is required."""
    admission: Admission | None = None
    """Authorizes requests, applies per-user limits and fair queueing, and audits deletions."""
    audit: Audit = field(default_factory=default_audit)
    insecure: InsecureCallers | None = None
    """Only in a transitional mode: counts the anonymous requests that `callers` admits."""
    counts_plain: bool = False
    """Whether `insecure` also counts the requests without TLS."""


class Administration(NamedTuple):
    """The services behind the operators' routes. A route without its service is left out."""

    checkpoints: Checkpoints | None = None
    backups: BackupSource | None = None
    scavenging: ScavengeControl | None = None
    retention: Callable[[], RetentionPreview | None] = lambda: None
    """Previews changes of the retention policies."""
    secrets: Sequence[str] = ()
    """The cluster secrets, one of which signs each change of the membership."""
    controller: Callable[[], Controller | None] = lambda: None
    """Applies changes of the membership."""
    founding: PartialFounding | None = None
    """Founds the cluster without some nodes."""
    users: ClusterUsers | None = None
    """None if the node has no users file."""

    def __repr__(self) -> str:
        return "<Administration>"  # without the secrets

    def routes(self, partitions: int, audit: Audit) -> Iterator[object]:
        if self.checkpoints is not None:
            yield CheckpointRoutes(self.checkpoints, audit)
        if self.backups is not None:
            yield BackupRoutes(self.backups, self.secrets, partitions, audit)
        if self.scavenging is not None:
            yield ScavengeRoutes(self.scavenging, audit)
        if self.secrets:
            yield MembershipRoutes(self.secrets, self.controller, audit, self.founding)
            yield UserRoutes(self.secrets, self.users, audit)


def make_app(
    service: FeedService,
    *,
    limits: Limits,
    health: Health,
    access: Access | None = None,
    administration: Administration | None = None,
    partitions: int = PARTITION_COUNT,
    node_id: str = "node",
    peers: PeerRequests | None = None,
    database: Describe | None = None,
) -> web.Application:
    """Build the application. `node_id` starts the names of the group members that it runs. Its `peers` run
    the other members, and help to preview retention policies. With `database`, there is no node."""
    access, administration = access or Access(), administration or Administration()
    callers, audit = access.callers, access.audit
    admission = access.admission or Admission(audit=audit)
    every_answer = _every_answer(health, default_error_log(), access)
    counting = [] if access.insecure is None else [_counting(access.insecure, access)]
    app = web.Application(middlewares=[*counting, every_answer], client_max_size=0)
    app[_BODY_BYTES_MAX] = body_bytes_max(limits)
    app.on_response_prepare.append(_add_headers)
    subscriptions = Subscriptions(service, partitions, callers, admission, health.is_cut_off)
    app.on_shutdown.append(subscriptions.close)
    shared = service, limits, partitions, admission
    workers = WorkerRoutes(*shared, node_id, peers)
    app[DRAIN] = workers.drain
    app.on_shutdown.append(workers.close)
    if callers is not None and callers.users is not None:
        callers.users.on_change.append(workers.end_revoked)
    top = TopRoutes(health.load, peers, limits)
    app.cleanup_ctx.append(top.recording)
    routes: list[object] = [
        WriteRoutes(*shared),
        BatchRoutes(*shared, health.batched),
        ReadRoutes(*shared),
        IdRoutes(*shared),
        LabelRoutes(*shared),
        ErasureReceiptRoutes(*shared),
        LogRoutes(*shared),
        TimerRoutes(*shared),
        subscriptions,
        GroupRoutes(*shared),
        workers,
        RetentionRoutes(*shared, audit, administration.retention, peers, is_database=bool(database)),
        *([DatabaseRoutes(database, limits)] if database else [ActivityRoutes(health.activity), top]),
        *administration.routes(partitions, audit),
        NodeRoutes(
            callers,
            health.readiness,
            health.partial_readiness,
            health.stop_readiness,
            health.metrics_render,
            health.metrics_of,
        ),
    ]
    by_route = {pair[1].route: pair for some in routes for pair in handlers_of(some).items()}
    handlers = dict(by_route.values())  # of two handlers for one route, the later one counts
    operations = list(handlers.values())
    if database:
        app.add_routes(routes_that_need_nodes())
        operations = list(map(with_database_errors, operations))
    api = ApiRoutes(operations, limits, partitions, access.proxies, requires_auth=callers is not None)
    app.add_routes(chain.from_iterable(starmap(routes_of, (handlers | handlers_of(api)).items())))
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
    add_founding_header(request, response)


def _counting(insecure: InsecureCallers, access: Access) -> Middleware:
    """The middleware of a transitional mode: counts the requests that a stricter mode would reject."""
    callers, console = access.callers, access.console

    @web.middleware
    async def counting(request: web.Request, handler: Handler) -> web.StreamResponse:
        with ExitStack() as calls:
            if access.counts_plain and not request.secure:
                calls.callback(insecure.begin("plain_http", origin_of((request.remote,))))
            is_public = is_preflight(request) or (console is not None and console.serves(request))
            if callers is not None and not is_public and callers.admits_anonymously(request):
                calls.callback(insecure.begin("anonymous_http", origin_of((request.remote,))))
            return await handler(request)

    return counting


async def _guarded(
    request: web.Request, handler: Handler, access: Access, repeats: Repeats
) -> web.StreamResponse:
    """Run the guards, and then the handler."""
    headers, forwarded, console = request.headers, access.proxies.forwarded(request), access.console
    check_host(headers, access.hosts, forwarded)
    if console is not None and console.serves(request):  # no data, so any site may link to it
        return console.respond(request, forwarded.prefix)
    origin = headers.get("Origin")
    if origin and (origin in access.origins or (console is not None and origin in console.origins())):
        allow_origin(request)
        if is_preflight(request):
            return preflight_response()
    else:
        check_origin(headers, forwarded)
    if access.callers is not None:
        await access.callers.admit(request)
    check_founding(request, access.founding_id())
    check_acceptable(request, _media_types(request))
    if (operation := operation_of(request)) is not None and operation.is_versioned:
        if request.method == QUERY_METHOD:
            await read_query_body(request, request.app[_BODY_BYTES_MAX])
        check_query(request, operation)
        if operation.takes_key:
            check_preconditions(request, operation)
            if operation.is_remembered:
                return await repeats.respond(request, handler)
    return await handler(request)


def _every_answer(health: Health, error_log: ClientErrorLog, access: Access) -> Middleware:
    """The middleware: runs the guards, and turns any exception into an error response."""
    repeats = Repeats()

    async def answer_to(request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            return await _guarded(request, handler, access, repeats)
        except AllsourceError as error:
            return error_response(request, error)
        except web.HTTPException as error:
            return http_error(request, error)
        except Exception as error:  # the last line of defence
            error_log.defect("unexpected error in the HTTP API", error, path=request.path[:200])
            return internal_error(request)

    @web.middleware
    async def every_answer(request: web.Request, handler: Handler) -> web.StreamResponse:
        connection_context_of(request).on_request_start(request.can_read_body)
        response = await answer_to(request, handler)
        if not request.content.is_eof():  # the rest of this body would be parsed as the next request
            response.force_close()
        health.answered(response.status)
        path = request.path
        is_of_application = path.startswith("/v1/") and not path.startswith(_OPERATOR_PATHS)
        if is_of_application or (path == "/health/ready" and "partial" in request.query):
            health.used()
        return response

    return every_answer
