"""Replaces a CA while the cluster keeps serving.

1. `start_rotation` creates a new CA and trusts both. The old CA cross-signs the new one, so peers that do
not know the new CA yet also accept its certificates.

2. `making.renew` and `making.make_client` issue new certificates, in any order.

3. `drop` trusts only the new CA, so old certificates are rejected. The files show whether a node still has
one; for clients this cannot be checked.
"""

from __future__ import annotations

from datetime import datetime
from pathlib import Path

import click
from cryptography import x509
from cryptography.exceptions import InvalidSignature

from allsource.cli.certs.files import (
    certificates_pem,
    read_authority,
    read_certificates,
    write_authority,
)
from allsource.cli.certs.issue import Authority, create_authority
from allsource.cli.certs.making import AUTHORITY_DAYS, Done, new_key, period, signer_of, trust
from allsource.cli.certs.places import Side, TlsPaths
from allsource.cli.output import to_type
from allsource.cluster.sockets.pem import read_pem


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
        known = read_pem(path).rstrip() + b"\n" if path.exists() else b""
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
        for node in places.settings.nodes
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
    except (InvalidSignature, ValueError, TypeError):  # the last two: another issuer or key type
        return False
    return True
