"""TLS files and contexts: reads PEM however an editor saved it, trusts CAs, and explains failed handshakes.

OpenSSL reads only ASCII, has no size limit, and reports `PEM lib` without the file or the cause. Python's
`ssl` loads a key only from a path, so a file that needs conversion is handed over as a copy in memory.
"""

from __future__ import annotations

import os
import re
import ssl
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from allsource.config.pipes import kept
from allsource.config.text_file import NotText, decoded, lookalike_in, read_bounded, trimmed

_ADVICE = {
    "WRONG_VERSION_NUMBER": "the other side does not speak TLS",
    "RECORD_LAYER_FAILURE": "the other side does not speak TLS",
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": "the other side asks for a certificate",
    "TLSV1_ALERT_UNKNOWN_CA": "the other side does not trust the CA of our certificate",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "our certificate has expired",
    "SSLV3_ALERT_BAD_CERTIFICATE": "the other side does not accept our certificate",
    "TLSV1_ALERT_PROTOCOL_VERSION": "the other side speaks another version of TLS; 1.3 is needed",
    "UNSUPPORTED_PROTOCOL": "the other side speaks an old version of TLS; 1.3 is needed",
}
"""By OpenSSL's reason code."""

_BYTES_MAX = 8 << 20
"""A bundle of all public CAs has about 250 KB."""
_DER = re.compile(rb"\x30[\x81-\x83]|\x30.\x02\x01", re.DOTALL)
_BEGIN = re.compile(rb"^-----BEGIN [^\n]+-----$", re.MULTILINE)


def why_no_tls(error: OSError) -> str:
    """A human-readable reason for a failed TLS handshake."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the other side's certificate is refused: {error.verify_message}"
    if isinstance(error, ssl.SSLError):
        reason = error.reason or "it ended early"
        return _ADVICE.get(reason, f"TLS failed: {reason.lower().replace('_', ' ')}")
    return str(error) or type(error).__name__


def trusting(authorities: Path) -> ssl.SSLContext:
    """A client context that trusts the CAs in this PEM file and verifies the host name. Raises
    `OSError`."""
    with for_openssl(authorities) as path:
        return ssl.create_default_context(cafile=str(path))


def read_pem(path: Path) -> bytes:
    """The file as plain PEM. Raises `OSError`; its subclass `NotText` names what the file holds instead."""
    return _plain(read_bounded(path, _BYTES_MAX), path)


@contextmanager
def for_openssl(path: Path) -> Iterator[Path]:
    """A path from which OpenSSL can read the file any number of times. Raises like `read_pem`."""
    content = read_bounded(path, _BYTES_MAX)
    plain = _plain(content, path)
    if plain == content and path.is_file() and kept(path) is None:
        yield path
    elif hasattr(os, "memfd_create"):
        with open(os.memfd_create("pem"), "wb", buffering=0) as memory:
            memory.write(plain)
            yield Path(f"/proc/self/fd/{memory.fileno()}")
    else:
        with tempfile.NamedTemporaryFile(buffering=0) as file:  # only this user can read it
            file.write(plain)
            yield Path(file.name)


def _plain(content: bytes, path: Path) -> bytes:
    try:
        text = decoded(content, path)
    except NotText:
        text = content.decode("latin-1")  # text between the blocks may be in any encoding
    text = text.replace("\xa0", " ").replace("----------BEGIN", "-----\n-----BEGIN")  # joined by `cat`
    plain = "\n".join(map(trimmed, text.split("\n"))).encode()
    if _BEGIN.search(plain) and b"\n-----END " in plain:
        return plain
    if _DER.match(content):
        cause = "is binary (DER or PKCS #12), not PEM; convert it with openssl"
    elif _BEGIN.search(plain):
        cause = "is cut off: it has no -----END line"
    elif b"-----BEGIN " in plain:
        cause = "is not PEM: -----BEGIN needs a line of its own; restore the line breaks"
    elif lookalike := lookalike_in(text):
        cause = f"is not PEM: it has {lookalike}"
    else:
        cause = "is not PEM: it has no -----BEGIN line" if plain.strip() else "is empty"
    raise NotText(path, cause)
