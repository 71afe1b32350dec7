"""The handshake that authenticates every connection (rules 10 and 33).

::

    dialler                                      acceptor
    HELLO      cluster, role, nonce         ->
                                            <-   CHALLENGE  version, nonce
    PROOF      sealed                       ->
                                            <-   WELCOME    sealed: identity, limits, addresses
    (a client's handshake ends here; a peer's continues)
    IDENTITY   sealed: identity             ->
                                            <-   ACCEPTED   sealed
    (either side may instead send REFUSED with a code and a message, and close)

Both sides prove that they know the role's key without sending it: a *sealed* frame carries a MAC
(`handshake_frames`). **An unauthenticated side learns nothing**: a node sends its names, replica id,
incarnations and addresses only after the other side's proof. The dialler proves itself first, so an
attacker who dials gets no MAC to test guesses against.

The key for peers is the cluster secret (`secret`). The key for clients is the client secret
(`client_secret`), by default derived from the cluster secret by a one-way function, so that a client cannot
act as a peer. A client may instead authenticate as a user, with an access token (`user_proof`).

Peers also challenge each other about the earlier starts that they remember. A data directory that does not
know such a start is an outdated copy, and is rejected (`incarnations`). Each side also names the founding
of the cluster that it belongs to (`origin`), and the log formats that the members can store
(`log_formats`). A peer that is older than the previous release is rejected (`releases`).

Each side is a pure state machine: payloads in, payloads out, and `ProtocolError` to reject. The caller
supplies the nonces. The handshake authenticates the start of a connection and does not encrypt what follows
(PROTOCOL.md, "What this does not do").
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from allsource.cluster.protocol.certificate_names import ProvenIdentities
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.handshake_frames import (
    NONCE_BYTES,
    VERSION_MAX,
    VERSION_MIN,
    Challenge,
    IdentityBody,
    Opening,
    PeerPart,
    Profile,
    ProofBody,
    Transcript,
    WelcomeBody,
    WireLimits,
    check_not_refused,
    claimed_in,
    read_accepted,
    read_challenge,
    read_identity,
    read_opening,
    read_proof,
    read_welcome,
)
from allsource.cluster.protocol.incarnations import (
    IDENTITY_CHANGED,
    PEER_ONLY_CODES,
    Memory,
    NoMemory,
    Start,
    check_history,
    check_member,
    check_other,
    check_replica,
)
from allsource.cluster.protocol.kinds import CLIENT, DATA, PEER, Channel, Kind, Role
from allsource.cluster.protocol.log_formats import FormatCheck, NoFormatCheck
from allsource.cluster.protocol.origin import EmptyPeer, NoOriginCheck, Origin, OriginCheck
from allsource.cluster.protocol.payload import malformed, unpack
from allsource.cluster.protocol.releases import check_release
from allsource.cluster.protocol.user_proof import (
    AccessToken,
    KnownUsers,
    NoUsers,
    OpenedProof,
    open_proof,
    read_access_token,
)
from allsource.config.version import VERSION
from allsource.storage.model.entry import FORMAT
from allsource.storage.model.identity import Identity


@dataclass(frozen=True, slots=True)
class Hello:
    """What the acceptor learns about an authenticated dialler."""

    version: int
    role: Role
    channel: Channel
    node_id: str
    """For a client, an optional name for the log."""
    start: Start | None = None
    """Set only for a peer."""
    user: str = ""
    """The user that a client authenticated as; empty if it used the client secret."""
    credential: str = field(default="", repr=False)
    """The user's credential: the digest of a token, or `user_proof.CERTIFICATE`."""
    listens_at: tuple[str, int, int] | None = None
    """A peer's host, port and HTTP port, if it sent them."""


@dataclass(frozen=True, slots=True)
class Welcome:
    """What an accepted dialler learns about the node that it reached."""

    version: int
    cluster_id: str
    node_id: str
    partition_count: int
    limits: WireLimits
    addresses: dict[str, tuple[str, int]]
    """Node id -> host and port. A client gets all members, and a peer all founders."""
    start: Start | None = None
    """For a peer: the acceptor's current start."""
    compiled: bool | None = None
    """For a peer: whether the acceptor runs compiled code; None if it did not say."""
    profile: Profile | None = None
    """The acceptor's version, and for a peer its settings. None if it is too old to say."""


