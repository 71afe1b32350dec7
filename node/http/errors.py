"""Error responses: one JSON shape, and an HTTP status that tells the caller what to do.

::

    {"error": code, "message": what happened and what to do, "definite": whether it had no effect, ...}

The status is a summary for proxies and curl users; programs test `error` and `definite`. 503 always means
that nothing happened and the same request may succeed later (`Retry-After`). 504 means that the outcome is
unknown.
"""

from typing import Any

from aiohttp import web

from allsource.client.errors import EventNotHandled, HandlerFailed, WaitTimeout
from allsource.node.http.bodies import UnsupportedBody
from allsource.node.http.callers import Unauthorized
from allsource.node.http.guards import CrossSite, HostRefused, NotSigned, WrongCluster
from allsource.node.http.negotiation import NotAcceptable
from allsource.node.http.responses import respond
from allsource.storage.files.checkpoint import CheckpointExists, TooManyCheckpoints
from allsource.storage.model.errors import (
    AccessDenied,
    AllsourceError,
    CheckpointsUnsupported,
    ConditionFailed,
    ErasureIncomplete,
    EventIdConflict,
    EventsDeleted,
    HistoryChanged,
    InvalidRequest,
    MapChanged,
    MarkRefused,
    NotFound,
    NotOwner,
    OutcomeUnknown,
    QuotaExceeded,
    Rejected,
    StreamDeleted,
    TimerFired,
    TimestampAhead,
    TooLarge,
    Unavailable,
    UpgradeRequired,
    WrongExpectedTag,
    WrongExpectedVersion,
)


class PreconditionFailed(Rejected):
    """The resource does not have the version that `If-Match` or `If-None-Match` expects."""

    code = "precondition_failed"


class MemberGone(Rejected):
    """The member of a group has ended, or its node cannot be reached: join the group again."""

    code = "member_gone"


class BatchLost(Rejected):
    """The batch is no longer this member's to settle: stop working on it, and fetch again."""

    code = "batch_lost"


class NeedsNodes(Rejected):
    """The request needs the nodes of a cluster, and the server has one database."""

    code = "needs_nodes"


class ReadOnly(Rejected):
    """The server runs with `--read-only`."""

    code = "read_only"


class StoreMoved(Rejected):
    """`allsource move` takes the database's store to the cluster that the message names."""

    code = "store_moved"


STATUS_OF = {
    Unauthorized: 401,
    AccessDenied: 403,
    ErasureIncomplete: 403,
    QuotaExceeded: 403,
    TooLarge: 413,
    UnsupportedBody: 415,
    HostRefused: 403,
    CrossSite: 403,
    NotSigned: 403,
    NotAcceptable: 406,
    WrongCluster: 412,
    PreconditionFailed: 412,
    TooManyCheckpoints: 409,
    HistoryChanged: 409,
    InvalidRequest: 400,
    NotFound: 404,
    WrongExpectedVersion: 409,
    WrongExpectedTag: 409,
    ConditionFailed: 409,
    TimerFired: 409,
    MarkRefused: 409,
    MapChanged: 409,
    EventIdConflict: 409,
    BatchLost: 409,
    HandlerFailed: 409,
    EventNotHandled: 409,
    MemberGone: 410,
    StreamDeleted: 410,
    EventsDeleted: 410,
    UpgradeRequired: 409,
    TimestampAhead: 409,
    CheckpointExists: 409,
    CheckpointsUnsupported: 501,
    NeedsNodes: 501,
    ReadOnly: 403,
    StoreMoved: 409,
    NotOwner: 503,
    WaitTimeout: 503,
    Unavailable: 503,
    OutcomeUnknown: 504,
}
"""The status of a class and, unless they have their own, of its subclasses. Any other error is 500."""

RETRY_AFTER_S = 1
"""The shortest wait that the header can express. An election takes about a tenth of it."""


def status_of(error: AllsourceError) -> int:
    """The HTTP status of an error."""
    return status_of_kind(type(error))


def status_of_kind(kind: type[AllsourceError]) -> int:
    """The HTTP status of errors of a class."""
    return next((STATUS_OF[cls] for cls in kind.__mro__ if cls in STATUS_OF), 500)


def error_body(error: AllsourceError) -> dict[str, Any]:
    """The body of an error response. Details never override the first three keys."""
    body = {"error": error.code, "message": error.message, "definite": error.definite}
    return {**body, **error.details, **body}


def error_response(request: web.Request, error: AllsourceError) -> web.Response:
    """The response to a request that failed with `error`."""
    status = status_of(error)
    headers = {"Retry-After": str(retry_after_s(error))} if status == 503 else None
    if status == 401:
        headers = {"WWW-Authenticate": "Bearer"}
    response = respond(request, error_body(error), status, headers)
    if error.details.get("limit") == "connections":
        response.force_close()
    return response


def retry_after_s(error: AllsourceError) -> int:
    """The `Retry-After` value: the error's own estimate of the wait, rounded up to seconds."""
    wait_ms = error.details.get("retry_after_ms", error.details.get("wait_ms"))
    return max(RETRY_AFTER_S, -(-wait_ms // 1000)) if isinstance(wait_ms, int) else RETRY_AFTER_S


def internal_error(request: web.BaseRequest) -> web.Response:
    """The response to an unexpected exception."""
    message = (
        "an unexpected error, logged by the node; an append may have happened: retry with the same ids"
    )
    return respond(request, {"error": "internal", "message": message, "definite": False}, 500)


def http_error(request: web.BaseRequest, error: web.HTTPException) -> web.Response:
    """Convert aiohttp's own errors (no such route, wrong method, body too large) to the common shape."""
    headers: dict[str, str] = {}
    if isinstance(error, web.HTTPMethodNotAllowed):
        code, allowed = "method_not_allowed", ", ".join(sorted(error.allowed_methods))
        message = f"{request.method} is not allowed here; use {allowed}"
        headers["Allow"] = allowed
    elif isinstance(error, web.HTTPRequestEntityTooLarge):
        code, message = "too_large", "the body exceeds this node's size limit; split the append"
    elif error.status == 404:
        code = "no_such_route"
        path = request.path[:200]
        message = (
            f"there is nothing at {path}; GET /v1 lists the routes. Names must be URL-encoded. For the "
            "names . and .., write - in the path and the name in the query: /v1/streams/-/events?id=.."
        )
    else:
        code, message = "http_error", error.reason  # never its text, which may echo a header
    return respond(request, {"error": code, "message": message, "definite": True}, error.status, headers)
