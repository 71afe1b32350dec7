"""`allsource certs check` works on certificates from an external CA, without any files of our own."""

from datetime import UTC, datetime, timedelta
from typing import NamedTuple

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.hashes import SHA384
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from allsource.cli.certs.files import PUBLIC_MODE, certificates_pem, write_pair
from allsource.storage.files.atomic import NewFile, put
from tests.cli.certs.conftest import TLS, Cluster

NOW = datetime.now(UTC)


class Holder(NamedTuple):
    """The holder of a certificate."""

    key: rsa.RSAPrivateKey
    certificate: x509.Certificate


def holder(
    name: str, issuer: Holder | None, *extensions: x509.ExtensionType, linked: bool = True
) -> Holder:
    """A certificate as a company's own tools might issue it. `linked` adds both key identifiers."""
    key = rsa.generate_private_key(65537, 2048)
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    signer = issuer.key if issuer else key
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer.certificate.subject if issuer else subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(NOW - timedelta(days=1))
        .not_valid_after(NOW + timedelta(days=90))
    )
    if linked:
        ids = x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key())
        extensions = (*extensions, x509.SubjectKeyIdentifier.from_public_key(key.public_key()), ids)
    for extension in extensions:
        builder = builder.add_extension(extension, critical=isinstance(extension, x509.BasicConstraints))
    return Holder(key, builder.sign(signer, SHA384()))


SIGNS = (
    x509.BasicConstraints(ca=True, path_length=None),
    x509.KeyUsage(False, False, False, False, False, True, True, False, False),
)
NODE = (
    x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]),
    x509.SubjectAlternativeName(
        [
            x509.UniformResourceIdentifier("https://example.org/inventory/17"),
            x509.UniformResourceIdentifier("allsource://shop/node/n1"),
            x509.DNSName("*.example.org"),
        ]
    ),
)


@pytest.fixture(scope="module")
def company() -> list[Holder]:
    """A root CA, and an intermediate CA that signs for nodes."""
    root = holder("Company", None, *SIGNS)
    return [root, holder("Company's event stores", root, *SIGNS)]


def shows(cluster: Cluster, node: Holder, trusted: Holder, *between: Holder) -> None:
    """Install the files of a one-node cluster, without client certificates."""
    cluster.write("n1.example.org", tls=TLS.replace("  ca: certs/clients-ca.pem\n", ""))
    write_pair(
        *cluster.places.pair("n1"), [node.certificate, *(one.certificate for one in between)], node.key
    )
    put(NewFile(cluster.places.trusted("nodes")[0], certificates_pem([trusted.certificate]), PUBLIC_MODE))


def test_it_is_accepted(cluster: Cluster, company: list[Holder]) -> None:
    root, below = company
    node = holder("n1", below, *NODE)
    shows(cluster, node, below)  # the company's other CAs are not trusted
    assert "CN=Company's event stores" in cluster.certs("check")
    shows(cluster, node, root, below)
    cluster.certs("check")
    assert "unchanged" in cluster.certs("init")


def test_the_intermediate_ca_is_required(cluster: Cluster, company: list[Holder]) -> None:
    root, below = company
    shows(cluster, holder("n1", below, *NODE), root)
    assert "not signed by any CA in" in cluster.certs("check", status=1)


def test_python_rejects_what_rfc_5280_does_not_allow(cluster: Cluster, company: list[Holder]) -> None:
    """Python 3.13 and later reject it. Earlier versions accept it, so it would fail once a client
    upgrades."""
    _, below = company
    shows(cluster, holder("n1", below, *NODE, linked=False), below)
    assert "is rejected: Missing Authority Key Identifier" in cluster.certs("check", status=1)


def test_a_wildcard_matches_one_label(cluster: Cluster, company: list[Holder]) -> None:
    _, below = company
    shows(cluster, holder("n1", below, *NODE), below)
    text = cluster.file.read_text()
    for host in ("a.n1.example.org", "example.org", "n1.example.com"):
        cluster.file.write_text(text.replace("n1.example.org", host))
        assert f"does not name the host {host}" in cluster.certs("check", status=1)
