"""Request signatures: an operator proves knowledge of the cluster secret without sending it.

Administrative requests use HTTP, which may be unencrypted. Each request therefore carries an HMAC-SHA256
(RFC 2104) of its method, target (path and query), time and body. The HMAC key is derived from `secret` in
the same way as the client secret.

An eavesdropper can replay a request unchanged for a few minutes, to get the response again or to delete a
checkpoint that is already deleted. A membership change applies only once, because it names the version of
the cluster map. The same window is the allowed clock skew; a larger skew is reported to the caller.
"""

import hmac
import re
import time
from collections.abc import Iterable

SIGNATURE_HEADER = "X-Allsource-Signature"
CLOCK_SKEW_MAX_S = 300
"""The largest allowed difference between a request's time and the node's clock, in seconds."""

_OTHER_KEY = "the signature was made with another key"
"""Callers, also those of the previous release, recognize this text, so it must not change."""
_LABEL = b"allsource admin key"
_SIGNATURE = re.compile("([0-9]{1,12})-[0-9a-f]{64}")


def signature(secret: str, method: str, target: str, body: bytes, at_s: int | None = None) -> str:
    """Sign a request. Returns its Unix time (`at_s`, or now), a hyphen and 64 hexadecimal digits.

    `target` is the path and query exactly as sent.
    """
    moment = str(int(time.time()) if at_s is None else at_s)
    key = hmac.digest(secret.encode(), _LABEL + b"\x01", "sha256")
    signed = b"\n".join((method.encode(), target.encode(errors="replace"), moment.encode(), body))
    return f"{moment}-{hmac.digest(key, signed, 'sha256').hex()}"


def fault_of(given: str, secrets: Iterable[str], method: str, target: str, body: bytes) -> str | None:
    """Return why the signature is invalid for this request, or None if one of the secrets verifies it."""
    match = _SIGNATURE.fullmatch(given)
    if match is None:
        return "the signature is missing or malformed"
    at_s = int(match[1])
    candidates = [signature(secret, method, target, body, at_s) for secret in secrets if secret]
    if not any(hmac.compare_digest(candidate, given) for candidate in candidates):
        return f"{_OTHER_KEY}, or for another request"
    off_s = round(time.time()) - at_s
    if abs(off_s) > CLOCK_SKEW_MAX_S:
        return (
            f"by this node's clock the request was signed {abs(off_s)} s "
            f"{'ago' if off_s > 0 else 'ahead'}, and at most {CLOCK_SKEW_MAX_S} s are allowed: "
            "set the clocks, then retry"
        )
    return None


def rejects_secret(status: int, body: bytes) -> bool:
    """Whether a response says that the node does not know the signing secret. The request then had no
    effect, and can be repeated with the other secret of a rotation. The error code would not tell this
    from a wrong clock."""
    return status in (401, 403) and _OTHER_KEY.encode() in body


def signed_headers(
    secret: str, method: str, target: str, body: bytes, at_s: int | None = None
) -> dict[str, str]:
    """The headers of a signed request with a JSON body."""
    return {
        SIGNATURE_HEADER: signature(secret, method, target, body, at_s),
        "Content-Type": "application/json",
    }
