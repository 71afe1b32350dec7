"""Authenticates HTTP requests before the handler reads the body, and audits what administrators do.

The first of these credentials that is present decides::

    X-Allsource-Signature: ...      signed with the cluster secret (`config.admin_key`): may do everything
    Authorization: Bearer TOKEN     a user's token, or the client secret (or `config.sign_in`), which may
                                    read, append, consume and delete everything. A link's token that
                                    was made with the cluster secret may do everything
    the connection's certificate    names a user

Of the routes, only the probes need no credential. A route's `Operation` gives the role that it requires;
`node.admission.authorization` decides on requests to the service.

Without a users file, the client secret also has the role `ops`. With `auth.anonymous: allow`, a request
with none of the three has those same rights. A request with an invalid credential is always rejected.
"""

import hmac
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple, NoReturn

from aiohttp import web

from allsource.cluster.budgets.unauthenticated import origin_of
from allsource.cluster.protocol.user_proof import CERTIFICATE, digest_of, read_access_token
from allsource.config.admin_key import SIGNATURE_HEADER, fault_of
from allsource.config.sign_in import is_sign_in_token
from allsource.node.admission.accounts import Accounts
from allsource.node.admission.authorization import MissingGrant, denied
from allsource.node.admission.grants import Grant
from allsource.node.admission.pipeline import Admission, PortService, UserAdmission
from allsource.node.admission.users import (
    WITH_CLIENT_SECRET,
    WITH_CLUSTER_SECRET,
    WITH_OPERATOR_LINK,
    User,
    Users,
)
from allsource.node.admission.watcher import UsersWatcher
from allsource.node.http.bodies import read_ahead
from allsource.node.http.connection_context import connection_context_of
from allsource.node.http.guards import NotSigned, check_signed
from allsource.node.http.operations import Operation, operation_of
from allsource.node.observe.audit import Audit
from allsource.storage.model.errors import AllsourceError, Rejected

SIGNED_BYTES_MAX = 64 << 10
"""The limit for a signed body, which has to be read before the caller is authenticated."""
_ABOUT_THE_NODE = (
    *("GET /metrics", "GET /v1/me", "GET /v1/cluster", "GET /v1/cluster/activity", "GET /v1/cluster/map"),
    "POST /v1/cluster/found",
)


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
"""An anonymous caller. Membership changes must still be signed."""
CLIENT_SECRET = "client secret"
"""The `credential` of a caller that has presented it."""


def caller_of(request: web.BaseRequest) -> Caller:
    """The caller of a request."""
    caller: Caller = request.get(_CALLER, _ANYBODY)
    return caller


def client_of(request: web.BaseRequest) -> str:
    """The name of the caller's program: the first product in `User-Agent`."""
    return request.headers.get("User-Agent", "").partition(" ")[0]


def admission_of(request: web.BaseRequest, admission: Admission, service: PortService) -> UserAdmission:
    """What submits requests for the caller."""
    return UserAdmission(
        admission, service, caller_of(request).user, request.remote or "", client_of(request)
    )


def administrator(
    request: web.Request, body: bytes, secrets: Sequence[str], audit: Audit, action: str, kind: str
) -> User:
    """The caller, who must have the role `admin` or sign the request even in a cluster without users.
    A rejection is audited as the `action`, and its error names the `kind` of request."""
    caller = caller_of(request)
    caller.check_again()
    if caller.user.has("admin"):
        return caller.user
    try:
        check_signed(request.headers, secrets, request.method, request.raw_path, body, kind)
    except NotSigned as error:
        audit.on_rejected(caller.user.name, request.remote or "", action, error.code)
        raise
    return WITH_CLUSTER_SECRET


async def audited[T](
    audit: Audit,
    request: web.Request,
    what: str,
    act: Awaitable[T],
    user: User | None = None,
    *,
    is_waiting: Callable[[Exception], bool] | None = None,
) -> T:
    """Await `act` and audit its outcome.

    `user` overrides the request's caller. `is_waiting` marks an action that a program retries every
    second. It tells which errors only make the program wait; the others are rejections.
    """
    who, address = (user or caller_of(request).user).name, request.remote or ""
    try:
        result = await act
    except Exception as error:  # audit internal errors too: the action may have taken effect
        code = error.code if isinstance(error, AllsourceError) else AllsourceError.code
        if is_waiting is None:
            audit.acted(who, address, what, code)
        elif not is_waiting(error):
            audit.on_rejected(who, address, what, code)
        raise
    audit.acted(who, address, what, "done")
    return result


