"""`/v1/retention`: read, replace and resume the retention policies.

A namespace's user sees and replaces only a part of them (`node.retention.policies`).

The version of the policies is the `ETag`. A change with `If-Match` does nothing unless it is current, and
one without it can only add policies.

A dry run covers the whole cluster. A node that lacks a current replica of some partition repeats the
request to its peers, with `local=true`. Each node measures `max_bytes` over its own replicas, so their
results for one partition can differ, and the largest counts.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain
from typing import Annotated, Any, NotRequired, Protocol, TypedDict

import msgspec
from aiohttp import web

from allsource.node.http import schemas
from allsource.node.http.bodies import read_body, read_bytes
from allsource.node.http.callers import SIGNED_BYTES_MAX, caller_of
from allsource.node.http.errors import PreconditionFailed
from allsource.node.http.idempotency import identity_of, receipt_id, stored_event
from allsource.node.http.operations import APPENDS, NEEDS_LEADER, Operation, Parameter, Returns
from allsource.node.http.queries import TIMEOUTS, Query
from allsource.node.http.responses import respond
from allsource.node.http.submission import ServiceRoutes
from allsource.node.observe.audit import Audit
from allsource.node.peer_requests import PeerRequests
from allsource.node.requests.internal import SubmitSystem, within
from allsource.node.retention.policies import (
    affected_prefixes,
    authorize,
    change_policies,
    looks_same,
    merged,
    read_policies,
    seen_by,
)
from allsource.node.retention.service import Effect
from allsource.storage.model.appends.append import AppendPart, AppendRequest
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.deletion.retention import (
    POLICIES_MAX,
    RESUMED,
    Policies,
    StoredPolicies,
    encode_policies,
    policies_of,
    policy_chunks,
    scope_warnings,
)
from allsource.storage.model.errors import (
    AccessDenied,
    EventIdConflict,
    InvalidRequest,
    NoOwner,
    OutcomeUnknown,
    Unavailable,
    WrongExpectedVersion,
)
from allsource.storage.model.etags import versions_in
from allsource.storage.model.partition import POLICY_STREAM, STREAM_ID_BYTES_MAX, partition_of

_CONNECTION_CHECK_S = 0.2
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
    suspended: Annotated[
        bool, msgspec.Meta(description="Ignored, so that the response to a `GET` is a valid body.")
    ] = False


class StoredPolicyList(TypedDict):
    """All retention policies of the cluster. After a restore they are `suspended`, and delete nothing."""

    policies: list[Policy]
    suspended: NotRequired[bool]


class PolicyEffect(TypedDict):
    """What a policy would delete now. `held` counts further events that wait for consumer groups, and
    `held_by_parked` those of them that are parked or follow a parked event."""

    prefix: str
    streams: int
    events: int
    held: int
    held_by_parked: int


class PartitionEffects(TypedDict):
    """The effects in one partition."""

    partition: int
    effects: list[PolicyEffect]


class PoliciesSet(StoredPolicyList):
    """The policies. A dry run adds their effects."""

    effects: NotRequired[list[PolicyEffect]]
    partitions_examined: NotRequired[int]
    is_upper_bound: NotRequired[bool]
    warnings: NotRequired[list[str]]
    by_partition: NotRequired[list[PartitionEffects]]


class _PeerPreview(msgspec.Struct):
    by_partition: list[PartitionEffects]


_POLICIES = {"policies": [{"prefix": "metrics-", "max_age": "30d"}]}
_CHANGED = Returns("The policies. `ETag` has their version.", PoliciesSet, _POLICIES)
_CHANGE_PARAMETERS = (
    Parameter(
        "dry_run", "query", "Change nothing, and report what the change would delete now.", schemas.FLAG
    ),
    Parameter(
        "local",
        "query",
        "With `dry_run`: examine only this node's current replicas, and report each one.",
        schemas.FLAG,
    ),
    Parameter(
        "If-Match", "header", "The `ETag` of the policies that the request replaces.", {"type": "string"}
    ),
    *TIMEOUTS,
)


class RetentionPreview(Protocol):
    """What a dry run needs from the store. `node.retention.service.Retention` describes the methods."""

    async def preview(self, policies: Policies, under: tuple[str, ...]) -> dict[int, list[Effect]]: ...


@dataclass
class RetentionRoutes(ServiceRoutes):
    """The handlers. `retention` returns None until this node has joined."""

    audit: Audit
    retention: Callable[[], RetentionPreview | None]
    peers: PeerRequests | None
    is_database: bool = False
    previewing: asyncio.Lock = field(default_factory=asyncio.Lock)

    @Operation(
        "PUT /v1/retention",
        "setRetention",
        {200: _CHANGED},
        errors=(*APPENDS, PreconditionFailed, EventIdConflict, OutcomeUnknown),
        parameters=_CHANGE_PARAMETERS,
        body=PolicyList,
        example=_POLICIES,
    )
    async def replace(self, request: web.Request) -> web.Response:
        """Replace all retention policies.

        Changing or removing a policy needs `If-Match`. The request needs the role `delete` under each
        prefix whose policy is added, changed or removed.
        """
        return await self._change(request)

    @Operation(
        "POST /v1/retention/resume",
        "resumeRetention",
        {200: _CHANGED},
        errors=(*APPENDS, PreconditionFailed, OutcomeUnknown),
        parameters=_CHANGE_PARAMETERS,
    )
    async def resume(self, request: web.Request) -> web.Response:
        """Resume the retention policies and the timers that a restore has suspended.

        It needs the role `delete` under the prefix of every policy.
        """
        return await self._change(request)

    @Operation(
        "GET /v1/retention",
        "getRetention",
        {200: Returns("The policies. `ETag` has their version.", StoredPolicyList, _POLICIES)},
        errors=NEEDS_LEADER,
        parameters=TIMEOUTS,
    )
    async def read(self, request: web.Request) -> web.Response:
        """Read the retention policies."""
        submit = within(self.service.submit, Query(request).timeout_ms(self.limits))
        caller = caller_of(request)
        if not caller.user.has("ops"):
            authorize(caller.user, [])
        stored = await read_policies(submit)
        caller.check_again()
        return _respond(request, stored)

    async def _change(self, request: web.Request) -> web.Response:
        query, caller = Query(request), caller_of(request)
        is_dry, is_local = query.flag("dry_run"), query.flag("local")
        if is_local and not is_dry:
            raise InvalidRequest("query parameter 'local' needs dry_run=true; nothing was changed")
        submit = within(self.service.submit, query.timeout_ms(self.limits))
        given, resumes = await _policies_in(request), request.method == "POST"
        identity, home = identity_of(request), partition_of(POLICY_STREAM, self.partitions)
        needs_receipt = identity is not None and request.headers.get("If-Match", "*") == "*"
        while True:
            old = await read_policies(submit)
            caller.check_again()
            authorize(caller.user, [])
            if (
                identity is not None
                and not is_dry
                and (stored := await stored_event(submit, [home], receipt_id(identity)))
            ):
                return _repeated(request, StoredPolicies.of(stored), given)
            if not await _matches(request, submit, old):
                raise PreconditionFailed(
                    f'If-Match is not the current ETag, "{old.version}"; nothing was'
                    " changed. Read the policies again, and repeat the change"
                )
            seen = seen_by(caller.user, old)
            policies = seen.policies if given is None else given
            new = StoredPolicies(policies, old.version, old.suspended and not resumes)
            seen.check_prefixes(policies)
            if is_dry:
                new = new._replace(policies=merged(caller.user, old, policies))
                prefixes = affected_prefixes(
                    caller.user, old, new.policies, resumes=resumes and old.suspended
                )
                authorize(caller.user, prefixes)
                preview = self._preview(request, new, prefixes, is_local=is_local)
                return _respond(request, new, **await _while_connected(request, preview))
            if "If-Match" not in request.headers:
                with suppress(AccessDenied):  # `change_policies` raises and audits it
                    authorize(caller.user, affected_prefixes(caller.user, seen, policies, resumes=False))
                    seen.check_none_replaced(policies, "send the ETag of GET /v1/retention as If-Match")
            if new == seen and not needs_receipt:  # else a late copy could undo the next change
                return _respond(request, old)
            chunks = policy_chunks(policies, receipt_id(identity), RESUMED if resumes else b"")
            append = AppendRequest((AppendPart(POLICY_STREAM, old.version, chunks),))
            try:
                result = await change_policies(
                    submit, self.audit, caller.user, request.remote or "", append
                )
            except WrongExpectedVersion:
                continue
            return _respond(request, new._replace(version=result.streams[0].last_version))

    async def _preview(
        self, request: web.Request, new: StoredPolicies, prefixes: list[str], *, is_local: bool
    ) -> dict[str, Any]:
        """The effects under these prefixes, which are all that the caller is authorized for."""
        if (node := self.retention()) is None:
            raise NoOwner("this node has not joined the cluster yet")
        under = tuple(prefixes)
        async with self.previewing:  # one at a time, because each examines the whole store
            by_partition = await node.preview(new.policies, under)
        caller_of(request).check_again()
        is_partial = len(by_partition) < self.partitions
        sized = [policy for policy in new.policies if policy.size and policy.prefix.startswith(under)]
        has_size = bool(sized)
        # A database's preview measures the size without applying the count first.
        overestimates = self.is_database and any(policy.max_count for policy in sized)
        more: dict[str, Any] = {}
        if is_local:
            more["by_partition"] = [
                {"partition": partition, "effects": [effect._asdict() for effect in effects]}
                for partition, effects in sorted(by_partition.items())
            ]
        elif is_partial:
            failures = await self._add_peers(request, new, by_partition)
            if len(by_partition) < self.partitions or (failures and has_size):
                raise _incomplete(sorted(set(range(self.partitions)) - by_partition.keys()), failures)
        sums = {policy.prefix: Effect(policy.prefix) for policy in new.policies if policy.prefix in under}
        for effect in chain.from_iterable(by_partition.values()):
            sums[effect.prefix] = sums.get(effect.prefix, Effect(effect.prefix)).plus(effect)
        return {
            "effects": [effect._asdict() for effect in sums.values()],
            "partitions_examined": len(by_partition),
            "is_upper_bound": overestimates or (is_partial and has_size and not is_local),
            "warnings": scope_warnings(seen_by(caller_of(request).user, new).policies, prefixes),
            **more,
        }

    async def _add_peers(
        self, request: web.Request, new: StoredPolicies, by_partition: dict[int, list[Effect]]
    ) -> list[str]:
        """Merge the peers' previews into `by_partition`, and return their failures."""
        if self.peers is None:
            return []
        body = encode_policies(new.policies) if request.method == "PUT" else b""
        target = f"{request.path}?dry_run=true&local=true"
        responses, failures = await self.peers.ask(request.method, target, body, f'"{new.version}"')
        for response in responses:
            for part in msgspec.json.decode(response, type=_PeerPreview).by_partition:
                every = [
                    *by_partition.get(part["partition"], ()),
                    *(Effect(**effect) for effect in part["effects"]),
                ]
                every.sort(key=lambda effect: (effect.events, effect.held))
                by_partition[part["partition"]] = list({effect.prefix: effect for effect in every}.values())
        return failures


