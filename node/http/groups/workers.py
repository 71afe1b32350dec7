"""The routes under `/v1/groups/{name}/members`, through which a worker in any language is in a group.

A member's name has the id of the node that runs it, and a digest of the user who joined. So any node can
check the caller and forward the request, as a load balancer requires, without sharing state.
"""

import asyncio
import hashlib
import re
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple
from urllib.parse import quote

import aiohttp
from aiohttp import web
from msgspec import UNSET, msgpack, structs

from allsource.client.consuming.options import Backoff, Options
from allsource.client.consuming.parking import ERROR_CHARACTERS_MAX
from allsource.client.consuming.prefetch import size_of
from allsource.client.errors import HandlerFailed
from allsource.cluster.protocol.requests import GroupHeartbeat
from allsource.cluster.protocol.subscriptions import read_of
from allsource.cluster.sockets.http import why_no_response
from allsource.config.schema import Limits
from allsource.node.admission.pipeline import Admission
from allsource.node.admission.users import User, Users
from allsource.node.http import schemas
from allsource.node.http.bodies import read_ahead, read_object
from allsource.node.http.callers import Caller, caller_of, client_of
from allsource.node.http.clock import CLOCK_HEADER, advance_clock, clock_in
from allsource.node.http.connection_context import connection_context_of
from allsource.node.http.errors import BatchLost, MemberGone
from allsource.node.http.groups import shapes
from allsource.node.http.groups.batches import Batches, Outcome
from allsource.node.http.groups.joins import JoinReceipt, new_nonce
from allsource.node.http.groups.member import POLL_S, STOPPING_S, HostedMember
from allsource.node.http.groups.memory import MemberFeed, MemberMemory
from allsource.node.http.groups.quotations import without_data
from allsource.node.http.groups.routes import GROUP_NAME, check_empty
from allsource.node.http.groups.store import MemberAdmission, MemberStore, ServiceStore
from allsource.node.http.idempotency import KEY_HEADER, identity_of, key_of
from allsource.node.http.negotiation import preferred_type
from allsource.node.http.operations import NEEDS_LEADER, WITH_BODY, Errors, Operation, Parameter, Returns
from allsource.node.http.queries import TIMEOUTS, Query, group_in, milliseconds
from allsource.node.http.responses import VALUE_TYPES, answer, events_body, respond
from allsource.node.http.subscriptions.feed import FeedService
from allsource.node.http.subscriptions.subscribe import start_of
from allsource.node.peer_requests import PeerRequests
from allsource.node.requests.internal import within
from allsource.storage.model.errors import (
    AccessDenied,
    EventsDeleted,
    InvalidRequest,
    NoOwner,
    OutcomeUnknown,
    Overloaded,
    ShuttingDown,
)
from allsource.storage.model.labels import empty_filter
from allsource.storage.model.reads.subscriptions import EventSource, selection_of

MEMBERS_MAX = 128
"""The most members that one node runs."""
PREFETCH_BYTES = 8 << 20
"""Of each member. The members of a group share its partitions, so together they need no more."""
BODY_BYTES_MAX = 64 << 10
REPLACING_S = 1.0
"""How long a join waits for the member that it replaces to store its positions."""
WAIT = "20s"
"""Less than the time after which proxies and HTTP libraries usually give up."""
FORWARDED_HEADER = "X-Allsource-Forwarded"
"""Marks a request that must not be forwarded again."""
REPLACED_HEADER = "X-Allsource-Replaced"
"""Marks a node's request to end a member whose worker has joined again."""

_MEMBER = re.compile(schemas.MEMBER["pattern"])
_PASSED_ON = ("Content-Type", "Accept", CLOCK_HEADER)
_PASSED_BACK = ("Retry-After", CLOCK_HEADER)
_PARAMETERS = (
    *GROUP_NAME,
    Parameter("member", "path", "The member's name.", schemas.MEMBER, "n1-http-5be0c1d2a4f7e93b6a08c47d"),
    *TIMEOUTS,
)
_ERRORS: Errors = (MemberGone, NoOwner, OutcomeUnknown, *WITH_BODY)
_NOTE = "If the cluster has a users file, only the user who joined may send this request."


class _Target(NamedTuple):
    """The member that a request is for, and the request's body."""

    node: str
    group: str
    name: str
    body: bytes


