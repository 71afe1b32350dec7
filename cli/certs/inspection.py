"""Reads a certificate's names and checks it against a node, a host and a time. Pure."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator
from datetime import datetime, timedelta

from cryptography import x509

from allsource.cluster.protocol.certificate_names import CertificateSubject
from allsource.storage.model.printable import pluralize

SOON = timedelta(days=30)
"""A certificate that expires within this time should be replaced now."""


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
