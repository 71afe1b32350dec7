"""Derives event ids from the identity of a request (see `idempotency`)."""

from hashlib import blake2b
from typing import NamedTuple


class Identity(NamedTuple):
    """A digest of a request's key, user, method and URL. All nodes and releases must derive the same."""

    digest: bytes

    def event_id(self, purpose: str) -> bytes:
        """The id of one of the request's events: a UUID of version 8."""
        raw = bytearray(
            blake2b(purpose.encode(errors="surrogatepass"), key=self.digest, digest_size=16).digest()
        )
        raw[6], raw[8] = raw[6] & 0x0F | 0x80, raw[8] & 0x3F | 0x80
        return bytes(raw)

    def number(self, purpose: str) -> int:
        """A number of 56 bits, which fits a mark's position."""
        return int.from_bytes(blake2b(purpose.encode(), key=self.digest, digest_size=7).digest())