def _about_batch(action: str, name: str, about: str, body: type) -> Operation:
    return Operation(
        f"POST /v1/groups/{{name}}/members/{{member}}/{action}",
        name,
        {200: Returns(about, shapes.MemberLease)},
        errors=(*_ERRORS, BatchLost),
        parameters=_PARAMETERS,
        body=body,
        example={"batch": 1},
        is_remembered=False,
        note=_NOTE,
    )


@dataclass
class WorkerRoutes:
    """The handlers, and the members that this node runs. `node` is its id."""

    service: FeedService
    limits: Limits
    partitions: int
    admission: Admission
    node: str
    peers: PeerRequests | None
    _members: dict[str, tuple[HostedMember, Caller]] = field(default_factory=dict)
    _memory: MemberMemory | None = None
    _is_draining: bool = False

    @Operation(
        "POST /v1/groups/{name}/members",
        "joinGroup",
        {201: Returns("The member has started.", shapes.MemberLease)},
        errors=(*NEEDS_LEADER, *WITH_BODY),
        parameters=(*GROUP_NAME, *TIMEOUTS),
        body=shapes.JoinGroup,
        example={"prefixes": ["order-"], "poison": "park"},
        note="With a users file, this requires the role `consume` on the group, and `read` on its streams.",
    )
    async def join(self, request: web.Request) -> web.Response:
        """Join a consumer group.

        The node runs a member for the caller, who fetches its batches and settles them.
        """
        caller, group = caller_of(request), group_in(request)
        self.admission.check(caller.user, GroupHeartbeat(group, self.node))
        body = await read_object(request, shapes.JoinGroup, BODY_BYTES_MAX)
        options = _options(group, body)
        self.admission.check(caller.user, read_of(EventSource("partition", 0), 1, options.selection, 1))
        admission = MemberAdmission(
            self.admission, self.service, caller.user, request.remote or "", client_of(request)
        )
        context, timeout_ms = connection_context_of(request), Query(request).timeout_ms(self.limits)
        store = ServiceStore(caller, context, admission, self.partitions, timeout_ms, local=False)
        await store.beat(group)  # a node that is cut off must send the worker to another
        receipt, nonce = None, new_nonce(self.node)
        if (identity := identity_of(request)) is not None:
            submit = within(self.service.submit, timeout_ms)
            receipt = JoinReceipt(submit, self.partitions, group, identity, msgpack.encode(body))
            if (earlier := await receipt.earlier()) is not None:
                return _joined(request, *earlier, body.lease_ms)
        with ExitStack() as undo:
            if body.replaces is not UNSET:
                node = _node_of(body.replaces, caller.user)
                ending = asyncio.create_task(self._end_replaced(node, group, body.replaces))
                undo.callback(ending.cancel)
                await asyncio.wait([ending], timeout=REPLACING_S if self._is_up(node) else 0)
                await store.beat(group, body.replaces, leaves=True)  # the next claims fence it
            caller.check_again()
            if request.transport is None:  # nobody would fetch from the member's partitions
                raise MemberGone("the worker has disconnected before its member started")
            self._memory = self._memory or MemberMemory(context)
            member = self._start(caller, admission, self._memory, options, body.lease_ms, nonce)
            later = undo.pop_all()
        member.task.add_done_callback(lambda _: later.close())
        await member.until_started(timeout_ms / 1000, lambda: request.transport is not None)
        if receipt is not None:
            with ExitStack() as undo:
                undo.callback(member.leave)
                if (first := await receipt.first(self.node, nonce)) != (self.node, nonce):
                    return _joined(request, *first, body.lease_ms)
                undo.pop_all()
            member.renew()
        return respond(request, _lease(member), 201)

    @Operation(
        "POST /v1/groups/{name}/members/{member}/fetch",
        "fetchBatch",
        {200: Returns("A batch, or none if no events arrived in time.", shapes.FetchedBatch)},
        errors=(*_ERRORS, HandlerFailed, EventsDeleted),
        parameters=(
            *_PARAMETERS,
            Parameter(
                "wait", "query", "How long to wait for events.", {**schemas.TIMEOUT, "default": WAIT}
            ),
        ),
        delivers_events=True,
        is_remembered=False,
        note=_NOTE,
    )
    async def fetch(self, request: web.Request) -> web.Response:
        """Wait for a member's next batch.

        A repeated request returns the same batch until it is settled.
        """
        wait = Query(request).optional("wait")
        wait_s = milliseconds(WAIT if wait is None else wait) / 1000
        target, seen_us = await self._target_of(request), clock_in(request)
        await check_empty(request)
        return await self._at(request, target, partial(_fetch, request, wait_s, seen_us), wait_s)

    @_about_batch("ack", "acknowledgeBatch", "The events are handled.", shapes.CurrentBatch)
    async def ack(self, request: web.Request) -> web.Response:
        """Acknowledge the events of a batch."""
        return await self._act(request, shapes.CurrentBatch, _acknowledge)

    @_about_batch("retry", "retryBatch", "The failure is counted.", shapes.FailedBatch)
    async def retry(self, request: web.Request) -> web.Response:
        """Report a failure, so that the events are delivered again after a delay."""
        return await self._act(request, shapes.FailedBatch, partial(_fail, outcome="retry"))

    @_about_batch("park", "parkBatch", "The member will park the events.", shapes.FailedBatch)
    async def park(self, request: web.Request) -> web.Response:
        """Park one event of a batch, or all, without further attempts."""
        return await self._act(request, shapes.FailedBatch, partial(_fail, outcome="park"))

    @_about_batch("heartbeat", "renewLease", "The batch is still this member's.", shapes.CurrentBatch)
    async def heartbeat(self, request: web.Request) -> web.Response:
        """Renew a member's lease while its worker handles a batch."""
        return await self._act(request, shapes.CurrentBatch, _check_current)

    @Operation(
        "DELETE /v1/groups/{name}/members/{member}",
        "leaveGroup",
        {200: Returns("The member has left.", shapes.MemberLease)},
        errors=_ERRORS,
        parameters=_PARAMETERS,
        note=_NOTE,
    )
    async def leave(self, request: web.Request) -> web.Response:
        """Store a member's positions, and leave the group."""
        target = await self._target_of(request)
        await check_empty(request)

        async def leave(member: HostedMember) -> web.Response:
            await _stop(member, is_replaced=REPLACED_HEADER in request.headers)
            return respond(request, _lease(member))

        return await self._at(request, target, leave, STOPPING_S)

    def end_revoked(self, before: Users, after: Users) -> None:
        """End the members whose credential or grants were revoked."""
        for member, caller in self._members.values():
            if not caller.counts(after):
                member.kill()

    async def drain(self) -> None:
        """Let all members store their positions and leave, before the node stops serving."""
        self._is_draining = True
        await asyncio.gather(*[_stop(member) for member, _ in self._members.values()])

    async def close(self, app: web.Application) -> None:
        """End the remaining members at shutdown. The node no longer serves their requests."""
        self._is_draining = True
        members = [member for member, _ in self._members.values()]
        for member in members:
            member.kill(is_silent=True)
        await asyncio.gather(*[member.task for member in members])
        if self.peers is not None:
            await self.peers.close()

    def _start(
        self,
        caller: Caller,
        admission: MemberAdmission,
        memory: MemberMemory,
        options: Options,
        lease_ms: int,
        nonce: str,
    ) -> HostedMember:
        """Start a member, which counts as a connection of its user. Raises `Unavailable`."""
        user, accounts = caller.user, self.admission.accounts
        name = member_name(self.node, nonce, user.name)
        if self._is_draining:
            raise ShuttingDown("this node is stopping; join the group at another node")
        if len(self._members) >= MEMBERS_MAX:
            raise Overloaded(f"this node runs {MEMBERS_MAX} members for HTTP workers; use another node")
        if own := set(user.namespaces("consume")):
            taken = sum(not own.isdisjoint(each.user.namespaces()) for _, each in self._members.values())
            if taken >= MEMBERS_MAX - len(self._members):
                raise Overloaded(
                    "this namespace has its share of this node's HTTP workers; use another node"
                )
        if not user.is_superuser and (refused := accounts.connected(name, user.name)) is not None:
            raise refused
        feed = MemberFeed(self.service, self.partitions, memory, admission, options)
        member = HostedMember(name, MemberStore(caller, admission, feed), options, lease_ms)
        self._members[name] = member, caller
        member.task.add_done_callback(lambda _: self._members.pop(name))
        member.task.add_done_callback(lambda _: accounts.disconnected(name))
        return member

    def _is_up(self, node: str) -> bool:
        return node == self.node or (self.peers is not None and self.peers.is_up(node))

    async def _end_replaced(self, node: str, group: str, name: str) -> None:
        """Keep trying while the member's node is away. If that node only hangs, the member would otherwise
        come back and hold partitions for the rest of its lease."""
        if node == self.node or self.peers is None:
            with suppress(MemberGone):
                await _stop(self._member(group, name), is_replaced=True)
            return
        target = f"/v1/groups/-/members/{name}?id={quote(group, safe='')}"
        headers = {FORWARDED_HEADER: self.node, REPLACED_HEADER: "true"}
        while True:
            with suppress(aiohttp.ClientError, OSError):
                async with asyncio.timeout(2 * STOPPING_S):
                    if await self.peers.send(node, "DELETE", target, b"", headers):
                        return
            await asyncio.sleep(REPLACING_S)

    def _member(self, group: str, name: str) -> HostedMember:
        member = self._members[name][0] if name in self._members else None
        if member is None or member.is_ending or member.group != group:
            raise MemberGone(
                f"group {group!r} has no member {name}: its lease ran out or its node restarted; join again"
            )
        return member

    async def _target_of(self, request: web.Request) -> _Target:
        """The member in the path, if the caller may use it. It keeps the body for forwarding."""
        user, group, name = caller_of(request).user, group_in(request), request.match_info["member"]
        self.admission.check(user, GroupHeartbeat(group, self.node))
        return _Target(_node_of(name, user), group, name, await read_ahead(request, BODY_BYTES_MAX))

    async def _act[B: (shapes.CurrentBatch, shapes.FailedBatch)](
        self, request: web.Request, kind: type[B], act: Callable[[Batches, B], object]
    ) -> web.Response:
        """Serve a request about a batch, whose body has the type `kind`."""
        target, body = await self._target_of(request), await read_object(request, kind, BODY_BYTES_MAX)

        async def serve(member: HostedMember) -> web.Response:
            member.observe(clock_in(request))
            act(member.batches, await _without_quotations(member.batches, body))
            return respond(request, _lease(member))

        return await self._at(request, target, serve)

    async def _at(
        self,
        request: web.Request,
        target: _Target,
        serve: Callable[[HostedMember], Awaitable[web.Response]],
        takes_s: float = 0.0,
    ) -> web.Response:
        """Serve a request here, or forward it to the member's node, where it may take `takes_s`."""
        caller, timeout_s = caller_of(request), takes_s + Query(request).timeout_ms(self.limits) / 1000
        caller.check_again()
        if target.node == self.node or self.peers is None or FORWARDED_HEADER in request.headers:
            member = self._member(target.group, target.name)
            member.renew()
            response = await serve(member)
        else:
            response = await self._forward(request, self.peers, target.node, target.body, timeout_s)
        caller.check_again()
        return response

    async def _forward(
        self, request: web.Request, peers: PeerRequests, node: str, body: bytes, timeout_s: float
    ) -> web.Response:
        """The request ends with the caller's connection, because a fetch keeps the member alive."""
        headers = {key: request.headers[key] for key in _PASSED_ON if key in request.headers}
        headers[FORWARDED_HEADER] = self.node
        if key := key_of(request):
            headers[KEY_HEADER] = key
        target = request.rel_url.raw_path_qs
        sending = asyncio.create_task(peers.send(node, request.method, target, body, headers))
        try:
            async with asyncio.timeout(timeout_s):
                while not (await asyncio.wait([sending], timeout=POLL_S))[0]:
                    if request.transport is None or not peers.is_up(node):
                        raise TimeoutError
            received = sending.result()
        except (aiohttp.ClientError, OSError) as error:
            why = f"the member's node {node} did not respond ({why_no_response(error)})"
            raise OutcomeUnknown(f"{why}; repeat the request") from error
        finally:
            sending.cancel()
        if received is None:
            raise MemberGone(f"the member's node {node} cannot be reached; join the group again")
        response, content = received
        headers = {key: response.headers[key] for key in _PASSED_BACK if key in response.headers}
        return answer(content, response.content_type, response.status, headers)


