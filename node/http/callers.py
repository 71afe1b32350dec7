"""Authenticates HTTP requests if the cluster has a users file, before the handler reads the body.

The first of these credentials that is present decides::

    X-Allsource-Signature: ...      signed with the cluster secret (`config.admin_key`): may do everything
    Authorization: Bearer TOKEN     a user's token, or the client secret, which may read, append,
                                    consume and delete everything
    the connection's certificate    names a user

Of the routes, only the probes need no credential. `ROLE_OF` gives the role that each route requires;
`node.admission.authorization` decides on requests to the service.

With `auth.anonymous: allow`, a request with none of the three is treated as in a cluster without users. A
request with an invalid credential is always rejected.
"""

from __future__ import annotations

import hmac
from collections.abc import Mapping, Sequence
from typing import NamedTuple, NoReturn

from aiohttp import web

from allsource.cluster.budgets.unauthenticated import origin_of
from allsource.cluster.protocol.access_token import digest_of, read_access_token
from allsource.cluster.protocol.user_proof import CERTIFICATE
from allsource.config.admin_key import SIGNATURE_HEADER, fault_of
from allsource.node.admission.accounts import Accounts
from allsource.node.admission.authorization import MissingGrant, denied
from allsource.node.admission.grants import Grant, Role
from allsource.node.admission.users import WITH_CLIENT_SECRET, WITH_CLUSTER_SECRET, User, Users
from allsource.node.admission.watcher import UsersWatcher
from allsource.node.http.bodies import read_ahead
from allsource.node.http.connection_context import connection_context_of
from allsource.node.observe.audit import Audit
from allsource.storage.model.errors import Rejected

SIGNED_BYTES_MAX = 64 << 10
"""The limit for a signed body, which has to be read before the caller is authenticated."""

PROBES = frozenset(("GET /health/live", "GET /health/ready"))
"""The routes that need no authentication."""

ROLE_OF: Mapping[str, Role | None] = {
    "GET /v1": None,
    "GET /v1/": None,
    "GET /v1/openapi.json": None,
    "GET /v1/asyncapi.json": None,
    "POST /v1/streams/{stream}/events": None,
    "POST /v1/append": None,
    "POST /v1/streams/{stream}/truncate": None,
    "POST /v1/streams/{stream}/erase": None,
    "DELETE /v1/streams/{stream}": None,
    "GET /v1/streams/{stream}/events": None,
    "GET /v1/streams/{stream}": None,
    "GET /v1/streams": None,
    "GET /v1/partitions/{partition}/events": None,
    "GET /v1/partitions/{partition}/marks/{name}": None,
    "GET /v1/tags/{tag}/events": None,
    "GET /v1/subscribe": None,
    "GET /v1/groups": None,
    "GET /v1/groups/{name}": None,
    "GET /v1/groups/{name}/parked": None,
    "POST /v1/groups/{name}/pause": None,
    "POST /v1/groups/{name}/resume": None,
    "POST /v1/groups/{name}/replay": None,
    "POST /v1/groups/{name}/skip": None,
    "GET /v1/retention": None,
    "PUT /v1/retention": None,
    "POST /v1/retention/resume": None,
    "GET /v1/me": None,
    "GET /v1/cluster": None,
    "GET /v1/cluster/activity": None,
    "GET /v1/cluster/map": None,
    "POST /v1/cluster/apply": "admin",
    "POST /v1/cluster/remove": "admin",
    "POST /v1/cluster/replace": "admin",
    "POST /v1/cluster/join": "admin",
    "POST /v1/backup/cut": "admin",
    "GET /v1/backup/logs/{partition}": "admin",
    "POST /v1/backup/done": "admin",
    "POST /v1/cut": "ops",
    "POST /v1/checkpoints": "ops",
    "GET /v1/checkpoints": "ops",
    "DELETE /v1/checkpoints/{name}": "ops",
    "POST /v1/scavenge": "admin",
    "GET /v1/scavenge": "admin",
    "GET /metrics": "ops",
}
"""The role that each route requires. None: any user may call it, subject to the grants for the request."""


class Unauthorized(Rejected):
    """The credential is missing or invalid: send `Authorization: Bearer TOKEN`."""

    code = "unauthorized"


class Caller(NamedTuple):
    """An authenticated caller and its credential."""

    user: User
    credential: str = ""
    users: UsersWatcher | None = None
    """The users file that the caller is listed in; None for a caller without a user entry."""

    def counts(self, now: Users) -> bool:
        """Whether the caller still has its credential and all the rights that it was admitted with."""
        return self.user.is_superuser or now.keeps(self.user, self.credential)

    def check_again(self) -> None:
        """Raise `Unauthorized` if the credential or a grant was revoked since the caller was admitted.

        After waiting for a body, a slot or a result, call this before acting or responding.
        """
        if self.users is not None and not self.counts(self.users.now):
            raise Unauthorized("your credential or one of your grants was revoked")


_CALLER = web.RequestKey("caller", Caller)
_ANYBODY = Caller(User("", grants=(Grant(frozenset(("ops",))),), is_superuser=True))
"""The caller if there is no users file, and an anonymous one. Membership changes must still be signed."""


