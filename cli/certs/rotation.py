"""From one authority to the next, while the cluster runs and refuses nobody.

1. `succeed`: a new authority signs from now on, and both are trusted. The old one vouches for the new
   one: it signs its certificate, which goes along with all that the new one signs. So those who have not
   heard of the new one yet accept its certificates too.
2. `making.renew`, `making.make_client`: each node, or each client, gets a certificate of the new authority,
   in any order.
3. `drop`: only the new one is trusted. Who still shows a certificate of the old one is refused from now on.
   The files say whether a node would be; of clients nobody can tell.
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
from allsource.cli.certs.issue import Authority, found_authority
from allsource.cli.certs.making import AUTHORITY_DAYS, Done, new_key, period, signer_of, trust
from allsource.cli.certs.places import Places, Side
from allsource.cli.output import to_type


def succeed(places: Places, side: Side, now: datetime) -> tuple[list[Done], bool]:
    """A new authority, which signs from now on and is trusted beside those before it; and whether the one
    before it vouches for it. If not (it is lost, or has expired), who does not trust the new one yet
    refuses what it signs."""
    elder = _elder(places.authority(side), now)
    lasts = period(AUTHORITY_DAYS, now)
    authority = found_authority(new_key(), places.settings.cluster_name, side, lasts, elder)
    certificate = certificates_pem([authority.certificate])
    done = []
    for path in places.trusted(side):  # before it has signed anything
        known = path.read_bytes().rstrip() + b"\n" if path.exists() else b""
        done.append(trust(side, path, known + certificate))
    write_authority(places.authority(side), authority)
    return [Done(f"signs for {side}", places.authority(side), lasts.end), *done], elder is not None


def to_drop(places: Places, side: Side) -> list[x509.Certificate]:
    """The authorities that are trusted besides the one that signs now. Raises `ClickException` if a node
    still has a certificate of one of them."""
    newest = signer_of(places, side).certificate
    known = [one for path in places.trusted(side) for one in read_certificates(path)]
    old = [one for one in dict.fromkeys(known) if one != newest]
    if side == "nodes":
        _require_renewed(places, newest)
    return old


def drop(places: Places, side: Side) -> list[Done]:
    """Trust the authority that signs now, and no other."""
    newest = certificates_pem([signer_of(places, side).certificate])
    return [trust(side, path, newest) for path in places.trusted(side)]


def _elder(path: Path, now: datetime) -> Authority | None:
    """The authority that signs so far, if it is here and can still vouch for another."""
    if not path.exists():
        return None
    elder = read_authority(path)
    return elder if elder.certificate.not_valid_after_utc > now else None


def _require_renewed(places: Places, newest: x509.Certificate) -> None:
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
    except (InvalidSignature, ValueError, TypeError):  # the last two: another name, another kind of key
        return False
    return True
