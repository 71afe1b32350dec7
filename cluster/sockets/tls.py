"""TLS files and contexts: checks PEM files, trusts CAs, and explains failed handshakes."""

import re
import ssl
from errno import EINVAL
from pathlib import Path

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
_BEGIN = re.compile(rb"^(?:\xef\xbb\xbf)?-----BEGIN [^-\n]+-----\s*?$", re.MULTILINE)
_COMMENT = re.compile(rb"^#.*", re.MULTILINE)
_NOT_PEM = (
    "is not PEM, which has each block between a -----BEGIN line and an -----END line; save it as UTF-8"
    " without indentation, or convert DER and PKCS #12 with openssl"
)


class NotPem(OSError):
    """A file that OpenSSL would not read completely. `strerror` gives the cause."""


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
    return ssl.create_default_context(cafile=checked_pem(authorities))


def checked_pem(path: Path) -> Path:
    """The path, for a caller that reads it once. Raises like `read_pem`, but leaves a pipe unread."""
    if not path.is_fifo():
        read_pem(path)
    return path


def read_pem(path: Path) -> bytes:
    """The file's content without comments. Raises `OSError`, or `NotPem` where OpenSSL would skip a block
    in silence, or fail without naming the file."""
    if path.is_fifo():
        raise NotPem(EINVAL, "is a pipe, which can be read only once; use a regular file", str(path))
    with path.open("rb") as file:
        content = file.read(_BYTES_MAX + 1)
    if len(content) > _BYTES_MAX:
        raise NotPem(EINVAL, f"is too large; allowed: {_BYTES_MAX} bytes", str(path))
    content = _COMMENT.sub(b"", content)
    blocks = 0 if b"\0" in content else len(_BEGIN.findall(content))
    if not 0 < blocks == content.count(b"-----BEGIN ") == content.count(b"\n-----END "):
        raise NotPem(EINVAL, _NOT_PEM, str(path))
    return content