@dataclass(frozen=True, slots=True)
class DiallerConfig:
    """The dialler's identity and credentials, and the node that it expects."""

    secret: str = field(repr=False)
    """The key of the role."""
    identity: Identity
    role: Role = PEER
    channel: Channel = DATA
    expected_node: str = ""
    """Node id that the dialled address should have; empty: any."""
    memory: Memory = field(default_factory=NoMemory, repr=False)
    previous_secret: str = field(default="", repr=False)
    """Tried if the other side does not know the new secret yet; empty for none."""
    token: AccessToken | None = field(default=None, repr=False)
    """The access token of a client that authenticates as a user. `secret` is then its digest."""
    origins: OriginCheck = field(default_factory=NoOriginCheck, repr=False)
    listens_at: tuple[str, int, int] | None = None
    """A peer's own host, port and HTTP port, so that the acceptor can dial back."""
    formats: FormatCheck = field(default_factory=NoFormatCheck, repr=False, kw_only=True)

    @classmethod
    def client(cls, secret: str, *, cluster_id: str = "", name: str = "") -> DiallerConfig:
        """The configuration of a client. `secret` is the client secret or an access token, or empty to
        authenticate by certificate. Without `cluster_id`, any cluster that knows the secret is accepted."""
        token = read_access_token(secret)
        key = secret if token is None else token.digest
        return cls(key, Identity(cluster_id, name, "", 0), CLIENT, token=token)


@dataclass(frozen=True, slots=True)
class AcceptorConfig:
    """The acceptor's identity, the credentials that it accepts, and what it tells diallers."""

    secret: str = field(repr=False)
    """The cluster secret."""
    client_secret: str = field(repr=False)
    identity: Identity
    addresses: Mapping[str, tuple[str, int]]
    """Every member, including this node. No other node may connect as a peer."""
    partition_count: int
    limits: WireLimits = field(default_factory=WireLimits)
    memory: Memory = field(default_factory=NoMemory, repr=False)
    previous_secret: str = field(default="", repr=False)
    """Also accepted; empty for none."""
    previous_client_secret: str = field(default="", repr=False)
    users: KnownUsers = field(default_factory=NoUsers, repr=False)
    founders: Mapping[str, tuple[str, int]] | None = None
    """The founders' addresses, which peers are sent; None to send the members'."""
    origins: OriginCheck = field(default_factory=NoOriginCheck, repr=False)
    compiled: bool | None = field(default=None, kw_only=True)
    """Whether this node runs compiled code, which peers report in their status."""
    profile: Profile = field(default=Profile(VERSION, 0, {}), kw_only=True)
    """This node's version, and its settings, which only peers are sent."""
    formats: FormatCheck = field(default_factory=NoFormatCheck, repr=False, kw_only=True)
    log_format: int = field(default=FORMAT, kw_only=True)
    """The newest log format that this node can store, which clients are sent."""

    def keys_of(self, role: Role) -> list[str]:
        """The keys that prove the role, the newest first."""
        if role == PEER:
            keys = [self.secret, self.previous_secret]
        else:
            keys = [self.client_secret, self.previous_client_secret]
        return [key for key in keys if key]


class DiallerStep(NamedTuple):
    """The dialler's reaction to a payload: a payload to send, and at the end the `Welcome`."""

    answer: bytes | None
    welcome: Welcome | None


class AcceptorStep(NamedTuple):
    """The acceptor's reaction to a payload: a payload to send, and at the end the `Hello`."""

    answer: bytes
    hello: Hello | None


class _ReachedPeer(NamedTuple):
    """The peer that a dialler has reached, between its WELCOME and its ACCEPTED."""

    welcome: Welcome
    peer: PeerPart
    asked: Start | None
    """The start that was remembered when the peer was asked for its nonce."""


