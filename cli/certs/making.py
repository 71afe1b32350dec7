"""Creates and renews the certificate files of nodes and clients.

A CA is replaced in three steps, while the cluster keeps serving:

1. `start_rotation` creates a new CA and trusts both. The old CA cross-signs the new one, so peers that do
not know the new CA yet also accept its certificates.

2. `renew` and `make_client` issue new certificates, in any order.

3. `drop` trusts only the new CA, so old certificates are rejected. The files show whether a node still has
one; for clients this cannot be checked.
"""

from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from pathlib import Path
from typing import NamedTuple

import click
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric import ec

from allsource.cli.certs.files import (
    PUBLIC_MODE,
    BadFile,
    certificates_pem,
    read_authority,
    read_certificates,
    write_authority,
    write_pair,
)
from allsource.cli.certs.issue import (
    Authority,
    Validity,
    create_authority,
    hosts_in,
    hosts_of,
    issue,
    uris_in,
)
from allsource.cli.certs.places import Pair, Side, TlsPaths
from allsource.cli.output import display_path, to_type
from allsource.cluster.protocol.certificate_names import CertificateSubject
from allsource.cluster.sockets.tls import checked_pem
from allsource.config.schema import NodeSettings
from allsource.config.values import is_unspecified
from allsource.storage.files.atomic import NewFile, put

AUTHORITY_DAYS = 3650
_CLOCKS_DIFFER = timedelta(hours=1)
"""Certificates are backdated by this much, for machines whose clocks are slow."""


class Terms(NamedTuple):
    """The parameters for new certificates."""

    now: datetime
    """In UTC."""
    days: int
    """How long they are valid."""
    further: tuple[str, ...] = ()
    """Additional host names for a node."""


class Done(NamedTuple):
    """A file that a command created or left unchanged."""

    of: str
    path: Path
    until: datetime | None
    """The expiry of the new certificate; None if the file is unchanged."""


def make_missing(places: TlsPaths, terms: Terms) -> list[Done]:
    """Create the missing CAs and node certificates. Never replaces a file."""
    places.require_distinct()
    hosts = {
        node.id: _hosts(node, terms.further)
        for node in places.settings.all_nodes
        if not _is_there(places.pair(node.id), to_type("certs", "node", places.file, node.id))
    }
    if hosts and any(path.exists() for path in places.trusted("nodes")):
        signer_of(places, "nodes")  # a CA is already trusted, so its key must exist
    done = [outcome for side in places.sides for outcome in _make_authority(places, side, terms)]
    for node in places.settings.all_nodes:
        if node.id in hosts:
            done.append(_make_node(places, node.id, hosts[node.id], terms))
        else:
            done.append(Done(node.id, places.pair(node.id).cert, None))
    return done


def renew(places: TlsPaths, node_ids: Sequence[str], terms: Terms) -> list[Done]:
    """Replace the certificates and keys of these nodes."""
    places.require_distinct()
    signer_of(places, "nodes")
    hosts = {}
    for node in places.nodes(node_ids):
        before = _before(places.pair(node.id).cert)
        hosts[node.id] = _hosts(node, terms.further or (hosts_in(before) if before else ()))
    return [_make_node(places, node_id, names, terms) for node_id, names in hosts.items()]


def make_client(places: TlsPaths, name: str, folder: Path, terms: Terms) -> Done:
    """Create a client's certificate and key. Existing files are replaced only if they are that client's."""
    if "clients" not in places.sides:
        raise click.UsageError(
            f"{places.file} has no `tls.ca`, so its nodes do not request client certificates. Set `tls.ca`"
            f" to a path for the clients' CA, then run: {to_type('certs', 'init', places.file)}"
        )
    whom = CertificateSubject(places.settings.cluster_name, "user", name)
    pair = Pair(folder / f"{name}.pem", folder / f"{name}.key")
    before = _before(pair.cert)
    is_same_client = before is not None and whom.uri in uris_in(before)
    if not is_same_client and any(path.exists() for path in pair):
        raise click.ClickException(
            f"{display_path(pair.cert)} or its key already exists and does not belong to client {name};"
            " choose another directory with --out"
        )
    return _make_pair(places, "clients", pair, whom, (), terms)


def signer_of(places: TlsPaths, side: Side) -> Authority:
    """The current CA of this side. Raises `ClickException` if it is missing or not trusted."""
    file = places.authority(side)
    try:
        authority = read_authority(file)
    except FileNotFoundError:
        raise click.ClickException(
            f"{display_path(file)} is missing: it is the CA key for {side}. Pass its directory with"
            " --authority. If it is lost, create a new CA with"
            f" `{to_type('certs', 'new-authority', places.file, side)}`"
        ) from None
    for path in places.trusted(side):
        if not path.exists() or authority.certificate not in read_certificates(path):
            raise click.ClickException(
                f"certificates signed by {display_path(file)} would be rejected, because"
                f" {display_path(path)} does not contain that CA. Check whether it belongs to another"
                " cluster"
            )
    return authority


def new_key() -> ec.EllipticCurvePrivateKey:
    """A new private key."""
    return ec.generate_private_key(ec.SECP256R1())


def period(days: int, now: datetime) -> Validity:
    """A validity period that ends `days` from now."""
    return Validity(now - _CLOCKS_DIFFER, now + timedelta(days=days))


def trust(side: Side, path: Path, authorities: bytes) -> Done:
    """Write the file of trusted CAs for one side."""
    put(NewFile(path, authorities, PUBLIC_MODE))
    until = max(certificate.not_valid_after_utc for certificate in read_certificates(path))
    return Done(f"trusted for {side}", path, until)


