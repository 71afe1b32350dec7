"""Authenticates a client's PROOF: by the client secret, or as a user by access token or certificate.

A rejection does not reveal which users exist: an unknown user costs as many MACs as a known one, and gets
the same error.
"""

from __future__ import annotations

import hmac
from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol

from allsource.cluster.protocol.access_token import unmasked
from allsource.cluster.protocol.handshake_frames import Transcript, claimed_in, read_proof
from allsource.cluster.protocol.kinds import Kind

TOKENS_MAX = 2
"""The most tokens per user: the current one, and the next one during a rotation."""
CERTIFICATE = "certificate"
"""In place of a token's digest: the client's certificate names the user."""
NO_KEY = ""
"""The MAC key of a client that authenticates only by certificate."""


class KnownUsers(Protocol):
    """The user lookups that a handshake needs."""

    def digests_of(self, user: str) -> Sequence[str]:
        """The digests of the user's tokens, at most TOKENS_MAX; empty for an unknown user."""
        ...

    def is_certified(self, user: str) -> bool:
        """Whether the user may authenticate by certificate."""
        ...


class NoUsers:
    """No users are defined, so only the client secret is accepted."""

    def digests_of(self, user: str) -> Sequence[str]:
        return ()

    def is_certified(self, user: str) -> bool:
        return False


class OpenedProof(NamedTuple):
    """A verified PROOF, its key, and the user that it authenticates, if any."""

    frame: list[Any]
    key: str
    user: str = ""
    credential: str = ""
    """The user's credential: the digest of a token, or CERTIFICATE."""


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