class DiallerHandshake:
    """The side that opened the connection. `start()` gives HELLO; feed payloads until a `Welcome`."""

    def __init__(self, config: DiallerConfig, nonce: bytes) -> None:
        assert len(nonce) == NONCE_BYTES
        self._config = config
        self._hello = Opening(
            VERSION_MIN, VERSION_MAX, config.identity.cluster_id, config.role, config.channel, nonce
        ).pack()
        self._transcript = Transcript()
        self._transcript.add(self._hello)
        self._challenge: Challenge | None = None
        self._met: _ReachedPeer | None = None

    def start(self) -> bytes:
        """The first payload."""
        return self._hello

    def receive(self, payload: bytes | memoryview) -> DiallerStep:
        """Handle the next payload. A `Welcome` in the result means that the handshake is complete."""
        try:
            _check_refusal(payload, is_proved=self._met is not None)
        except ProtocolError as error:
            peer = self._met.peer if self._met and error.code == IDENTITY_CHANGED else None
            if peer and peer.origin.empty:
                error.empty_peer = EmptyPeer(peer.start.replica_id, peer.origin.empty)
            raise
        if self._challenge is None:
            return DiallerStep(self._prove(payload), None)
        if self._met is None:
            return self._meet(payload, self._challenge)
        return DiallerStep(None, self._conclude(payload, self._met))

    def _prove(self, payload: bytes | memoryview) -> bytes:
        challenge = read_challenge(unpack(payload))
        if not VERSION_MIN <= challenge.version <= VERSION_MAX:
            raise _wrong_version(challenge.version, challenge.version)
        self._transcript.add(payload)
        self._challenge = challenge
        config = self._config
        proof = ProofBody(config.identity.node_id if config.role == CLIENT else "")
        if (token := config.token) is not None:
            proof = proof._replace(
                user=token.user, masked=token.masked(self._transcript.mask(config.secret))
            )
        return self._transcript.seal(config.secret, proof.listed())

    def _meet(self, payload: bytes | memoryview, challenge: Challenge) -> DiallerStep:
        config, me = self._config, self._config.identity
        frame = self._transcript.open(config.secret, Kind.WELCOME, payload)
        if frame is None:
            raise ProtocolError(
                "wrong_secret",
                f"the server could not prove that it knows {_KEYS[config.role]}; check the address, "
                "because another process may be listening there",
            )
        self._transcript.add(payload)
        body = read_welcome(frame, config.role)
        if me.cluster_id and body.cluster_id != me.cluster_id:
            raise _wrong_cluster(me.cluster_id)
        welcome = Welcome(
            challenge.version,
            body.cluster_id,
            body.node_id,
            body.partition_count,
            body.limits,
            body.addresses,
            body.peer.start if body.peer is not None else None,
            body.compiled,
            body.profile,
        )
        if body.peer is None:
            config.origins.check_acceptor(body.node_id, Origin(body.founding_id, {}))
            return DiallerStep(None, welcome)
        asked = config.memory.remembered().get(body.node_id)
        self._met = _ReachedPeer(welcome, body.peer, asked)
        return DiallerStep(self._introduce(body, body.peer, asked), None)

    def _introduce(self, acceptor: WelcomeBody, peer: PeerPart, asked: Start | None) -> bytes:
        config, me, memory = self._config, self._config.identity, self._config.memory
        check_other(me, acceptor.node_id, peer.start.replica_id)
        if config.expected_node and acceptor.node_id != config.expected_node:
            raise ProtocolError(
                "wrong_node",
                f"the address of node {config.expected_node} is answered by node {acceptor.node_id}; "
                "check the addresses in the config file",
            )
        check_release(acceptor.node_id, acceptor.profile.version if acceptor.profile else None)
        # The replica id is checked later: the acceptor must see our origin to learn that it was wiped.
        config.formats.check(acceptor.node_id, peer.start, peer.formats)
        identity = IdentityBody(
            me.node_id,
            _peer_part(me, memory, config.origins.origin(acceptor.node_id), config.formats),
            _answer(memory, acceptor.remembers.get(me.node_id, 0)),
            asked.incarnation if asked is not None else 0,
            config.listens_at,
        )
        return self._transcript.seal(config.secret, identity.listed())

    def _conclude(self, payload: bytes | memoryview, met: _ReachedPeer) -> Welcome:
        frame = self._transcript.open(self._config.secret, Kind.ACCEPTED, payload)
        if frame is None:
            raise malformed("the MAC of ACCEPTED is wrong")
        check_replica(met.welcome.node_id, met.peer.start.replica_id, met.asked)
        self._config.origins.check_acceptor(met.welcome.node_id, met.peer.origin)
        check_history(met.welcome.node_id, met.asked, read_accepted(frame))
        _meet(self._config.memory, met.welcome.node_id, met.peer, met.asked)
        self._config.formats.learn(met.peer.start, met.peer.formats)
        return met.welcome


