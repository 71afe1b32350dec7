"""Finds problems in the files that `tls` names, before a node or a client runs into them.

An in-memory mutual TLS handshake confirms the result, because it predicts what OpenSSL will accept.
"""

import ssl
import stat
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

from cryptography import x509

from allsource.cli.certs.files import BadFile, read_certificates, read_key
from allsource.cli.certs.issue import date_problem, name_problems
from allsource.cli.certs.places import Side, TlsPaths
from allsource.cli.output import display_path, to_type
from allsource.cluster.protocol.certificate_names import CertificateSubject
from allsource.cluster.transport.certificates import greet
from allsource.config.file_permissions import is_open_to_others
from allsource.config.schema import NodeSettings
from allsource.config.values import is_unspecified

_DATES = (9, 10)
"""OpenSSL's `X509_V_ERR_...` codes for a certificate that is not yet valid or has expired."""
_UNKNOWN = (2, 18, 19, 20, 21)
"""The codes for a certificate with no chain to a trusted CA."""
_PURPOSE = 26
"""The code for a certificate with the wrong purpose."""


class CheckedCertificate(NamedTuple):
    """A certificate that was checked."""

    of: str
    """A node id, or the side whose CAs the file contains."""
    path: Path
    until: datetime
    signed_by: str


class FileProblem(NamedTuple):
    """A problem with a file."""

    of: str
    path: Path
    problem: str
    """The rest of a sentence that starts with the path."""
    remedy: str
    """What to do."""


class Findings:
    """The results for one node, or for the CAs of one side."""

    def __init__(self, of: str, remedy: str) -> None:
        """`remedy` is the default advice for a fault."""
        self.seen: list[CheckedCertificate] = []
        self.faults: list[FileProblem] = []
        self._of = of
        self._remedy = remedy

    def saw(self, path: Path, certificate: x509.Certificate) -> None:
        """Record a certificate."""
        issuer = certificate.issuer.rfc4514_string()
        self.seen.append(CheckedCertificate(self._of, path, certificate.not_valid_after_utc, issuer))

    def add_fault(self, path: Path, problem: str, remedy: str = "") -> None:
        """Record a fault."""
        self.faults.append(FileProblem(self._of, path, problem, remedy or self._remedy))

    def read[Content](self, reader: Callable[[Path], Content], path: Path) -> Content | None:
        """Read a file. Records a fault and returns None if that fails."""
        try:
            return reader(path)
        except FileNotFoundError:
            self.add_fault(path, "is missing")
        except OSError as error:
            self.add_fault(
                path, f"cannot be read: {error.strerror}", "make it readable by the user that runs the node"
            )
        except BadFile as error:
            self.add_fault(path, error.problem)
        return None


def check(places: TlsPaths, node_ids: Sequence[str], now: datetime) -> list[Findings]:
    """Check the trusted CAs and the certificates of these nodes (by default all)."""
    authorities = [_check_authorities(places, side, now) for side in places.sides]
    usable = {checked.path for checked in authorities[0].seen}
    return [
        *authorities,
        *(_check_node(places, node, usable, now) for node in places.nodes(node_ids)),
    ]


def _check_authorities(places: TlsPaths, side: Side, now: datetime) -> Findings:
    findings = Findings(f"trusted for {side}", f"run: {to_type('certs', 'init', places.file)}")
    for path in places.trusted(side):
        known = findings.read(read_certificates, path) or []
        problems = [date_problem(certificate, now) for certificate in known]
        # An expiring CA can be dropped if another one stays valid.
        command = "drop-authority" if None in problems else "new-authority"
        for authority, problem in zip(known, problems, strict=True):
            findings.saw(path, authority)
            if problem:
                remedy = f"run: {to_type('certs', command, places.file, side)}"
                findings.add_fault(
                    path, f"has {authority.subject.rfc4514_string()}, which {problem}", remedy
                )
    return findings


def _check_node(places: TlsPaths, node: NodeSettings, authorities: set[Path], now: datetime) -> Findings:
    """`authorities`: the readable files of the nodes' CAs."""
    findings = Findings(node.id, f"run: {to_type('certs', 'node', places.file, node.id)}")
    cert, key = places.pair(node.id)
    chain, private = findings.read(read_certificates, cert), findings.read(read_key, key)
    if chain is not None:
        findings.saw(cert, chain[0])
        whom = CertificateSubject(places.settings.cluster_name, "node", node.id)
        host = None if is_unspecified(node.host) else node.host
        for problem in (date_problem(chain[0], now), *name_problems(chain[0], whom, host)):
            if problem:
                findings.add_fault(cert, problem)
    if private is not None and is_open_to_others(key):
        mode = stat.S_IMODE(key.stat().st_mode)
        findings.add_fault(
            key, f"can be read by others (mode {mode:04o})", f"run: chmod 600 {display_path(key)}"
        )
    if chain is not None and private is not None:
        if private.public_key() != chain[0].public_key():
            findings.add_fault(key, f"is not the key of {display_path(cert)}")
        else:
            for code, problem in _refusals(cert, key, authorities):
                if code not in _DATES or date_problem(chain[0], now) is None:
                    findings.add_fault(cert, problem)
    return findings


def _refusals(cert: Path, key: Path, authorities: set[Path]) -> Iterator[tuple[int, str]]:
    """Yield OpenSSL's code and the reason why each CA file rejects the certificate. Names are not
    checked."""
    for trusted in sorted(authorities):
        peer = Peer(cert, key, trusted)
        try:
            mutual_handshake(peer, peer)
        except ssl.SSLCertVerificationError as error:
            yield error.verify_code, _in_words(error, trusted)
        except ssl.SSLError as error:
            yield 0, f"cannot be used: {(error.reason or str(error)).replace('_', ' ').lower()}"


def _in_words(error: ssl.SSLCertVerificationError, trusted: Path) -> str:
    if error.verify_code in _UNKNOWN:
        return f"is not signed by any CA in {display_path(trusted)}"
    if error.verify_code == _PURPOSE:
        return "needs an extended key usage that allows both server and client authentication"
    return f"is rejected: {error.verify_message}"


class Peer(NamedTuple):
    """One side of a handshake."""

    cert: Path
    key: Path
    trusted: Path
    """The file of trusted CAs."""


def mutual_handshake(server: Peer, client: Peer) -> None:
    """Run a handshake with Python's strict verification. Host names are not checked.

    Raises `ssl.SSLError`; its subclass `SSLCertVerificationError` gives the reason for a rejection.
    """
    greet(_context(ssl.PROTOCOL_TLS_SERVER, server), _context(ssl.PROTOCOL_TLS_CLIENT, client))


def _context(protocol: int, peer: Peer) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    # Accept an intermediate CA as a trust anchor, as the nodes and Python do.
    context.verify_flags |= ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
    context.load_cert_chain(peer.cert, peer.key)
    context.load_verify_locations(peer.trusted)
    return context
