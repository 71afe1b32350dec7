"""A node's TLS certificate and trusted CAs, reloaded when their files change.

Only TLS 1.3 is accepted. It has no renegotiation, which an attacker could request repeatedly, and no weak
features to disable.

The native port accepts certificates from both the node CA and the client CA. The issuing CA decides whether
the holder can be a node: a certificate from the client CA never identifies one, whatever names it contains
(`shown_by`).

A rejected certificate closes a connection without explanation, because asyncio does not deliver OpenSSL's
alert. A node therefore first runs a handshake against itself, which shows what others would reject.
"""

import asyncio
import os
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from allsource.cluster.protocol.certificate_expiry import Expiry, expiries_of
from allsource.cluster.protocol.certificate_names import CertificateSubject, ProvenIdentities, shown_in
from allsource.cluster.sockets.tls import NotPem, read_pem, trusting, why_no_tls
from allsource.storage.model.errors import AllsourceError

_MORE = "; run `allsource certs check FILE` for details"
LOOK_S = 1.0
"""The interval at which the files are checked for changes, while connections are being made."""
_NO_CHECK_TIME = 0x200000
"""OpenSSL's `X509_V_FLAG_NO_CHECK_TIME`, for which `ssl` has no name."""


class BadCertificates(AllsourceError):
    """The node's certificates cannot be used."""

    code = "bad_certificates"


class CertificateFiles(NamedTuple):
    """The paths of the PEM files."""

    cert: Path
    key: Path
    peer_ca: Path
    ca: Path | None
    """The client CA; None if clients do not use certificates."""


class Contexts(NamedTuple):
    """The TLS contexts from one reading of the files."""

    peer_port: ssl.SSLContext
    """For connections accepted on the native port."""
    http: ssl.SSLContext
    """For connections accepted on the HTTP port."""
    dialling: ssl.SSLContext
    """For connections to other nodes. The names in their certificates are checked after the handshake."""
    asking: ssl.SSLContext
    """For requests to the HTTP ports of other nodes."""
    peers: frozenset[bytes]
    """The node CAs, each a certificate in DER."""
    clients: frozenset[bytes]
    """The client CAs."""
    expiries: tuple[Expiry, ...] = ()
    """Of the node's chain and the CAs. `NodeCertificates` adds them after it has verified the chain."""


def read_contexts(files: CertificateFiles, advice: str = _MORE) -> Contexts:
    """Read the files. Raises `BadCertificates`, whose message ends with the `advice`."""
    try:
        for path in filter(None, files):
            read_pem(path)
        return Contexts(
            _accepting(files, files.peer_ca, files.ca),
            _accepting(files, files.ca),
            _context(ssl.PROTOCOL_TLS_CLIENT, files, files.peer_ca),
            trusting(files.peer_ca),
            _authorities(files.peer_ca),
            _authorities(files.ca),
        )
    except (OSError, ValueError) as error:
        raise BadCertificates(f"{_describe_error(error)}{advice}") from error


