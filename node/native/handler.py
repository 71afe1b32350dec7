"""The server's handler: one line for each thing that can come in, and what a user may ask."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable
from typing import Protocol

from allsource.cluster.consensus.messages import Beat, Message
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.handshake import Hello
from allsource.cluster.protocol.requests import Request, Result
from allsource.node.admission.accounts import Accounts
from allsource.node.admission.authorization import refusal
from allsource.node.admission.redaction import Reply, veiled
from allsource.node.admission.users import User, Users
from allsource.node.participation import Participation
from allsource.storage.model.errors import AllsourceError, Overloaded


class Connection(Hashable, Protocol):
    """The part of a server connection that answers go to."""

    closing: bool
    user: str

    def may_be_given_answers(self) -> bool: ...

    def reply(self, request_id: int, result: Result | AllsourceError) -> None: ...

    def rests(self, more: int) -> None: ...


class _Answer:
    """The `Reply` to one request. A `partial` would be four objects for each."""

    __slots__ = ("_connection", "_request_id")

    def __init__(self, connection: Connection, request_id: int) -> None:
        self._connection = connection
        self._request_id = request_id

    def __call__(self, result: Result | AllsourceError) -> None:
        self._connection.reply(self._request_id, result)


class NativeHandler:
    """See the room's page. What peers say of consensus before this node takes part is dropped by its
    part. `user_of`: the user of a name, as it is now. `accounts`: what users have used of this node.
    `refused` hears of each request that is refused here."""

    def __init__(
        self,
        part: Participation,
        user_of: Callable[[str], User | None] = lambda name: None,
        accounts: Accounts | None = None,
        refused: Callable[[AllsourceError], None] = lambda error: None,
    ) -> None:
        self._part = part
        self._user_of = user_of
        self._accounts = accounts
        self._refused = refused

    def request(
        self, connection: Connection, request_id: int, timeout_ms: int, request: Request, forwarded: bool
    ) -> None:
        """A request of a client, or (`forwarded`) of a peer."""
        reply: Reply = _Answer(connection, request_id)
        if connection.user:
            user = self._user_of(connection.user) or User(connection.user)  # one that is gone has no grants
            if (refused := refusal(user, request)) is not None:
                self._refused(refused)
                reply(refused)
                return
            reply = veiled(user, request, reply)
            if self._accounts is not None:
                try:
                    reply = self._accounts.admit(user.name, request, reply)
                except Overloaded as error:
                    self._refused(error)
                    reply(error)
                    return
        self._part.now.submit(
            request,
            timeout_ms=timeout_ms,
            forwarded=forwarded,
            reply=reply,
            source=connection,
            user=connection.user,
        )

    def eased(self, connection: Connection) -> None:
        """A connection takes answers again, or has ended."""
        if connection.closing and self._accounts is not None:
            self._accounts.parted(connection)
        self._part.now.eased(connection)

    def messages(self, peer: str, messages: list[Message]) -> None:
        """Consensus messages of a peer, in order."""
        self._part.now.messages(peer, messages)

    def beat(self, peer: str, beat: Beat) -> None:
        """A peer's heartbeat."""
        self._part.now.beat(peer, beat)

    def lost(self, peer: str) -> None:
        """EOF on a connection that a peer had opened."""
        self._part.now.lost(peer)


def refusal_of(accounts: Accounts, connection: Connection) -> ProtocolError | None:
    """Why a user may have no further connection, if so."""
    refused = accounts.connected(connection, connection.user) if connection.user else None
    return None if refused is None else ProtocolError("too_many_connections", refused.message)


class Client(Protocol):
    """The part of a server connection that may have to end."""

    @property
    def hello(self) -> Hello | None: ...

    def fail(self, error: ProtocolError) -> None: ...


def end_revoked(connections: Iterable[Client], before: Users, after: Users) -> None:
    """Hang up on who has come with a credential that counts no more, or has lost a grant."""
    for connection in connections:
        hello = connection.hello
        user = before.named(hello.user) if hello is not None and hello.user else None
        if hello is not None and user is not None and not after.keeps(user, hello.credential):
            why = f"what user {user.name} has shown counts no more, or a grant was taken away"
            connection.fail(ProtocolError("revoked", f"{why}; connect again"))
