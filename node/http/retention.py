"""`/v1/retention`: read and replace the retention policies.

The version of the policies is the `ETag`. A `PUT` with `If-Match` changes nothing unless it is current.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Annotated, Any, NotRequired, TypedDict

import msgspec
from aiohttp import web

from allsource.config.schema import Limits
from allsource.node.admission.pipeline import Service
from allsource.node.http.bodies import read_body
from allsource.node.http.callers import SIGNED_BYTES_MAX, caller_of
from allsource.node.http.errors import PreconditionFailed
from allsource.node.http.queries import Query
from allsource.node.http.responses import respond
from allsource.node.observe.audit import Audit
from allsource.node.requests.internal import within
from allsource.node.retention.policies import authorize, change_policies, read_policies
from allsource.node.retention.service import Retention
from allsource.storage.model.append import policy_request
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.errors import NoOwner, Overloaded, WrongExpectedVersion
from allsource.storage.model.events import new_event_id
from allsource.storage.model.partition import STREAM_ID_BYTES_MAX
from allsource.storage.model.retention import POLICIES_MAX, Policies, changed_prefixes, policies_of

_Limit = Annotated[int, msgspec.Meta(ge=1, le=NUMBER_MAX)]


class Policy(msgspec.Struct, forbid_unknown_fields=True):
    """Limits on the streams whose names begin with `prefix`. It needs at least one limit."""

    prefix: Annotated[str, msgspec.Meta(max_length=STREAM_ID_BYTES_MAX)]
    max_age: Annotated[str, msgspec.Meta(description="With a unit: ms, s, m, h or d.")] | None = None
    max_count: _Limit | None = None
    max_bytes: _Limit | Annotated[str, msgspec.Meta(description="With a unit, such as 10GiB.")] | None = (
        None
    )
    wait_for_groups: bool = True


class PolicyList(msgspec.Struct, forbid_unknown_fields=True):
    """All retention policies of the cluster."""

    policies: Annotated[list[Policy], msgspec.Meta(max_length=POLICIES_MAX)]


class PolicyEffect(TypedDict):
    """What a policy would delete now. `held` counts further events that wait for consumer groups."""

    prefix: str
    streams: int
    events: int
    held: int


class PoliciesSet(TypedDict):
    """The policies. A dry run adds their effects in the partitions of which this node has a replica."""

    policies: list[Policy]
    effects: NotRequired[list[PolicyEffect]]
    partitions_examined: NotRequired[int]


def retention_routes(
    service: Service, limits: Limits, audit: Audit, retention: Callable[[], Retention | None]
) -> list[web.RouteDef]:
    """The routes. `retention` returns None until this node has joined."""
    previewing = asyncio.Lock()

    async def get(request: web.Request) -> web.Response:
        submit, caller = within(service.submit, Query(request).timeout_ms(limits)), caller_of(request)
        if not caller.user.has("ops"):
            authorize(caller.user, [])
        policies, version = await read_policies(submit)
        caller.check_again()
        return _respond(request, policies, version)

    async def put(request: web.Request) -> web.Response:
        query, caller = Query(request, "dry_run"), caller_of(request)
        is_dry = not query.choice("dry_run", "false", "true")
        submit = within(service.submit, query.timeout_ms(limits))
        body = (await read_body(request, SIGNED_BYTES_MAX)).decoded(PolicyList)
        policies = policies_of(map(msgspec.structs.asdict, body.policies))
        while True:
            old, version = await read_policies(submit)
            caller.check_again()
            if not _matches(request, version):
                authorize(caller.user, [])
                raise PreconditionFailed(
                    f'If-Match is not the current ETag, "{version}" with its quotes; nothing was changed.'
                    " Read the policies again, and repeat the change"
                )
            if is_dry:
                prefixes = changed_prefixes(old, policies)
                authorize(caller.user, prefixes)
                return _respond(request, policies, version, **await preview(policies, prefixes))
            if policies == old:
                authorize(caller.user, [])
                return _respond(request, policies, version)
            change = policy_request(policies, new_event_id(), version)
            try:
                await change_policies(submit, audit, caller.user, request.remote or "", change)
            except WrongExpectedVersion:
                continue
            return _respond(request, policies, version + 1)

    async def preview(policies: Policies, changed: list[str]) -> dict[str, Any]:
        """The effects under the changed prefixes, which are all that the caller is authorized for."""
        if (node := retention()) is None:
            raise NoOwner("this node has not joined the cluster yet")
        if previewing.locked():
            raise Overloaded("another dry run is in progress on this node; try again when it has ended")
        if refusal := node.refusal():
            raise refusal
        async with previewing:
            effects, partitions = await node.preview(policies, tuple(changed))
        return {"effects": [one._asdict() for one in effects], "partitions_examined": partitions}

    return [web.get("/v1/retention", get), web.put("/v1/retention", put)]


def _matches(request: web.Request, version: int) -> bool:
    """Whether `If-Match` allows this version. A proxy that compresses responses makes the tag weak."""
    tags = ",".join(request.headers.getall("If-Match", ("*",))).split(",")
    return any(tag.strip() in ("*", f'"{version}"', f'W/"{version}"') for tag in tags)


def _respond(request: web.Request, policies: Policies, version: int, **more: Any) -> web.Response:
    body = {"policies": [policy.as_json() for policy in policies], **more}
    return respond(request, body, headers={"ETag": f'"{version}"'})
