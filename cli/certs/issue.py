"""Builds certificates, and checks one against a node, a host and a time.

Uses no files and no clock. Only the signatures are random.

What it builds satisfies RFC 5280 and OpenSSL's strict mode, which is Python's default.
"""

import ipaddress
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime, timedelta
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from allsource.cluster.protocol.certificate_names import CertificateSubject
from allsource.config.values import is_loopback, is_unspecified
from allsource.storage.model.printable import pluralize

LOOPBACK = ("localhost", "127.0.0.1", "::1")

_PURPOSES = {
    "node": [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH],
    "user": [ExtendedKeyUsageOID.CLIENT_AUTH],
}

SOON = timedelta(days=30)
"""A certificate that expires within this time should be replaced now."""


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


_AUTHORITY: list[tuple[x509.ExtensionType, bool]] = [
    (x509.BasicConstraints(ca=True, path_length=None), True),
    (_key_usage(signs_certificates=True), True),
]
_HOLDER: list[tuple[x509.ExtensionType, bool]] = [
    (x509.BasicConstraints(ca=False, path_length=None), True),
    (_key_usage(signs_certificates=False), True),
]
"""Certificate extensions, each with its `critical` flag."""


class Validity(NamedTuple):
    """A validity period, in UTC."""

    begin: datetime
    end: datetime


class Authority(NamedTuple):
    """A certificate authority (CA)."""

    key: ec.EllipticCurvePrivateKey
    certificate: x509.Certificate
    """The self-signed certificate that others trust."""
    cross_signed: tuple[x509.Certificate, ...] = ()
    """The chain to earlier CAs: this CA signed by its predecessor, and so on. It is included with issued
    certificates, for peers that trust only an older CA."""


def create_authority(
    key: ec.EllipticCurvePrivateKey,
    cluster_name: str,
    side: str,
    period: Validity,
    predecessor: Authority | None = None,
) -> Authority:
    """Create a CA for one `side` of a cluster. Its `predecessor`, if given, cross-signs it."""
    number = x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest.hex()[:8]
    name = _name(cluster_name, f"authority of {side} {number}")  # unique per CA
    certificate = _signed(key, name, name, key.public_key(), period, _AUTHORITY)
    if predecessor is None:
        return Authority(key, certificate)
    shorter = Validity(period.begin, min(period.end, predecessor.certificate.not_valid_after_utc))
    before = predecessor.certificate.subject
    cross_signed = _signed(predecessor.key, before, name, key.public_key(), shorter, _AUTHORITY)
    return Authority(key, certificate, (cross_signed, *predecessor.cross_signed))


def issue(
    authority: Authority,
    public_key: ec.EllipticCurvePublicKey,
    whom: CertificateSubject,
    hosts: Iterable[str],
    period: Validity,
) -> list[x509.Certificate]:
    """Issue a certificate chain for a node or a user. `hosts` are DNS names and IP addresses."""
    names = [x509.UniformResourceIdentifier(whom.uri), *map(_host, hosts)]
    extensions: list[tuple[x509.ExtensionType, bool]] = [
        *_HOLDER,
        (x509.ExtendedKeyUsage(_PURPOSES[whom.kind]), False),
        (x509.SubjectAlternativeName(names), False),
    ]
    issuer, subject = authority.certificate.subject, _name(whom.cluster_name, whom.name)
    certificate = _signed(authority.key, issuer, subject, public_key, period, extensions)
    return [
        certificate,
        *(
            certificate
            for certificate in authority.cross_signed
            if certificate.not_valid_after_utc > period.begin
        ),
    ]


def hosts_of(host: str, further: Sequence[str]) -> list[str]:
    """The names of a node that listens on `host`, including the `further` ones."""
    own = [] if is_unspecified(host) else [host.removesuffix(".")]
    local = LOOPBACK if is_unspecified(host) or is_loopback(host) else ()
    return list(dict.fromkeys([*own, *local, *further]))


def _signed(
    signer: ec.EllipticCurvePrivateKey,
    issuer: x509.Name,
    subject: x509.Name,
    public_key: ec.EllipticCurvePublicKey,
    period: Validity,
    extensions: Iterable[tuple[x509.ExtensionType, bool]],
) -> x509.Certificate:
    """Sign a certificate. The serial number is derived from the subject's key, which is unique."""
    key_id = x509.SubjectKeyIdentifier.from_public_key(public_key)
    builder = (
        x509.CertificateBuilder()
        .serial_number(int.from_bytes(key_id.digest[:16]))
        .issuer_name(issuer)
        .subject_name(subject)
        .public_key(public_key)
        .not_valid_before(period.begin)
        .not_valid_after(period.end)
        .add_extension(key_id, critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False
        )
    )
    for extension, critical in extensions:
        builder = builder.add_extension(extension, critical)
    return builder.sign(signer, SHA256())


def _name(cluster_name: str, who: str) -> x509.Name:
    return x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, cluster_name),
            x509.NameAttribute(NameOID.COMMON_NAME, who),
        ]
    )


def _host(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        return x509.DNSName(name)


# -- checking


def date_problem(certificate: x509.Certificate, now: datetime) -> str | None:
    """Describe why the certificate is invalid now or expires soon; None if neither applies."""
    begin, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    if now < begin:
        return f"is not valid before {begin:%Y-%m-%d %H:%M} UTC; check this machine's clock"
    if now > end:
        return f"expired on {end:%Y-%m-%d}"
    if end - now <= SOON:
        return f"expires on {end:%Y-%m-%d}, in {pluralize((end - now).days, 'day')}"
    return None


def name_problems(
    certificate: x509.Certificate, whom: CertificateSubject, host: str | None
) -> Iterator[str]:
    """Describe the names that the certificate lacks. `host` is the node's address, or None if unknown."""
    if whom.uri not in (uris := uris_in(certificate)):
        yield f"does not name {whom.name}: it needs the URI {whom.uri}, and has {_listed(uris)}"
    hosts = hosts_in(certificate)
    if host is not None and not any(_is_named(host, name) for name in hosts):
        yield f"does not name the host {host}, so clients reject it; it names {_listed(hosts)}"


def uris_in(certificate: x509.Certificate) -> list[str]:
    """The URIs among the subject's alternative names."""
    return _alternatives(certificate).get_values_for_type(x509.UniformResourceIdentifier)


def hosts_in(certificate: x509.Certificate) -> list[str]:
    """The names and addresses of hosts among the subject's alternative names."""
    names = _alternatives(certificate)
    return [
        *names.get_values_for_type(x509.DNSName),
        *map(str, names.get_values_for_type(x509.IPAddress)),
    ]


def _alternatives(certificate: x509.Certificate) -> x509.SubjectAlternativeName:
    try:
        return certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return x509.SubjectAlternativeName([])


def _is_named(host: str, name: str) -> bool:
    """Whether a certificate for `name` is one for `host` (RFC 9525 §6.3: `*` stands for one label)."""
    try:
        return ipaddress.ip_address(host) == ipaddress.ip_address(name)
    except ValueError:
        host, name = host.lower().removesuffix("."), name.lower()
        return host == name or (name.startswith("*.") and host.partition(".")[2] == name[2:])


def _listed(names: list[str]) -> str:
    return ", ".join(names) or "none"