def _make_authority(places: TlsPaths, side: Side, terms: Terms) -> Iterator[Done]:
    """Create one side's CA and its trust files, where missing."""
    file, trusted = places.authority(side), places.trusted(side)
    there = [path for path in trusted if path.exists()]
    if file.exists():
        yield Done(f"signs for {side}", file, None)
    elif not there:  # otherwise the CA is kept elsewhere or is external
        lasts = period(AUTHORITY_DAYS, terms.now)
        write_authority(file, create_authority(new_key(), places.settings.cluster_name, side, lasts))
        yield Done(f"signs for {side}", file, lasts.end)
    for path in trusted:
        if path in there:
            yield Done(f"trusted for {side}", path, None)
        elif there:  # copy another node's file, which may also list an older CA
            yield trust(side, path, there[0].read_bytes())
        else:
            yield trust(side, path, certificates_pem([read_authority(file).certificate]))


def _make_node(places: TlsPaths, node_id: str, hosts: Sequence[str], terms: Terms) -> Done:
    whom = CertificateSubject(places.settings.cluster_name, "node", node_id)
    return _make_pair(places, "nodes", places.pair(node_id), whom, hosts, terms)


def _make_pair(
    places: TlsPaths, side: Side, pair: Pair, whom: CertificateSubject, hosts: Sequence[str], terms: Terms
) -> Done:
    authority = signer_of(places, side)
    wished, last = period(terms.days, terms.now), authority.certificate.not_valid_after_utc
    if last <= terms.now:
        raise click.ClickException(
            f"the CA of {side} expired on {last:%Y-%m-%d}; create a new one with:"
            f" {to_type('certs', 'new-authority', places.file, side)}"
        )
    key = new_key()
    chain = issue(authority, key.public_key(), whom, hosts, wished._replace(end=min(wished.end, last)))
    write_pair(*pair, chain, key)
    return Done(whom.name, pair.cert, chain[0].not_valid_after_utc)


def _is_there(pair: Pair, remedy: str) -> bool:
    """Whether a certificate and its key exist. Raises `ClickException` if only one does."""
    there = [path for path in pair if path.exists()]
    if len(there) == 1:
        (missing,) = set(pair) - set(there)
        raise click.ClickException(
            f"{display_path(missing)} is missing, but {display_path(there[0])} exists;"
            f" to re-create both: {remedy}"
        )
    return bool(there)


def _hosts(node: NodeSettings, further: Sequence[str]) -> list[str]:
    if is_unspecified(node.host) and not further:
        raise click.UsageError(
            f"{node.id} listens on all addresses ({node.host}); pass --name with the host name or address"
            " that clients use to reach it"
        )
    return hosts_of(node.host, further)


def _before(path: Path) -> x509.Certificate | None:
    """The existing certificate at `path`, if it is readable."""
    try:
        return read_certificates(path)[0]
    except FileNotFoundError, BadFile:
        return None


# -- replacing a CA


def start_rotation(places: TlsPaths, side: Side, now: datetime) -> tuple[list[Done], bool]:
    """Create a CA that signs from now on and is trusted along with the earlier ones. Also returns whether
    the previous CA cross-signed it. If not, because that CA is lost or expired, peers reject the new
    certificates until they trust the new CA."""
    predecessor = _predecessor(places.authority(side), now)
    lasts = period(AUTHORITY_DAYS, now)
    authority = create_authority(new_key(), places.settings.cluster_name, side, lasts, predecessor)
    certificate = certificates_pem([authority.certificate])
    done = []
    for path in places.trusted(side):  # before it has signed anything
        known = checked_pem(path).read_bytes().rstrip() + b"\n" if path.exists() else b""
        done.append(trust(side, path, known + certificate))
    write_authority(places.authority(side), authority)
    return [Done(f"signs for {side}", places.authority(side), lasts.end), *done], predecessor is not None


def to_drop(places: TlsPaths, side: Side) -> list[x509.Certificate]:
    """The trusted CAs other than the current one. Raises `ClickException` if a node still has a certificate
    from one of them."""
    newest = signer_of(places, side).certificate
    known = [certificate for path in places.trusted(side) for certificate in read_certificates(path)]
    old = [certificate for certificate in dict.fromkeys(known) if certificate != newest]
    if side == "nodes":
        _require_renewed(places, newest)
    return old


def drop(places: TlsPaths, side: Side) -> list[Done]:
    """Trust only the current CA."""
    newest = certificates_pem([signer_of(places, side).certificate])
    return [trust(side, path, newest) for path in places.trusted(side)]


def _predecessor(path: Path, now: datetime) -> Authority | None:
    """The current CA, if it exists and has not expired."""
    if not path.exists():
        return None
    predecessor = read_authority(path)
    return predecessor if predecessor.certificate.not_valid_after_utc > now else None


def _require_renewed(places: TlsPaths, newest: x509.Certificate) -> None:
    late = [
        node.id
        for node in places.settings.all_nodes
        if not _is_signed_by(newest, read_certificates(places.pair(node.id).cert)[0])
    ]
    if late:
        raise click.ClickException(
            f"{', '.join(late)} would be rejected without a certificate from the newest CA; first run:"
            f" {to_type('certs', 'node', places.file, *late)}"
        )


def _is_signed_by(authority: x509.Certificate, certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(authority)
    except InvalidSignature, ValueError, TypeError:  # the last two: another issuer or key type
        return False
    return True
