"""Reads and writes PEM files of certificates and keys."""

from collections.abc import Iterable
from pathlib import Path

import click
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)

from allsource.cli.certs.issue import Authority
from allsource.cli.output import display_path
from allsource.cluster.sockets.tls import NotPem, read_pem
from allsource.storage.files.atomic import NewFile, put
from allsource.storage.files.durable import DIRECTORY_MODE, FILE_MODE

PUBLIC_MODE = 0o644


class BadFile(click.ClickException):
    """A file with invalid content."""

    def __init__(self, path: Path, problem: str) -> None:
        """`problem` is the rest of a sentence that starts with the path."""
        super().__init__(f"{display_path(path)} {problem}")
        self.problem = problem


def read_certificates(path: Path) -> list[x509.Certificate]:
    """The certificates in a file, at least one. Raises `OSError`, `BadFile`."""
    try:
        certificates = x509.load_pem_x509_certificates(read_pem(path))
        for certificate in certificates:
            _ = certificate.extensions  # parsed lazily; detect a malformed one now
    except NotPem as error:
        raise BadFile(path, f"contains no readable PEM certificate: it {error.strerror}") from error
    except ValueError as error:
        raise BadFile(path, "contains no readable PEM certificate") from error
    return certificates


def read_key(path: Path) -> PrivateKeyTypes:
    """The private key in a file. Raises `OSError`, `BadFile`."""
    try:
        return load_pem_private_key(read_pem(path), password=None)
    except NotPem as error:
        raise BadFile(path, f"contains no readable PEM private key: it {error.strerror}") from error
    except TypeError as error:
        raise BadFile(path, "is encrypted, and a node cannot prompt for the password") from error
    except ValueError as error:
        raise BadFile(path, "contains no readable PEM private key") from error


def read_authority(path: Path) -> Authority:
    """Read a CA that `write_authority` wrote. Raises `OSError`, `BadFile`."""
    key, (certificate, *cross_signed) = read_key(path), read_certificates(path)
    if not isinstance(key, ec.EllipticCurvePrivateKey) or key.public_key() != certificate.public_key():
        raise BadFile(path, "is not a CA created by `allsource certs`")
    return Authority(key, certificate, tuple(cross_signed))


def write_authority(path: Path, authority: Authority) -> None:
    """Write a CA to one file that only this user can read. Raises `OSError`."""
    path.parent.mkdir(mode=DIRECTORY_MODE, parents=True, exist_ok=True)
    certificates = certificates_pem([authority.certificate, *authority.cross_signed])
    put(NewFile(path, key_pem(authority.key) + certificates, FILE_MODE))


def write_pair(cert: Path, key: Path, chain: Iterable[x509.Certificate], private: PrivateKeyTypes) -> None:
    """Write a certificate and its key. Raises `OSError`.

    The key is replaced first, so a reader that sees the new certificate also finds its key. A node that
    reads in between sees a mismatch and keeps the pair that it has.
    """
    put(NewFile(key, key_pem(private), FILE_MODE), NewFile(cert, certificates_pem(chain), PUBLIC_MODE))


def certificates_pem(certificates: Iterable[x509.Certificate]) -> bytes:
    """Encode certificates as PEM."""
    return b"".join(certificate.public_bytes(Encoding.PEM) for certificate in certificates)


def key_pem(key: PrivateKeyTypes) -> bytes:
    """Encode a private key as unencrypted PEM."""
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
