"""Files in PEM: what is in them, and how certificates and keys are put in place."""

from __future__ import annotations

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

from allsource.cli.atomic_file import NewFile, put
from allsource.cli.certs.issue import Authority
from allsource.cli.output import shown
from allsource.storage.files.durable import DIRECTORY_MODE, FILE_MODE

PUBLIC_MODE = 0o644


class BadFile(click.ClickException):
    """A file that holds something else than it should."""

    def __init__(self, path: Path, trouble: str) -> None:
        """`trouble` goes on where the path ends."""
        super().__init__(f"{shown(path)} {trouble}")
        self.trouble = trouble


def read_certificates(path: Path) -> list[x509.Certificate]:
    """The certificates in a file, at least one. Raises `OSError`, `BadFile`."""
    try:
        found = x509.load_pem_x509_certificates(path.read_bytes())
        for certificate in found:
            _ = certificate.extensions  # read here, so that a malformed one is found here
    except ValueError as error:
        raise BadFile(path, "contains no readable PEM certificate") from error
    return found


def read_key(path: Path) -> PrivateKeyTypes:
    """The private key in a file. Raises `OSError`, `BadFile`."""
    try:
        return load_pem_private_key(path.read_bytes(), password=None)
    except TypeError as error:
        raise BadFile(path, "is encrypted, and a node cannot prompt for the password") from error
    except ValueError as error:
        raise BadFile(path, "contains no readable PEM private key") from error


def read_authority(path: Path) -> Authority:
    """An authority, as `write_authority` has written it. Raises `OSError`, `BadFile`."""
    key, (certificate, *vouched) = read_key(path), read_certificates(path)
    if not isinstance(key, ec.EllipticCurvePrivateKey) or key.public_key() != certificate.public_key():
        raise BadFile(path, "is not a CA created by `allsource certs`")
    return Authority(key, certificate, tuple(vouched))


def write_authority(path: Path, authority: Authority) -> None:
    """Write an authority into one file, for this user alone. Raises `OSError`."""
    path.parent.mkdir(mode=DIRECTORY_MODE, parents=True, exist_ok=True)
    certificates = certificates_pem([authority.certificate, *authority.vouched])
    put(NewFile(path, key_pem(authority.key) + certificates, FILE_MODE))


def write_pair(cert: Path, key: Path, chain: Iterable[x509.Certificate], private: PrivateKeyTypes) -> None:
    """Put a certificate and its key in place. Raises `OSError`.

    The key comes first: who sees the new certificate finds its key there already. A node that looks between
    the two finds that they do not fit, and goes on with those that it has read before.
    """
    put(NewFile(key, key_pem(private), FILE_MODE), NewFile(cert, certificates_pem(chain), PUBLIC_MODE))


def certificates_pem(certificates: Iterable[x509.Certificate]) -> bytes:
    """Certificates as they stand in a file."""
    return b"".join(one.public_bytes(Encoding.PEM) for one in certificates)


def key_pem(key: PrivateKeyTypes) -> bytes:
    """A private key as it stands in a file, not encrypted."""
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
