"""`GET /v1/me`: who the caller is, and what it may do."""

from __future__ import annotations

from typing import Annotated, Literal, TypedDict

from aiohttp import web
from msgspec import Meta

from allsource.cluster.protocol.user_proof import CERTIFICATE
from allsource.node.admission.grants import ROLES, Grant, Role
from allsource.node.admission.users import WITH_CLIENT_SECRET, WITH_CLUSTER_SECRET
from allsource.node.http.callers import Caller, Callers, caller_of
from allsource.node.http.queries import Query
from allsource.node.http.responses import respond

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


def me_routes(callers: Callers | None) -> list[web.RouteDef]:
    """The route. `callers` is the one given to `make_app`."""
    mode: AuthMode = "off" if callers is None else "optional" if callers.allows_anonymous else "required"

    async def me(request: web.Request) -> web.Response:
        Query(request)
        return respond(request, _describe(caller_of(request), mode))

    return [web.get("/v1/me", me)]


def _describe(caller: Caller, mode: AuthMode) -> Me:
    user, roles = caller.user, set(ROLES)
    credential: Credential
    if not user.is_superuser:
        credential = "certificate" if caller.credential == CERTIFICATE else "token"
    elif user is WITH_CLIENT_SECRET:
        credential = "client_secret"
        roles -= {"admin"} if mode == "optional" else {"admin", "ops"}  # `Callers.admits_anonymously`
    else:
        credential = "cluster_secret" if user is WITH_CLUSTER_SECRET else "none"
    return {
        "user": None if user.is_superuser else user.name,
        "auth_mode": mode,
        "credential": credential,
        "unrestricted": user.is_superuser,
        "grants": list(map(_grant_facts, [Grant(frozenset(roles))] if user.is_superuser else user.grants)),
    }


def _grant_facts(grant: Grant) -> GrantFacts:
    everything = ["*"] if grant.is_unscoped else []
    return {
        "roles": [role for role in ROLES if role in grant.roles],
        "streams": [*grant.streams, *everything],
        "tags": [*grant.tags, *everything],
        "groups": [*grant.groups, *everything],
    }