class AcceptorHandshake:
    """The side that accepted the connection. Feed it payloads until it returns a `Hello`."""

    def __init__(self, config: AcceptorConfig, nonce: bytes) -> None:
        assert len(nonce) == NONCE_BYTES
        self._config = config
        self._nonce = nonce
        self._transcript = Transcript()
        self._opening: Opening | None = None
        self._version = 0
        self._remembered_starts: dict[str, Start] = {}
        self._key = ""
        """The key that the other side has proved."""
        self.shown: ProvenIdentities | None = None
        """The identities in the other side's certificate; None without TLS."""
        self.is_proved = False
        """Whether the other side has shown that it knows the key of its role."""

    def receive(self, payload: bytes | memoryview) -> AcceptorStep:
        """Handle the next payload. The `Hello` comes with the last reply."""
        _check_refusal(payload, is_proved=self.is_proved)
        if self._opening is None:
            return AcceptorStep(self._challenge(payload), None)
        if not self.is_proved:
            return self._welcome(payload, self._opening)
        return self._accept(payload, self._opening)

    def _challenge(self, payload: bytes | memoryview) -> bytes:
        opening = read_opening(unpack(payload))
        version = min(VERSION_MAX, opening.version_max)
        if version < max(VERSION_MIN, opening.version_min):
            raise _wrong_version(opening.version_min, opening.version_max)
        if opening.cluster_id and opening.cluster_id != self._config.identity.cluster_id:
            raise _wrong_cluster(opening.cluster_id)
        self._opening, self._version = opening, version
        challenge = Challenge(version, self._nonce).pack()
        self._transcript.add(payload)
        self._transcript.add(challenge)
        return challenge

    def _welcome(self, payload: bytes | memoryview, opening: Opening) -> AcceptorStep:
        config, role = self._config, opening.role
        opened = self._opened(role, payload)
        if opened is None:
            raise self._wrong_key(role, payload)
        if role == PEER and self.shown is not None and not self.shown.nodes:
            raise ProtocolError(
                "wrong_certificate",
                "a node must present a certificate that names it, from a CA in `tls.peer_ca`; run "
                "`allsource certs check` to diagnose this node's certificate",
            )
        self._key = opened.key
        name = read_proof(opened.frame).name
        self.is_proved = True
        self._transcript.add(payload)
        me, is_peer = config.identity, role == PEER
        if is_peer:
            self._remembered_starts = dict(config.memory.remembered())
        welcome = WelcomeBody(
            me.cluster_id,
            me.node_id,
            config.partition_count,
            config.limits.of(role, opening.channel),
            dict(config.founders if is_peer and config.founders else config.addresses),
            _peer_part(me, config.memory, config.origins.origin(), config.formats) if is_peer else None,
            {peer: start.incarnation for peer, start in self._remembered_starts.items()},
            "" if is_peer else config.origins.welcome_client(),
            config.compiled,
            config.log_format,
            config.profile,
        )
        hello = None
        if not is_peer:
            hello = Hello(
                self._version, role, opening.channel, name, user=opened.user, credential=opened.credential
            )
        return AcceptorStep(self._transcript.seal(self._key, welcome.listed()), hello)

    def _opened(self, role: Role, payload: bytes | memoryview) -> OpenedProof | None:
        """Verify a PROOF against the keys of the role; None if none matches."""
        config = self._config
        if role == CLIENT:
            return open_proof(
                self._transcript,
                payload,
                config.keys_of(role),
                config.users,
                certified=self.shown.user if self.shown is not None else "",
                filler=config.secret,
            )
        for key in config.keys_of(role):
            if (frame := self._transcript.open(key, Kind.PROOF, payload)) is not None:
                return OpenedProof(frame, key)
        return None

    def _wrong_key(self, role: Role, payload: bytes | memoryview) -> ProtocolError:
        """The error for a failed proof. A caller that used the other role's key is told which one it
        needs."""
        other: Role = CLIENT if role == PEER else PEER
        if self._opened(other, payload) is None:
            has_user = bool(claimed_in(payload)) or self.shown is not None
            if role == CLIENT and has_user and not self._config.users.is_confirmed():
                return ProtocolError("not_ready", "this node does not know the current users yet; retry")
            return ProtocolError("wrong_secret", _UNKNOWN[role])
        if role == PEER:
            return ProtocolError(
                "wrong_secret",
                "this is the client secret (`client_secret`); nodes need the cluster secret (`secret`)",
            )
        return ProtocolError(
            "wrong_secret",
            "this is the cluster secret (`secret`), which clients should not have; they need "
            "`client_secret` (`allsource config client-secret FILE` prints it)",
        )

    def _accept(self, payload: bytes | memoryview, opening: Opening) -> AcceptorStep:
        config = self._config
        frame = self._transcript.open(self._key, Kind.IDENTITY, payload)
        if frame is None:
            raise malformed("the MAC of IDENTITY is wrong")
        self._transcript.add(payload)
        body = read_identity(frame)
        if self.shown is not None and body.node_id not in self.shown.nodes:
            others = ", ".join(sorted(self.shown.nodes))
            raise ProtocolError(
                "wrong_certificate", f"node {body.node_id} presented a certificate that names {others}"
            )
        start = body.peer.start
        check_other(config.identity, body.node_id, start.replica_id)
        check_release(body.node_id, body.version)
        config.origins.check_dialler(body.node_id, body.peer.origin)
        foreign = config.memory.refusal_of(body.node_id, start.replica_id)
        if foreign is not None:
            raise foreign
        check_member(body.node_id, config.addresses)
        asked = self._remembered_starts.get(body.node_id)
        check_replica(body.node_id, start.replica_id, asked)
        check_history(body.node_id, asked, body.answer)
        config.origins.check_founder(body.node_id, body.peer.origin)
        config.formats.check(body.node_id, start, body.peer.formats)
        _meet(config.memory, body.node_id, body.peer, asked)
        config.formats.learn(start, body.peer.formats)
        accepted = self._transcript.seal(self._key, (Kind.ACCEPTED, _answer(config.memory, body.asks)))
        hello = Hello(self._version, PEER, opening.channel, body.node_id, start, listens_at=body.listens_at)
        return AcceptorStep(accepted, hello)