def caller_of(request: web.BaseRequest) -> Caller:
    """The caller of a request."""
    found: Caller = request.get(_CALLER, _ANYBODY)
    return found


class Callers:
    """Authenticates requests. `client_secrets` and `secrets` hold the current and previous client and
    cluster secrets. `accounts` counts the users' connections."""

    def __init__(
        self,
        users: UsersWatcher,
        client_secrets: Sequence[str],
        secrets: Sequence[str],
        audit: Audit,
        accounts: Accounts | None = None,
        *,
        allows_anonymous: bool = False,
    ) -> None:
        self.users = users
        self.allows_anonymous = allows_anonymous
        self._accounts = accounts
        self._client_secrets = [one.encode() for one in client_secrets if one]
        self._secrets = secrets
        self._audit = audit

    def admits_anonymously(self, request: web.Request) -> bool:
        """Whether the request is admitted only because anonymous callers are: it has no credential, or has
        the client secret on a route that needs a user with the role `ops`."""
        if not self.allows_anonymous or (route := _route_of(request)) in PROBES:
            return False
        if SIGNATURE_HEADER in request.headers:
            return False
        if "Authorization" in request.headers:
            return ROLE_OF.get(route) == "ops" and self._is_client_secret(_bearer_in(request))
        return not connection_context_of(request).certified

    async def admit(self, request: web.Request) -> None:
        """Authenticate a request. Raises `Unauthorized`, or `AccessDenied` if the route's role is
        missing."""
        route = _route_of(request)
        if route in PROBES or self.admits_anonymously(request):
            return
        caller = await self._find(request)
        if caller is None:
            self._reject(request)
        role = ROLE_OF[route] if route else None
        if role is not None and not caller.user.has(role):
            origin = origin_of((request.remote,))
            self._audit.on_rejected(caller.user.name, origin, route, f"lacks the role {role}")
            raise denied(caller.user, MissingGrant(role))
        if not caller.user.is_superuser and self._accounts is not None:
            self._count(request, caller.user.name, self._accounts)
        request[_CALLER] = caller

    def _count(self, request: web.Request, user: str, accounts: Accounts) -> None:
        """Count the connection for this user. Raises `Overloaded` at the user's connection limit."""
        context = connection_context_of(request)
        is_new = accounts.user_of_connection(context) is None
        if (refused := accounts.connected(context, user)) is not None:
            raise refused
        if is_new:
            context.at_end(lambda: accounts.disconnected(context))

    async def _find(self, request: web.Request) -> Caller | None:
        if SIGNATURE_HEADER in request.headers:
            body = await read_ahead(request, SIGNED_BYTES_MAX)
            given = request.headers[SIGNATURE_HEADER]
            fault = fault_of(given, self._secrets, request.method, request.raw_path, body)
            if fault is not None:
                self._reject(request, f"the request is not validly signed with the cluster secret: {fault}")
            return Caller(WITH_CLUSTER_SECRET)
        if "Authorization" in request.headers:
            return self._with_token(_bearer_in(request))
        certified = connection_context_of(request).certified
        if self.users.is_certified(certified) and (user := self.users.named(certified)) is not None:
            return Caller(user, CERTIFICATE, self.users)
        return None

    def _is_client_secret(self, text: str) -> bool:
        given = text.encode(errors="replace")
        return any(hmac.compare_digest(given, secret) for secret in self._client_secrets)

    def _with_token(self, text: str) -> Caller | None:
        if self._is_client_secret(text):
            return Caller(WITH_CLIENT_SECRET)
        user = self.users.now.with_token(text)
        return None if user is None else Caller(user, digest_of(text), self.users)

    def _reject(self, request: web.Request, why: str = "") -> NoReturn:
        """Audit the failed authentication and raise `Unauthorized`."""
        token = read_access_token(_bearer_in(request))
        is_given = bool({SIGNATURE_HEADER, "Authorization"} & request.headers.keys())
        self._audit.on_rejected(
            token.user if token is not None else "",
            origin_of((request.remote,)),
            "ask over HTTP",
            "wrong key or token" if is_given else "no token",
        )
        raise Unauthorized(
            why or "the token is not valid for this cluster: it is wrong, or was revoked"
            if is_given
            else "this cluster requires authentication: send 'Authorization: Bearer TOKEN' (`allsource "
            "users add` creates a token)"
        )


def _route_of(request: web.Request) -> str:
    """The route as `METHOD /path`; empty if no route matched."""
    info = request.match_info
    if info.http_exception is not None or info.route.resource is None:
        return ""
    method = "GET" if request.method == "HEAD" else request.method
    return f"{method} {info.route.resource.canonical}"


def _bearer_in(request: web.BaseRequest) -> str:
    """The token in `Authorization` (RFC 6750 §2.1); empty if there is none."""
    scheme, _, token = request.headers.get("Authorization", "").partition(" ")
    return token.strip() if scheme.lower() == "bearer" else ""
