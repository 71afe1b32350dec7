"""CAs and certificates for tests, in the files that a node uses."""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from allsource.cli.certs.issue import LOOPBACK, Authority, Validity, create_authority, issue
from allsource.cluster.protocol.certificate_names import CertificateSubject
from allsource.cluster.transport.certificates import CertificateFiles

CLUSTER = "shop"
_NOW = datetime.now(UTC)
VALID = Validity(_NOW - timedelta(days=1), _NOW + timedelta(days=1))
EXPIRED = Validity(_NOW - timedelta(days=3), _NOW - timedelta(days=2))


class CertificateAuthorities:
    """A node CA and a client CA, with the directory of their files."""

    def __init__(self, place: Path) -> None:
        self.place = place
        place.mkdir(exist_ok=True)
        self.nodes, self.clients = (
            create_authority(ec.generate_private_key(ec.SECP256R1()), CLUSTER, side, VALID)
            for side in ("nodes", "clients")
        )
        self.write("nodes-ca.pem", self.nodes)
        self.write("clients-ca.pem", self.clients)

    def write(self, name: str, *authorities: Authority) -> Path:
        """Write a trust file with these CAs."""
        path = self.place / name
        path.write_bytes(b"".join(one.certificate.public_bytes(Encoding.PEM) for one in authorities))
        return path

    def certify(
        self,
        whom: CertificateSubject,
        *,
        by: Authority | None = None,
        hosts: Sequence[str] = LOOPBACK,
        period: Validity = VALID,
    ) -> tuple[Path, Path]:
        """A certificate and its key, by default from the node CA."""
        key = ec.generate_private_key(ec.SECP256R1())
        chain = issue(by or self.nodes, key.public_key(), whom, hosts, period)
        cert_path, key_path = (self.place / f"{whom.name}.{end}" for end in ("pem", "key"))
        key_path.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        cert_path.write_bytes(b"".join(one.public_bytes(Encoding.PEM) for one in chain))
        return cert_path, key_path

    def files(
        self, node: str, *, by: Authority | None = None, period: Validity = VALID
    ) -> CertificateFiles:
        """A node's TLS files, with newly issued certificates."""
        cert, key = self.certify(CertificateSubject(CLUSTER, "node", node), by=by, period=period)
        return CertificateFiles(cert, key, self.place / "nodes-ca.pem", self.place / "clients-ca.pem")