_KEYS = {PEER: "the cluster secret (`secret`)", CLIENT: "the client secret (`client_secret`)"}
_UNKNOWN = {
    PEER: f"{_KEYS[PEER]} does not match; configure the same one on both nodes",
    CLIENT: f"this is neither {_KEYS[CLIENT]} of this cluster nor a known access token",
}
"""The messages for a wrong key. They do not reveal whether a user exists."""


def _peer_part(me: Identity, memory: Memory, origin: Origin, formats: FormatCheck) -> PeerPart:
    nonce = memory.nonce_of(me.incarnation)
    assert nonce is not None, "a start is written down before the first handshake"
    start = Start(me.replica_id, me.incarnation, nonce)
    return PeerPart(start, tuple(memory.log_ends()), origin, formats.reports())


def _answer(memory: Memory, number: int) -> bytes:
    """The nonce of our own start of that number; empty if there is none, or none was asked for."""
    return (memory.nonce_of(number) or b"") if number else b""


def _meet(memory: Memory, peer: str, part: PeerPart, asked: Start | None) -> None:
    refusal = memory.meet(peer, part.start, part.log_ends, asked)
    if refusal is not None:
        raise refusal


def _check_refusal(payload: bytes | memoryview, *, is_proved: bool) -> None:
    try:
        check_not_refused(unpack(payload))
    except ProtocolError as error:
        if error.by_peer and error.code in PEER_ONLY_CODES and not is_proved:
            raise malformed("this refusal is valid only from an authenticated peer") from error
        raise


def _wrong_cluster(meant: str) -> ProtocolError:
    return ProtocolError(
        "wrong_cluster",
        f"the node at this address does not belong to the expected cluster {meant}"
        " (it has another cluster_id)",
    )


def _wrong_version(low: int, high: int) -> ProtocolError:
    return ProtocolError(
        "version",
        f"protocol versions {low} to {high} on one side, {VERSION_MIN} to {VERSION_MAX} on the other; "
        "upgrade the older side",
    )
