"""What the erasures and receipts of a namespace's user cover (rule 149)."""

from hashlib import blake2b
from typing import NamedTuple


class ErasureScope(NamedTuple):
    """The namespaces in which a user has the role `delete`, and all streams that it may delete: by their
    names, or by prefixes. Or the prefixes that a request names. Each field is sorted."""

    namespaces: tuple[str, ...]
    streams: tuple[str, ...]
    prefixes: tuple[str, ...]

    def covers(self, stream: str) -> bool:
        """Whether the stream is within it."""
        return stream.startswith(self.prefixes) or stream in self.streams

    def overlaps(self, prefixes: tuple[str, ...]) -> bool:
        """Whether a stream within it can have one of these prefixes."""
        return any(map(self.covers, prefixes)) or any(name.startswith(prefixes) for name in self.names)

    def includes(self, other: ErasureScope) -> bool:
        """Whether all streams of the other scope are within it."""
        has_prefixes = all(prefix.startswith(self.prefixes) for prefix in other.prefixes)
        return has_prefixes and all(map(self.covers, other.streams))

    @property
    def names(self) -> tuple[str, ...]:
        """Its streams and prefixes."""
        return *self.streams, *self.prefixes

    @property
    def key(self) -> str:
        """What stands for its streams. A namespace with a further prefix has another key."""
        return blake2b(ascii((self.streams, self.prefixes)).encode(), digest_size=12).hexdigest()