class NodeCertificates:
    """The current TLS contexts of one node."""

    def __init__(
        self,
        files: CertificateFiles,
        me: CertificateSubject,
        *,
        on_change: Callable[[AllsourceError | None], None] = lambda _error: None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Load the certificates of the node `me`. Raises `BadCertificates`.

        `on_change` is called with None after a reload, or once per change with the error that prevented it;
        the old certificates then stay in use. `clock` returns seconds.
        """
        self._files = files
        self._me = me
        self._on_change = on_change
        self._clock = clock
        self._seen = _seen(files)
        self._last_error = ""
        """The current problem with the files. It may clear without a change to them: the node may gain read
        permission, or a certificate may become valid."""
        self._contexts = self._read()
        self._look_at = clock() + LOOK_S

    @property
    def now(self) -> Contexts:
        """The contexts for a new connection, reloaded first if the files have changed."""
        if self._clock() >= self._look_at:
            self._look_at = self._clock() + LOOK_S
            self._reload_if_changed()
        return self._contexts

    def has_failed_reload(self) -> bool:
        """Whether the files are invalid now, so that earlier certificates are in use."""
        _ = self.now
        return bool(self._last_error)

    def shown_by(self, transport: asyncio.BaseTransport) -> ProvenIdentities:
        """The identities in the other side's certificate; none if it presented no certificate."""
        connection = transport.get_extra_info("ssl_object")
        if connection is None:
            return ProvenIdentities()
        return _shown(connection, self._contexts, self._me.cluster_name)

    def _read(self) -> Contexts:
        """Read the files, and check that peers would accept this node's certificate."""
        contexts = read_contexts(self._files)
        try:
            greeted = greet(contexts.peer_port, contexts.dialling)
        except ssl.SSLError as error:
            raise BadCertificates(
                f"{self._files.cert}: {self._why_rejected(contexts, error)}{_MORE}"
            ) from error
        names = _shown(greeted, contexts, self._me.cluster_name).nodes
        if self._me.name not in names:
            shown_names = f"names {', '.join(sorted(names))}" if names else "names no node of this cluster"
            raise BadCertificates(
                f"{self._files.cert} {shown_names}; this one needs the URI {self._me.uri}{_MORE}"
            )
        return contexts._replace(expiries=_expiries(greeted, contexts))

    def _why_rejected(self, contexts: Contexts, error: ssl.SSLError) -> str:
        """Why the node's handshake with itself has failed. The contexts must not be used afterwards."""
        if not isinstance(error, ssl.SSLCertVerificationError):
            return why_no_tls(error)
        for context in (contexts.peer_port, contexts.dialling):
            context.verify_flags |= _NO_CHECK_TIME  # to learn the chain, and so which certificate it is
        with suppress(ssl.SSLError):
            now = time.time()
            for expiry in _expiries(greet(contexts.peer_port, contexts.dialling), contexts):
                if expiry.is_own and not expiry.begin <= now < expiry.end:
                    return expiry.describe(self._me.name, now)
        return f"this node's certificate would be refused by its peers: {error.verify_message}"

    def _reload_if_changed(self) -> None:
        seen = _seen(self._files)
        is_change = seen != self._seen
        if not (is_change or self._last_error):
            return
        self._seen = seen
        try:
            self._contexts, self._last_error = self._read(), ""
        except BadCertificates as error:
            if is_change or error.message != self._last_error:
                self._on_change(error)  # perhaps only one file of a pair is replaced so far
            self._last_error = error.message
        else:
            self._on_change(None)


class ServerCertificates(NodeCertificates):
    """The contexts of a server without peers. Any CA can have issued its certificate, which need not name a
    node. The files have that certificate as their `peer_ca`."""

    def _read(self) -> Contexts:
        contexts = read_contexts(self._files, f"; check {self._files.cert} and the other files of `tls`")
        browser = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        browser.check_hostname, browser.verify_mode = False, ssl.CERT_NONE  # it only reads the certificate
        try:
            own = _handshake(contexts.http, browser)[1].getpeercert(binary_form=True)
        except ssl.SSLError as error:
            raise BadCertificates(f"{self._files.cert}: {why_no_tls(error)}") from error
        return contexts._replace(expiries=expiries_of([own] if own else [], (), contexts.clients))


def _shown(connection: ssl.SSLObject, contexts: Contexts, cluster_name: str) -> ProvenIdentities:
    certificate: Any = connection.getpeercert()
    if not certificate:
        return ProvenIdentities()
    chain = _verified_chain(connection)
    return shown_in(
        [value for kind, value in certificate.get("subjectAltName", ()) if kind == "URI"],
        cluster_name,
        for_nodes=not contexts.peers.isdisjoint(chain),
        for_users=not contexts.clients.isdisjoint(chain),
    )


def _expiries(greeted: ssl.SSLObject, contexts: Contexts) -> tuple[Expiry, ...]:
    return expiries_of(_verified_chain(greeted), contexts.peers, contexts.clients)


def _verified_chain(connection: Any) -> list[bytes]:
    """The verified certificate chain of the other side, in DER, from its own certificate to the CA."""
    chain: list[bytes] = connection.get_verified_chain()
    return chain


def _seen(files: CertificateFiles) -> list[tuple[int, int, int]]:
    """A fingerprint of the files' metadata, which changes when a file does."""
    signatures = []
    for path in files:
        if path is not None:
            try:
                status = os.stat(path)
                signatures.append((status.st_mtime_ns, status.st_ino, status.st_size))
            except OSError:
                signatures.append((0, 0, 0))
    return signatures


def _accepting(files: CertificateFiles, *authorities: Path | None) -> ssl.SSLContext:
    context = _context(ssl.PROTOCOL_TLS_SERVER, files, *authorities)
    context.num_tickets = 0  # a resumed session presents no certificate, so its user would be unknown
    if any(authorities):
        context.verify_mode = ssl.CERT_OPTIONAL  # a client may use a secret or a token instead
    return context


def _context(kind: int, files: CertificateFiles, *authorities: Path | None) -> ssl.SSLContext:
    context = ssl.SSLContext(kind)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # a trusted CA may be an intermediate
    context.load_cert_chain(files.cert, files.key, password=_no_password)
    for path in authorities:
        if path is not None:
            context.load_verify_locations(path)
    return context


def _no_password() -> str:
    """Without this callback, OpenSSL would prompt at the terminal."""
    raise ValueError("the private key is encrypted; a node needs it without a password")


def _authorities(path: Path | None) -> frozenset[bytes]:
    """The certificates in a file, each in DER."""
    if path is None:
        return frozenset()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(path)
    return frozenset(context.get_ca_certs(binary_form=True))


def _describe_error(error: OSError | ValueError) -> str:
    if isinstance(error, ssl.SSLError):
        return f"the certificates cannot be used: {(error.reason or str(error)).lower().replace('_', ' ')}"
    if isinstance(error, NotPem):
        return f"the certificates cannot be used: {error.filename} {error.strerror}"
    if isinstance(error, OSError):
        return f"{error.filename or 'a certificate'} cannot be read: {error.strerror or error}"
    return str(error)


def greet(server: ssl.SSLContext, client: ssl.SSLContext) -> ssl.SSLObject:
    """Run a handshake between two contexts, without checking host names. Returns the server side, which
    then has the client's certificate.

    Raises `ssl.SSLError`; an `SSLCertVerificationError` says why one side rejected the other.
    """
    return _handshake(server, client)[0]


def _handshake(server: ssl.SSLContext, client: ssl.SSLContext) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """Returns the server's side and the client's."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    accepting = server.wrap_bio(to_server, to_client, server_side=True)
    dialling = client.wrap_bio(to_client, to_server)
    talking = [dialling, accepting]
    while talking:
        talking = [side for side in talking if not _step_handshake(side)]
    return accepting, dialling


def _step_handshake(side: ssl.SSLObject) -> bool:
    try:
        side.do_handshake()
    except ssl.SSLWantReadError:
        return False
    return True