class Callers:
    """Authenticates requests. `client_secrets` and `secrets` hold the current and previous client and
    cluster secrets. `accounts` counts the users' connections. `advice` tells a caller where to get a
    credential if there is no users file."""

    def __init__(
        self,
        users: UsersWatcher | None,
        client_secrets: Sequence[str],
        secrets: Sequence[str],
        audit: Audit,
        accounts: Accounts | None = None,
        *,
        allows_anonymous: bool = False,
        advice: str = "",
    ) -> None:
        self.users = users
        self.allows_anonymous = allows_anonymous
        self._accounts = accounts
        self._client_secrets = [secret for secret in client_secrets if secret]
        self._advice = advice if users is None else "`allsource users add` creates a token"
        self._secrets = [secret for secret in secrets if secret]
        self._audit = audit

    def admits_anonymously(self, request: web.Request) -> bool:
        """Whether the request is admitted only because anonymous callers are: it has no credential, or has
        the client secret on a route that needs a user with the role `ops`."""
        operation = operation_of(request)
        if not self.allows_anonymous or (operation is not None and operation.is_public):
            return False
        if SIGNATURE_HEADER in request.headers:
            return False
        if "Authorization" in request.headers:
            needs_ops = operation is not None and operation.role == "ops"
            return needs_ops and self._is_client_secret(_bearer_in(request))
        return not connection_context_of(request).certified

    async def admit(self, request: web.Request) -> None:
        """Authenticate a request. Raises `Unauthorized`, or `AccessDenied` if the route's role is
        missing."""
        operation = operation_of(request)
        if (operation is not None and operation.is_public) or self.admits_anonymously(request):
            return
        caller = await self._find(request)
        if self.users is not None and _depends_on_users(request, caller, operation):
            self.users.check_confirmed()
        if caller is None:
            self._reject(request)
        is_team = operation is not None and operation.serves_namespaces and caller.user.is_in_namespace
        if operation is not None and (role := operation.role) and not (is_team or caller.user.has(role)):
            origin = origin_of((request.remote,))
            self._audit.on_rejected(caller.user.name, origin, operation.route, f"lacks the role {role}")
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
            context.call_on_close(lambda: accounts.disconnected(context))

    async def _find(self, request: web.Request) -> Caller | None:
        if SIGNATURE_HEADER in request.headers:
            operation = operation_of(request)
            body = await read_ahead(request, (operation and operation.signed_bytes_max) or SIGNED_BYTES_MAX)
            given = request.headers[SIGNATURE_HEADER]
            fault = fault_of(given, self._secrets, request.method, request.raw_path, body)
            if fault is not None:
                self._reject(request, f"the request is not validly signed with the cluster secret: {fault}")
            return Caller(WITH_CLUSTER_SECRET)
        if "Authorization" in request.headers:
            return self._with_token(_bearer_in(request))
        certified = connection_context_of(request).certified
        if self.users and self.users.is_certified(certified) and (user := self.users.named(certified)):
            return Caller(user, CERTIFICATE, self.users)
        return None

    def _is_client_secret(self, text: str) -> bool:
        given = text.encode(errors="replace")
        return any(
            hmac.compare_digest(given, secret.encode()) or is_sign_in_token(text, secret, time.time())
            for secret in self._client_secrets
        )

    def _with_token(self, text: str) -> Caller | None:
        if self._is_client_secret(text):
            # Event ids derive from the user's name, so it must be the same on a node that requires nothing.
            return Caller(WITH_CLIENT_SECRET if self.users else _ANYBODY.user, CLIENT_SECRET)
        if self.users is None:  # declaring users ends the earlier links
            is_link = any(is_sign_in_token(text, secret, time.time()) for secret in self._secrets)
            return Caller(WITH_OPERATOR_LINK) if is_link else None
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
            why or f"the token is not valid: it is wrong, has expired or was revoked; {self._advice}"
            if is_given
            else f"authentication is required: send 'Authorization: Bearer TOKEN'; {self._advice}"
        )


def _depends_on_users(request: web.Request, caller: Caller | None, operation: Operation | None) -> bool:
    """Whether the request needs a node that knows the current users (rule 61). An operator must be able to
    examine any node, and to found a cluster."""
    if caller is None:
        return bool(read_access_token(_bearer_in(request)) or connection_context_of(request).certified)
    if caller.user.is_superuser:
        return False
    is_exempt = operation is not None and (operation.role == "ops" or operation.route in _ABOUT_THE_NODE)
    return not (is_exempt and caller.user.is_operator)


def _bearer_in(request: web.BaseRequest) -> str:
    """The token in `Authorization` (RFC 6750 §2.1); empty if there is none."""
    scheme, _, token = request.headers.get("Authorization", "").partition(" ")
    return token.strip() if scheme.lower() == "bearer" else ""
