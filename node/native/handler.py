"""Dispatches what arrives on the native port, and authorizes users' requests."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Protocol

from allsource.cluster.budgets.request_inbox import Batch, RequestInbox
from allsource.cluster.consensus.messages import Beat, Message
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.handshake import Hello
from allsource.cluster.protocol.requests import AppendRequest, Request
from allsource.node.admission.accounts import Accounts
from allsource.node.admission.authorization import refusal
from allsource.node.admission.redaction import Reply, redacting
from allsource.node.admission.users import WITH_CLIENT_SECRET, User, Users
from allsource.node.audit.deletions import auditing
from allsource.node.observe.audit import Audit
from allsource.node.participation import Participation
from allsource.node.requests.faults import OnFault, not_expected
from allsource.node.requests.internal import within
from allsource.node.requests.service import Service, system_stream_of
from allsource.node.retention.policies import NativeChanges
from allsource.storage.model.errors import AllsourceError, Overloaded
from allsource.storage.model.partition import DELETIONS, POLICY_STREAM


class NativeHandler:
    """Handles requests, consensus messages and heartbeats from the native port.

    `participation` drops consensus messages until this node has joined. `user_of` looks up a user's current
    entry. `accounts` tracks per-user limits. `refused` is called for each request rejected here.
    `audit` records clients' deletions and changes of retention policies. `on_fault` turns an unexpected
    exception into the response.
    """

    def __init__(
        self,
        participation: Participation,
        user_of: Callable[[str], User | None] = lambda name: None,
        accounts: Accounts | None = None,
        refused: Callable[[AllsourceError], None] = lambda error: None,
        audit: Audit | None = None,
        on_fault: OnFault = not_expected,
    ) -> None:
        self._on_fault = on_fault
        self._audit = audit
        self._policy_changes = None if audit is None else NativeChanges(audit)
        self._participation = participation
        self._user_of = user_of
        self._accounts = accounts
        self._refused = refused

    def requests(self, caller: RequestInbox, batch: Batch, waited_ms: int, forwarded: bool) -> None:
        """Requests of a client, or (`forwarded`) of a peer. An exception fails only its request, because a
        peer's link carries the requests of many callers."""
        # Requests that need no admission go straight to the service, unless something wraps its `submit`.
        owner: object = None if caller.user else getattr(self._participation.now.submit, "__self__", None)
        service = owner if isinstance(owner, Service) else None
        now = 0 if service is None else service.now_us()
        for request_id, timeout_ms, request in batch:
            left_ms = timeout_ms - waited_ms
            try:
                if service is None or (type(request) is AppendRequest and system_stream_of(request)):
                    self._admit(caller, partial(caller.reply, request_id), left_ms, request, forwarded)
                else:
                    service.accept(request, now, left_ms, forwarded, caller, request_id, caller, False, "")
            except Exception as error:
                caller.reply(request_id, self._on_fault(error))

    def _admit(
        self, connection: RequestInbox, reply: Reply, timeout_ms: int, request: Request, forwarded: bool
    ) -> None:
        if isinstance(request, AppendRequest) and not forwarded and self._audit is not None:
            parts = request.parts
            if parts and parts[0].stream.startswith(DELETIONS):
                who = connection.user or WITH_CLIENT_SECRET.name
                reply = auditing(self._audit, who, connection.origin, request, reply)
            elif parts and parts[0].stream == POLICY_STREAM and self._policy_changes is not None:
                self._change_policies(self._policy_changes, connection, request, timeout_ms, reply)
                return
        if connection.user:
            user = self._user_of(connection.user) or User(connection.user)  # a removed user has no grants
            if (refused := refusal(user, request)) is not None:
                self._refused(refused)
                reply(refused)
                return
            reply = redacting(user, request, reply)
            if self._accounts is not None:
                try:
                    reply = self._accounts.admit(user.name, request, reply)
                except Overloaded as error:
                    self._refused(error)
                    reply(error)
                    return
        self._participation.now.submit(
            request,
            timeout_ms=timeout_ms,
            forwarded=forwarded,
            reply=reply,
            source=connection,
            user=connection.user,
        )

    def _change_policies(
        self,
        changes: NativeChanges,
        connection: RequestInbox,
        request: AppendRequest,
        timeout_ms: int,
        reply: Reply,
    ) -> None:
        name = connection.user
        user = (self._user_of(name) or User(name)) if name else WITH_CLIENT_SECRET
        changes.start(
            within(self._participation.now.submit, timeout_ms), user, connection.origin, request, reply
        )

    def on_drain(self, connection: RequestInbox) -> None:
        """A connection is writable again, or has closed."""
        if connection.closing and self._accounts is not None:
            self._accounts.disconnected(connection)
        self._participation.now.on_drain(connection)

    def messages(self, peer: str, messages: list[Message]) -> None:
        """Consensus messages of a peer, in order."""
        self._participation.now.messages(peer, messages)

    def beat(self, peer: str, beat: Beat) -> None:
        """A peer's heartbeat."""
        self._participation.now.beat(peer, beat)

    def lost(self, peer: str) -> None:
        """EOF on a connection that a peer had opened."""
        self._participation.now.lost(peer)


def refusal_of(accounts: Accounts, connection: RequestInbox) -> ProtocolError | None:
    """Count a user's new connection. Returns an error if the user is at the connection limit."""
    refused = accounts.connected(connection, connection.user) if connection.user else None
    return None if refused is None else ProtocolError("too_many_connections", refused.message)


class Client(Protocol):
    """The part of a server connection that is needed to close it."""

    @property
    def hello(self) -> Hello | None: ...

    def fail(self, error: ProtocolError) -> None: ...


def end_revoked(connections: Iterable[Client], before: Users, after: Users) -> None:
    """Close the connections whose credential was revoked or whose user lost a grant."""
    for connection in connections:
        hello = connection.hello
        user = before.named(hello.user) if hello is not None and hello.user else None
        if hello is not None and user is not None and not after.keeps(user, hello.credential):
            why = f"the credential or a grant of user {user.name} was revoked"
            connection.fail(ProtocolError("revoked", f"{why}; connect again"))