def _options(group: str, body: shapes.JoinGroup) -> Options:
    for key, given in (("prefixes", body.prefixes), ("types", body.types)):
        if given == []:
            raise empty_filter(key)
    prefixes, types = body.prefixes or None, body.types or None
    return Options(
        group,
        selection_of(None, None, None, prefixes, types, body.not_types, notices=body.notices),
        start_of(body.start, "the key"),
        concurrency=1,
        batch=body.batch,
        retry=Backoff(body.attempts, body.backoff_ms / 1000, body.backoff_max_ms / 1000),
        poison=body.poison,
        table=None,
        on_deleted=body.on_deleted,
        prefetch_bytes=PREFETCH_BYTES,
        ordered=body.ordered,
    ).check()


def member_name(node: str, nonce: str, user: str) -> str:
    """The name of a user's member on a node. `nonce` has 12 hexadecimal digits."""
    return f"{node}-http-{nonce}{hashlib.sha256(f'{nonce}{user}'.encode()).hexdigest()[:12]}"


def _node_of(name: str, user: User) -> str:
    """The node that runs a member. Raises `AccessDenied` if the member is another user's."""
    match = _MEMBER.fullmatch(name)
    if match is None:
        raise InvalidRequest(
            f"{name[:100]!r} is not a member's name; pass the `member` that joining returned"
        )
    node, nonce = match.groups()
    if not user.is_superuser and name != member_name(node, nonce, user.name):
        raise AccessDenied(f"member {name} belongs to another user than {user.name}", role="consume")
    return str(node)


