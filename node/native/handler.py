"""Dispatches what arrives on the native port."""

from collections.abc import Callable, Iterable
from functools import partial

from allsource.cluster.budgets.request_inbox import Batch, RequestInbox
from allsource.cluster.consensus.messages import Heartbeat, Message
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.requests import (
    AppendRequest,
    OfferRows,
    ReadHiddenGroups,
    ReadMark,
    ReadReceipt,
    ReadRows,
    Request,
)
from allsource.cluster.transport.server_connection import ServerConnection
from allsource.node.admission.accounts import Accounts
from allsource.node.admission.authorization import is_label_request
from allsource.node.admission.pipeline import Admission
from allsource.node.admission.redaction import Reply
from allsource.node.admission.users import WITH_CLIENT_SECRET, User, Users
from allsource.node.participation import Participation
from allsource.node.requests.faults import OnFault, not_expected
from allsource.node.requests.internal import within
from allsource.node.requests.service import Service, system_stream_of
from allsource.node.retention.policies import NativeChanges
from allsource.storage.model.errors import NoOwner
from allsource.storage.model.partition import POLICY_STREAM

_FOR_COPIES = frozenset((OfferRows, ReadRows))
_ALWAYS_ADMITTED = frozenset((ReadReceipt, ReadHiddenGroups, ReadMark))


class NativeHandler:
    """Handles requests, consensus messages and heartbeats from the native port.

    Consensus messages are dropped until this node has joined. `user_of` looks up a user's current
    entry. `on_fault` turns an unexpected exception into the response.
    """

    def __init__(
        self,
        participation: Participation,
        admission: Admission,
        user_of: Callable[[str], User | None] = lambda name: None,
        on_fault: OnFault = not_expected,
    ) -> None:
        self._participation = participation
        self._admission = admission
        self._user_of = user_of
        self._on_fault = on_fault
        self._policy_changes = None if admission.audit is None else NativeChanges(admission.audit)

    def requests(self, caller: RequestInbox, batch: Batch, waited_ms: int, forwarded: bool) -> None:
        """Requests of a client, or (`forwarded`) of a peer. An exception fails only its request, because a
        peer's link carries the requests of many callers."""
        # Requests that need no admission go straight to the service, unless something wraps its `submit`.
        member = self._participation.member
        owner: object = None if caller.user or member is None else getattr(member.submit, "__self__", None)
        service = owner if isinstance(owner, Service) else None
        now = 0 if service is None else service.now_us()
        sampler = self._admission.sampler
        has_sample = not forwarded and sampler.skips < len(batch)
        if not forwarded and not has_sample:
            sampler.skips -= len(batch)
        for request_id, timeout_ms, request in batch:
            left_ms = timeout_ms - waited_ms
            try:
                sampled: Reply | None = None
                if has_sample:
                    sampler.skips -= 1
                    if sampler.skips < 0:
                        sampled = self._sampled(caller, request_id, request)
                if (
                    service is None
                    or (
                        type(request) is AppendRequest
                        and (system_stream_of(request) or (request.marks and is_label_request(request)))
                    )
                    or type(request) in (_FOR_COPIES if forwarded else _ALWAYS_ADMITTED)
                ):
                    reply: Reply = partial(caller.reply, request_id) if sampled is None else sampled
                    self._admit(caller, reply, left_ms, request, forwarded)
                elif sampled is not None:
                    service.accept(request, now, left_ms, False, sampled, 0, caller, False, "")
                else:
                    service.accept(request, now, left_ms, forwarded, caller, request_id, caller, False, "")
            except Exception as error:
                caller.reply(request_id, self._on_fault(error))

    def _sampled(self, caller: RequestInbox, request_id: int, request: Request) -> Reply:
        user = caller.user or WITH_CLIENT_SECRET.name
        reply: Reply = partial(caller.reply, request_id)
        return self._admission.sampler.sampled(user, caller.name, caller.host, request, reply)

    def _admit(
        self, caller: RequestInbox, reply: Reply, timeout_ms: int, request: Request, forwarded: bool
    ) -> None:
        node, name, changes = self._participation, caller.user, self._policy_changes
        if forwarded:  # the node that the client reached has admitted it
            if isinstance(request, (OfferRows, ReadRows)) and node.member and node.member.tasks.copies:
                node.member.tasks.copies.sender.submit(caller.name, request, reply)
            else:
                node.submit(request, timeout_ms=timeout_ms, forwarded=True, reply=reply, source=caller)
            return
        user = (self._user_of(name) or User(name)) if name else WITH_CLIENT_SECRET  # removed: no grants
        if changes and isinstance(request, AppendRequest) and system_stream_of(request) == POLICY_STREAM:
            try:
                if name:
                    self._admission.check_users()
            except NoOwner as error:
                reply(error)
                return
            changes.start(within(node.submit, timeout_ms), user, caller.origin, request, reply)
        else:
            self._admission.submit(node, user, caller.origin, request, timeout_ms, reply, caller)

    def on_drain(self, caller: RequestInbox) -> None:
        """A connection is writable again, or has closed."""
        if caller.closing:
            self._admission.accounts.disconnected(caller)
        self._participation.on_drain(caller)

    def messages(self, peer: str, messages: list[Message]) -> None:
        """Consensus messages of a peer, in order."""
        if (member := self._participation.member) is not None:
            member.driver.messages(peer, messages)

    def beat(self, peer: str, beat: Heartbeat) -> None:
        """A peer's heartbeat."""
        if (member := self._participation.member) is not None:
            member.beat(peer, beat)

    def lost(self, peer: str) -> None:
        """EOF on a connection that a peer had opened."""
        if (member := self._participation.member) is not None:
            member.lost(peer)


def refusal_of(accounts: Accounts, connection: RequestInbox) -> ProtocolError | None:
    """Count a user's new connection. Returns an error if the user is at the connection limit."""
    refused = accounts.connected(connection, connection.user) if connection.user else None
    return None if refused is None else ProtocolError("too_many_connections", refused.message)


def end_revoked(connections: Iterable[ServerConnection], before: Users, after: Users) -> None:
    """Close the connections whose credential was revoked or whose user lost a grant."""
    for connection in connections:
        hello = connection.hello
        user = before.named(hello.user) if hello is not None and hello.user else None
        if hello is not None and user is not None and not after.keeps(user, hello.credential):
            why = f"the credential or a grant of user {user.name} was revoked"
            connection.fail(ProtocolError("revoked", f"{why}; connect again"))
