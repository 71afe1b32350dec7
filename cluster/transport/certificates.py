"""A node's certificates: what it shows, whom it trusts, and both anew when their files have changed.

TLS 1.3 alone: it has no renegotiation, which a stranger could ask for again and again, and nothing in it
that would have to be switched off.

The peer port takes certificates of both kinds of authorities. Whether somebody is a node is then
asked of the authority that vouched: one of the clients' makes nobody a node, whatever name it
writes (`shown_by`).

A refused certificate ends a connection without a word (OpenSSL's alert does not get through asyncio). So a
node greets itself first, with what it shows and whom it trusts, and is told by that what others would
refuse."""

from __future__ import annotations

import asyncio
import os
import ssl
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from allsource.cluster.protocol.certificate_names import Certified, Shown, shown_in
from allsource.cluster.sockets.tls import trusting, why_no_tls
from allsource.cluster.transport.tls_probe import greet
from allsource.storage.model.errors import AllsourceError

_MORE = "; `allsource certs check FILE` says more"
LOOK_S = 1.0
"""How often changed files are looked for, while connections are made."""


class BadCertificates(AllsourceError):
    """The node's certificates cannot be used."""

    code = "bad_certificates"


class CertificateFiles(NamedTuple):
    """Where they are, in PEM."""

    cert: Path
    key: Path
    peer_ca: Path
    ca: Path | None
    """None: clients show no certificates."""


class Contexts(NamedTuple):
    """One reading of the files."""

    peer_port: ssl.SSLContext
    """For who connects to the peer port."""
    http: ssl.SSLContext
    """For who connects to the HTTP port."""
    dialling: ssl.SSLContext
    """For connections to other nodes. Whom their certificates name is looked at afterwards."""
    asking: ssl.SSLContext
    """For requests to the HTTP ports of other nodes."""
    peers: frozenset[bytes]
    """The authorities of nodes, each a certificate in DER."""
    clients: frozenset[bytes]
    """The authorities of clients."""


def read_contexts(files: CertificateFiles) -> Contexts:
    """Read the files; raises `BadCertificates` with what to do."""
    try:
        for path in files:
            if path is not None:
                path.read_bytes()  # OpenSSL does not say which file it could not read
        peers, clients = _authorities(files.peer_ca), _authorities(files.ca)
        return Contexts(
            _accepting(files, files.peer_ca, files.ca),
            _accepting(files, files.ca),
            _context(ssl.PROTOCOL_TLS_CLIENT, files, files.peer_ca),
            trusting(files.peer_ca),
            peers,
            clients,
        )
    except (OSError, ValueError) as error:
        raise BadCertificates(f"{_trouble(error)}{_MORE}") from error


