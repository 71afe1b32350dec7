"""What differs when the API serves one database instead of a node (`allsource serve`): the status, and the
routes that need nodes."""

from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, replace
from typing import Annotated, Any

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler, Middleware
from msgspec import Meta

from allsource.cluster.membership.status import ClusterWarning, RetentionHold
from allsource.config.schema import Limits
from allsource.node.http.backups import BackupRoutes
from allsource.node.http.callers import caller_of
from allsource.node.http.checkpoints import CheckpointRoutes
from allsource.node.http.cluster import ActivityRoutes, MembershipRoutes
from allsource.node.http.errors import NeedsNodes, ReadOnly, StoreMoved
from allsource.node.http.operations import Operation, Returns, operation_of, operations_of, routes_of
from allsource.node.http.queries import TIMEOUTS, Query
from allsource.node.http.responses import respond
from allsource.node.http.scavenge import ScavengeRoutes
from allsource.node.http.top import TopRoutes
from allsource.node.http.users import UserRoutes
from allsource.storage.model.errors import Unavailable

_NEED_NODES = (
    ActivityRoutes,
    BackupRoutes,
    CheckpointRoutes,
    MembershipRoutes,
    ScavengeRoutes,
    TopRoutes,
    UserRoutes,
)
_MAY_ONLY_READ = ("waitForGroup", "setRetention", "resumeRetention", "eraseByLabel")
"""The first only waits, and the others have a dry run. The service refuses their appends."""
READ_ONLY = "this server runs with --read-only; nothing was changed"
_FOR_OPERATORS = ("stored_bytes", "timers_late_ms", "retention_holds", "suspended_policies")


class DatabaseView(msgspec.Struct, frozen=True, kw_only=True):
    """The status of a database. The fields that can be null are null without the role `ops` or `admin`."""

    database: Annotated[str, Meta(description="The schema, database and host, or the directory.")]
    cluster_id: str
    founding_id: str
    nodes: Annotated[list[dict[str, Any]], Meta(max_length=0)]
    partitions: list[dict[str, int]]
    version: Annotated[str, Meta(description="The version of allsource.")]
    server_version: Annotated[str, Meta(description="The version of PostgreSQL; empty for a directory.")]
    read_only: Annotated[bool, Meta(description="Whether `allsource serve` runs with `--read-only`.")]
    refuses_writes: Annotated[str, Meta(description="Why the database accepts no writes, or empty.")]
    warnings: list[ClusterWarning]
    stored_bytes: Annotated[int | None, Meta(description="The size of its tables and indexes.")]
    timers_late_ms: Annotated[int | None, Meta(description="How long the oldest pending timer is overdue.")]
    retention_holds: Annotated[
        list[RetentionHold] | None, Meta(description="Also null until counted. They can be minutes old.")
    ]
    suspended_policies: Annotated[
        list[dict[str, Any]] | None, Meta(description="Also null unless a restore has suspended retention.")
    ] = None


Describe = Callable[[float], Awaitable[DatabaseView]]
"""Reads the status within this many seconds."""


@dataclass
class DatabaseRoutes:
    """The handler that replaces a node's for the same route."""

    describe: Describe
    limits: Limits

    @Operation(
        "GET /v1/cluster",
        "describeCluster",
        {200: Returns("The status.", DatabaseView)},
        errors=(Unavailable,),
        parameters=TIMEOUTS,
    )
    async def describe_database(self, request: web.Request) -> web.Response:
        """Read the status of the database."""
        view = msgspec.to_builtins(await self.describe(Query(request).timeout_ms(self.limits) / 1000))
        caller = caller_of(request)
        caller.check_again()
        if not (caller.user.is_superuser or caller.user.has("ops") or caller.user.has("admin")):
            view |= dict.fromkeys(_FOR_OPERATORS)
        return respond(request, view)


def with_database_errors(operation: Operation) -> Operation:
    """The operation as the OpenAPI document of a database describes it."""
    if not operation.takes_key:
        return operation
    return replace(operation, errors=(*operation.errors, ReadOnly, StoreMoved, NeedsNodes))


@web.middleware
async def refusing_changes(request: web.Request, handler: Handler) -> web.StreamResponse:
    """The middleware of `--read-only`. It refuses a change before its handler starts, also one that would
    have no effect or would write only later, as a new member of a group does."""
    operation = operation_of(request)
    if operation is not None and operation.takes_key and operation.name not in _MAY_ONLY_READ:
        raise ReadOnly(READ_ONLY)
    return await handler(request)


def explaining_outages(outage: Callable[[], str]) -> Middleware:
    """The middleware that gives a 503 the database's reason, which `outage` returns while there is one."""

    @web.middleware
    async def explain(request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            return await handler(request)
        except Unavailable as error:
            if type(error) is Unavailable and (reason := outage()):
                raise Unavailable(reason) from error
            raise

    return explain


def routes_that_need_nodes() -> Iterator[web.RouteDef]:
    """The routes that a database lacks. Each responds with `needs_nodes`."""
    for routes in _NEED_NODES:
        for operation in operations_of(routes).values():
            yield from routes_of(_needs_nodes, operation)


async def _needs_nodes(request: web.Request) -> web.Response:
    raise NeedsNodes("this route needs the nodes of a cluster, and this server has one database")