async def _while_connected(request: web.Request, preview: Awaitable[dict[str, Any]]) -> dict[str, Any]:
    """Ends a dry run whose caller has left, because the next one waits for it."""
    task = asyncio.ensure_future(preview)
    try:
        while request.transport is not None:
            if (await asyncio.wait([task], timeout=_CONNECTION_CHECK_S))[0]:
                return task.result()
        raise Unavailable("the dry run was abandoned; nothing was changed")
    finally:
        task.cancel()


async def _policies_in(request: web.Request) -> Policies | None:
    """The policies in the body; None for a request to resume."""
    if request.method == "PUT":
        body = (await read_body(request, SIGNED_BYTES_MAX)).decoded(PolicyList)
        return policies_of(map(msgspec.structs.asdict, body.policies))
    if (await read_bytes(request, SIGNED_BYTES_MAX)).strip() not in (b"", b"{}"):
        raise InvalidRequest("this route takes no body; nothing was changed")
    return None


def _repeated(request: web.Request, stored: StoredPolicies, given: Policies | None) -> web.Response:
    """The response to a request whose key has already stored policies."""
    stored = seen_by(caller_of(request).user, stored)
    if given is not None and encode_policies(given) != encode_policies(stored.policies):
        raise EventIdConflict("this request's key was used for other policies; nothing was changed")
    return _respond(request, stored)


def _incomplete(unexamined: list[int], failures: list[str]) -> Unavailable:
    reasons = failures
    if unexamined:
        reasons = [
            f"no current replica of partition {', '.join(map(str, unexamined))} responded",
            *failures,
        ]
    return Unavailable(f"the dry run cannot cover the whole cluster: {'; '.join(reasons)}")


async def _matches(request: web.Request, submit: SubmitSystem, newest: StoredPolicies) -> bool:
    """Whether `If-Match` allows these policies."""
    header = ",".join(request.headers.getall("If-Match", ("*",)))
    version, *others = versions_in(header)
    if header == "*" or newest.version in (version, *others):
        return True
    if version is None or version > newest.version:
        return False
    earlier = await read_policies(submit, version) if version else StoredPolicies()
    return looks_same(caller_of(request).user, earlier, newest)


def _respond(request: web.Request, stored: StoredPolicies, **more: Any) -> web.Response:
    stored = seen_by(caller_of(request).user, stored)
    body = {"policies": [policy.as_json() for policy in stored.policies], **more}
    if stored.suspended:
        body["suspended"] = True
    return respond(request, body, headers={"ETag": f'"{stored.version}"'})
