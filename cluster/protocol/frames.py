"""Length-prefixed frames over a byte stream.

    frame = length:u32 (big-endian, of the payload alone)  payload

TCP delivers bytes, not messages: one read may contain half a frame or a hundred. `FrameParser` turns reads
of any size into complete payloads. It rejects an oversized frame by its length, before buffering any of it.
All invalid input on a connection raises `ProtocolError`, which closes that connection and has no other
effect.
"""

import struct

from allsource.cluster.protocol.origin import EmptyPeer

LENGTH = struct.Struct(">I")
FRAME_BYTES_MAX = 16 << 20
"""The default size limit of a payload. For clients, `limits.frame_bytes_max` overrides it."""

_REQUESTS = {
    b"GET ": "HTTP",
    b"HEAD": "HTTP",
    b"POST": "HTTP",
    b"PUT ": "HTTP",
    b"OPTI": "HTTP",
    b"PRI ": "HTTP/2",
    b"\x16\x03\x01\x00": "TLS",
    b"\x16\x03\x01\x02": "TLS",
}
_FOREIGN = {
    head: (
        f"this port speaks allsource's msgpack protocol, and this looks like {kind}; HTTP has a separate "
        "port (http_port)"
    )
    for head, kind in _REQUESTS.items()
} | {b"HTTP": "the other side speaks HTTP, as a node's http_port does; use the node's port"}
"""The error message for a frame that starts like another protocol."""


class ProtocolError(Exception):
    """A connection violated the protocol or was rejected, and is closed.

    `code` is one of the stable names in PROTOCOL.md, and `message` is a human-readable sentence. `by_peer`
    means that the other side sent the error, as REFUSED, so it needs no reply.
    """

    def __init__(self, code: str, message: str, *, by_peer: bool = False) -> None:
        super().__init__(f"{code}: {message}")
        self.code = code
        self.message = message
        self.by_peer = by_peer
        self.empty_peer: EmptyPeer | None = None
        """The dialler's handshake sets it if that is why the other side has refused."""


def encode_frame(payload: bytes) -> bytes:
    """The payload with its length prefix."""
    return LENGTH.pack(len(payload)) + payload


class FrameParser:
    """Splits a byte stream into payloads.

    `limit` is the largest allowed payload in bytes. It may change between feeds; an unauthenticated
    connection gets a small one. The parser is unusable after a `ProtocolError`, because a wrong length
    hides where the next frame begins.
    """

    __slots__ = ("_partial", "limit")

    def __init__(self, limit: int = FRAME_BYTES_MAX) -> None:
        self.limit = limit
        self._partial = bytearray()

    @property
    def partial_bytes(self) -> int:
        """Bytes received of an incomplete frame."""
        return len(self._partial)

    def feed(self, data: bytes) -> list[bytes | memoryview]:
        """The payloads that `data` completes, in order. Raises `ProtocolError` (frame_too_large).

        A payload that arrived in several reads is a view of the collection buffer, which saves copying a
        large one.
        """
        if not self._partial:
            payloads, end = self._cut(data, 0)
            if end < len(data):
                self._partial += memoryview(data)[end:]
            return payloads
        partial = self._partial
        partial += data
        if len(partial) < 4:
            return []
        length = self._checked(LENGTH.unpack_from(partial)[0], partial)
        if len(partial) < length + 4:
            return []
        # The views below pin this buffer, so the remaining bytes move to a new one.
        self._partial = bytearray()
        first = memoryview(partial)[4 : length + 4]
        rest = bytes(memoryview(partial)[length + 4 :])
        return [first, *self.feed(rest)] if rest else [first]

    def _cut(self, data: bytes, position: int) -> tuple[list[bytes | memoryview], int]:
        payloads: list[bytes | memoryview] = []
        size = len(data)
        while position + 4 <= size:
            length: int = LENGTH.unpack_from(data, position)[0]
            if length > self.limit:
                self._checked(length, data[position : position + 4])
            end = position + 4 + length
            if end > size:
                break
            payloads.append(data[position + 4 : end])
            position = end
        return payloads, position

    def _checked(self, length: int, head: bytes | bytearray) -> int:
        if length <= self.limit:
            return length
        too_large = f"a frame of {length} bytes; at most {self.limit} are allowed here"
        raise ProtocolError("frame_too_large", _FOREIGN.get(bytes(head[:4]), too_large))
