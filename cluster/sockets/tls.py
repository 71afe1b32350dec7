"""TLS for clients: the context with the trusted CAs, and explanations of failed handshakes."""

from __future__ import annotations

import ssl
from pathlib import Path

from allsource.cluster.sockets.pem import for_openssl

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