def _joined(request: web.Request, node: str, nonce: str, lease_ms: int) -> web.Response:
    """The response to a copy of the join that has started this member."""
    lease: shapes.MemberLease = {
        "member": member_name(node, nonce, caller_of(request).user.name),
        "lease_ms": lease_ms,
    }
    return respond(request, lease, 201)


def _lease(member: HostedMember) -> shapes.MemberLease:
    return {"member": member.name, "lease_ms": 0 if member.is_ending else member.lease_ms}


async def _fetch(request: web.Request, wait_s: float, seen_us: int, member: HostedMember) -> web.Response:
    batch = await member.fetch(wait_s, lambda: request.transport is not None)
    events, generations = (batch.events, batch.generations) if batch else ([], {})
    context, size = connection_context_of(request), sum(map(size_of, events))
    if not context.hold_page(size):
        raise Overloaded("too many responses are waiting to be read by clients; try again later")
    fields = {
        "batch": batch.number if batch else None,
        "attempt": batch.attempt if batch else 0,
        "claims": [{"partition": number, "generation": each} for number, each in generations.items()],
        "warnings": member.warnings.take(key_of(request)),
    }
    advance_clock(request, max([seen_us, *(event.timestamp_us for event in events)]))
    member.observe(max([0, *(event.timestamp_us for event in events)]))
    form = preferred_type(request, VALUE_TYPES)
    return answer(await context.work(size // 2, partial(events_body, form, fields, events)), form)


async def _without_quotations[B: (shapes.CurrentBatch, shapes.FailedBatch)](batches: Batches, body: B) -> B:
    """Without an index, only the error of a batch with one event is stored."""
    if isinstance(body, shapes.FailedBatch) and body.error and body.index is not UNSET:
        with suppress(BatchLost):  # the request may be a repetition
            events = batches.current(body.batch).events
            if others := events[: body.index] + events[body.index + 1 :]:
                error = await asyncio.to_thread(without_data, body.error, others)
                body = structs.replace(body, error=error)
    return body


def _acknowledge(batches: Batches, body: shapes.CurrentBatch) -> None:
    batches.acknowledge(body.batch, None if body.count is UNSET else body.count)


def _check_current(batches: Batches, body: shapes.CurrentBatch) -> None:
    if body.count is not UNSET:
        raise InvalidRequest("a heartbeat acknowledges no events; send `count` with `ack`")
    batches.current(body.batch)


def _fail(batches: Batches, body: shapes.FailedBatch, outcome: Outcome) -> None:
    index = None if body.index is UNSET else body.index
    if body.quota_exceeded and outcome == "retry":
        outcome = "wait"
    reason = body.error[:ERROR_CHARACTERS_MAX] or f"the worker sent `{outcome}` without an error"
    batches.settle(body.batch, outcome, index, reason)


async def _stop(member: HostedMember, *, is_replaced: bool = False) -> None:
    (member.end_without_worker if is_replaced else member.leave)()
    await asyncio.shield(member.task)