class NodeCertificates:
    """See the module's page."""

    def __init__(
        self,
        files: CertificateFiles,
        me: Certified,
        *,
        on_change: Callable[[AllsourceError | None], None] = lambda _error: None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """`me`: the node that they are for. Raises `BadCertificates`. `on_change` hears when changed files
        were taken up, or (once for each change) why not: the old certificates stay in use then. `clock`:
        seconds."""
        self._files = files
        self._me = me
        self._on_change = on_change
        self._clock = clock
        self._seen = _seen(files)
        self._trouble = ""
        """What is wrong with the files as they are now. That may pass without a change of theirs: a node
        may not read them yet, or a certificate is valid from the next minute on."""
        self._contexts = self._read()
        self._look_at = clock() + LOOK_S

    @property
    def now(self) -> Contexts:
        """Those to make a connection with."""
        if self._clock() >= self._look_at:
            self._look_at = self._clock() + LOOK_S
            self._look()
        return self._contexts

    def shown_by(self, transport: asyncio.BaseTransport) -> Shown:
        """Whom the certificate of the other side names; nobody, if it showed none."""
        return _shown(transport.get_extra_info("ssl_object"), self._contexts, self._me.cluster_name)

    def _read(self) -> Contexts:
        """The files as they are now, if others would accept what this node shows."""
        contexts = read_contexts(self._files)
        try:
            greeted = greet(contexts.peer_port, contexts.dialling)
        except ssl.SSLError as error:
            raise BadCertificates(f"{self._files.cert}: {why_no_tls(error)}{_MORE}") from error
        names = _shown(greeted, contexts, self._me.cluster_name).nodes
        if self._me.name not in names:
            found = f"names {', '.join(sorted(names))}" if names else "names no node of this cluster"
            raise BadCertificates(
                f"{self._files.cert} {found}; this one needs the URI {self._me.uri}{_MORE}"
            )
        return contexts

    def _look(self) -> None:
        seen = _seen(self._files)
        is_change = seen != self._seen
        if not (is_change or self._trouble):
            return
        self._seen = seen
        try:
            self._contexts, self._trouble = self._read(), ""
        except BadCertificates as error:
            if is_change or error.message != self._trouble:
                self._on_change(error)  # one half was replaced, perhaps: the other half is the next change
            self._trouble = error.message
        else:
            self._on_change(None)


def _shown(connection: ssl.SSLObject, contexts: Contexts, cluster_name: str) -> Shown:
    certificate: Any = connection.getpeercert()
    if not certificate:
        return Shown()
    chain = _verified_chain(connection)
    return shown_in(
        [value for kind, value in certificate.get("subjectAltName", ()) if kind == "URI"],
        cluster_name,
        for_nodes=not contexts.peers.isdisjoint(chain),
        for_users=not contexts.clients.isdisjoint(chain),
    )


def _verified_chain(connection: Any) -> list[bytes]:
    """The certificates, in DER, by which the other side's was verified: its own, and up to an authority."""
    if hasattr(connection, "get_verified_chain"):  # since Python 3.13
        chain: list[bytes] = connection.get_verified_chain()
        return chain
    return [ssl.PEM_cert_to_DER_cert(one.public_bytes()) for one in connection._sslobj.get_verified_chain()]


def _seen(files: CertificateFiles) -> list[tuple[int, int, int]]:
    """What changes when a file does."""
    found = []
    for path in files:
        if path is not None:
            try:
                status = os.stat(path)
                found.append((status.st_mtime_ns, status.st_ino, status.st_size))
            except OSError:
                found.append((0, 0, 0))
    return found


def _accepting(files: CertificateFiles, *authorities: Path | None) -> ssl.SSLContext:
    context = _context(ssl.PROTOCOL_TLS_SERVER, files, *authorities)
    context.num_tickets = (
        0  # who resumes a session shows no certificate again, so nobody could tell who it is
    )
    if any(authorities):
        context.verify_mode = ssl.CERT_OPTIONAL  # who shows none has a key or a token
    return context


def _context(kind: int, files: CertificateFiles, *authorities: Path | None) -> ssl.SSLContext:
    context = ssl.SSLContext(kind)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # an authority may be one below another
    context.load_cert_chain(files.cert, files.key, password=_no_password)
    for path in authorities:
        if path is not None:
            context.load_verify_locations(path)
    return context


def _no_password() -> str:
    """Without this, OpenSSL would ask at the terminal."""
    raise ValueError("the private key is encrypted; a node needs it without a password")


def _authorities(path: Path | None) -> frozenset[bytes]:
    """The certificates in a file, each in DER."""
    if path is None:
        return frozenset()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(path)
    return frozenset(context.get_ca_certs(binary_form=True))


def _trouble(error: OSError | ValueError) -> str:
    if isinstance(error, ssl.SSLError):
        return f"the certificates cannot be used: {(error.reason or str(error)).lower().replace('_', ' ')}"
    if isinstance(error, OSError):
        return f"{error.filename or 'a certificate'} cannot be read: {error.strerror or error}"
    return str(error)
