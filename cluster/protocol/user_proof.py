"""Authenticates a client's PROOF: by the client secret, or as a user by access token or certificate.

A rejection does not reveal which users exist: an unknown user costs as many MACs as a known one, and gets
the same error.

A token is `allsource-USER-` followed by 43 characters: 32 random bytes in base64url (RFC 4648 §5). It is
accepted wherever the client secret is. Nodes store only its SHA-256, the *digest*. HTTP sends the token
itself. The native protocol does not, and the digest alone is not enough to authenticate (as in SCRAM, RFC
5802 §3):

* The handshake's MACs use the digest as their key. The client thus proves that it knows the digest, and the
  node that it knows the user.
* PROOF carries the 32 bytes XORed with a *mask* that is derived from the digest. The node removes the mask
  and checks that the token hashes to the digest. Neither reading the users file nor eavesdropping, by
  itself, yields a usable credential.
"""

import base64
import hmac
import re
from collections.abc import Sequence
from hashlib import sha256
from typing import Any, NamedTuple, Protocol

from allsource.cluster.protocol.handshake_frames import Transcript, claimed_in, read_proof
from allsource.cluster.protocol.kinds import Kind

SECRET_BYTES = 32
"""The number of random bytes in a token, and the size of a mask."""

_TOKEN = re.compile(r"allsource-([A-Za-z0-9][A-Za-z0-9_.-]{0,63})-([A-Za-z0-9_-]{43})", re.ASCII)
"""The format of a token, usable by secret scanners. The last 43 characters are never part of the name."""

_LIKE_TOKEN = re.compile(r"allsource-[A-Za-z0-9_.-]{32,}", re.ASCII)
"""Also matches a token that is mistyped or truncated."""

TOKENS_MAX = 2
"""The most tokens per user: the current one, and the next one during a rotation."""
CERTIFICATE = "certificate"
"""In place of a token's digest: the client's certificate names the user."""
NO_KEY = ""
"""The MAC key of a client that authenticates only by certificate."""


class AccessToken(NamedTuple):
    """A user's token."""

    user: str
    secret: bytes
    """SECRET_BYTES random bytes."""

    def __repr__(self) -> str:
        return f"<AccessToken of {self.user!r}>"

    @property
    def text(self) -> str:
        """The token as it is given to the user."""
        return f"allsource-{self.user}-{base64.urlsafe_b64encode(self.secret).rstrip(b'=').decode()}"

    @property
    def digest(self) -> str:
        """The digest that nodes store."""
        return digest_of(self.text)

    def masked(self, mask: bytes) -> bytes:
        """The secret, XORed with the mask."""
        return _either(self.secret, mask)


def digest_of(text: str) -> str:
    """SHA-256 of a token's text, 64 hexadecimal digits."""
    return sha256(text.encode(errors="replace")).hexdigest()


def read_access_token(text: str) -> AccessToken | None:
    """Parse a token; None if the text is not one."""
    match = _TOKEN.fullmatch(text)
    if match is None:
        return None
    token = AccessToken(match[1], base64.urlsafe_b64decode(match[2] + "="))
    return token if token.text == text else None  # the last character has two bits that must be zero


def without_tokens(text: str) -> str:
    """The text with everything that resembles a token redacted, for logs."""
    return _LIKE_TOKEN.sub("allsource-...", text)


def unmasked(user: str, masked: bytes, mask: bytes) -> AccessToken | None:
    """Recover a token from its masked secret; None if that has the wrong length."""
    return AccessToken(user, _either(masked, mask)) if len(masked) == SECRET_BYTES else None


def _either(first: bytes, other: bytes) -> bytes:
    return bytes(a ^ b for a, b in zip(first, other, strict=True))


# -- verifying a proof


class KnownUsers(Protocol):
    """The user lookups that a handshake needs."""

    def digests_of(self, user: str) -> Sequence[str]:
        """The digests of the user's tokens, at most TOKENS_MAX; empty for an unknown user."""
        ...

    def is_certified(self, user: str) -> bool:
        """Whether the user may authenticate by certificate."""
        ...

    def is_confirmed(self) -> bool:
        """Whether the users are current. If not, an unknown credential may be a new one."""
        ...


class NoUsers:
    """No users are defined, so only the client secret is accepted."""

    def digests_of(self, user: str) -> Sequence[str]:
        return ()

    def is_certified(self, user: str) -> bool:
        return False

    def is_confirmed(self) -> bool:
        return True


class OpenedProof(NamedTuple):
    """A verified PROOF, its key, and the user that it authenticates, if any."""

    frame: list[Any]
    key: str
    user: str = ""
    credential: str = ""
    """The user's credential: the digest of a token, or CERTIFICATE."""

    def __repr__(self) -> str:
        return f"<OpenedProof of {self.user!r}>"


def open_proof(
    transcript: Transcript,
    payload: bytes | memoryview,
    keys: Sequence[str],
    users: KnownUsers,
    *,
    certified: str,
    filler: str,
) -> OpenedProof | None:
    """Verify a client's PROOF; None if it matches no known credential.

    `keys` are the client secrets. `certified` is the user in the client's certificate, if any. `filler` is
    a key that no client knows, used to equalize the work.
    """
    user = claimed_in(payload)
    if user:
        return _by_token(transcript, payload, user, [*users.digests_of(user), filler, filler][:TOKENS_MAX])
    for key in keys:
        if (frame := transcript.open(key, Kind.PROOF, payload)) is not None:
            return OpenedProof(frame, key)
    if not (certified and users.is_certified(certified)):
        return None
    frame = transcript.open(NO_KEY, Kind.PROOF, payload)
    return None if frame is None else OpenedProof(frame, NO_KEY, certified, CERTIFICATE)


def _by_token(
    transcript: Transcript, payload: bytes | memoryview, user: str, digests: Sequence[str]
) -> OpenedProof | None:
    for digest in digests:
        frame = transcript.open(digest, Kind.PROOF, payload)
        if frame is None:
            continue
        token = unmasked(user, read_proof(frame).masked, transcript.mask(digest))
        if token is not None and hmac.compare_digest(token.digest, digest):
            return OpenedProof(frame, digest, user, digest)
    return None
