"""The kinds of frames: the number, sender, channel and size limit of each."""

from enum import Enum, IntEnum
from typing import Final, Literal

Role = Literal["peer", "client"]
PEER: Final = "peer"
CLIENT: Final = "client"
"""The dialler's role: another node, or a client."""

Channel = Literal["data", "beat"]
DATA: Final = "data"
BEAT: Final = "beat"
"""A peer has two connections to each node, one for each channel; a client has DATA."""

UNPROVED_BYTES_MAX = 4_096
"""The largest frame that an acceptor reads before the other side has authenticated."""
HANDSHAKE_BYTES_MAX = 131_072
"""The largest handshake frame after that, and the largest that a dialler reads during the handshake."""
STORED_BYTES_MAX = 1 << 30
"""The largest frame that can carry stored events: a response, or one on a peer's data channel. It is the
highest valid `limits.frame_bytes_max`, because the events may have entered under any configuration."""


class Sender(Enum):
    """Which end of a connection sends a frame."""

    DIALLER = "dialler"
    ACCEPTOR = "acceptor"
    EITHER = "either"


class Kind(IntEnum):
    """The first element of every payload. Each member is `number, sender, channel, role, bytes_max`.

    `channel` is None for handshake frames and REFUSED, which occur on every connection. `role` restricts
    the frame to diallers of one role; None allows both. `bytes_max` limits the payload; if None, WELCOME's
    `frame_bytes_max` does, or `STORED_BYTES_MAX` for responses.
    """

    sender: Sender
    channel: Channel | None
    role: Role | None
    bytes_max: int | None

    HELLO = 1, Sender.DIALLER, None, None, UNPROVED_BYTES_MAX
    CHALLENGE = 2, Sender.ACCEPTOR, None, None, HANDSHAKE_BYTES_MAX
    PROOF = 3, Sender.DIALLER, None, None, UNPROVED_BYTES_MAX
    WELCOME = 4, Sender.ACCEPTOR, None, None, HANDSHAKE_BYTES_MAX
    REFUSED = 5, Sender.EITHER, None, None, UNPROVED_BYTES_MAX
    IDENTITY = 6, Sender.DIALLER, None, PEER, HANDSHAKE_BYTES_MAX
    ACCEPTED = 7, Sender.ACCEPTOR, None, PEER, HANDSHAKE_BYTES_MAX
    MESSAGES = 16, Sender.DIALLER, DATA, PEER, None
    BEAT = 17, Sender.DIALLER, BEAT, PEER, None
    REQUESTS = 32, Sender.DIALLER, DATA, None, None
    RESULTS = 33, Sender.ACCEPTOR, DATA, None, None

    def __new__(
        cls, number: int, sender: Sender, channel: Channel | None, role: Role | None, bytes_max: int | None
    ) -> Kind:
        kind = int.__new__(cls, number)
        kind._value_ = number
        kind.sender, kind.channel, kind.role, kind.bytes_max = sender, channel, role, bytes_max
        return kind

    def belongs(self, sender: Sender, role: Role, channel: Channel) -> bool:
        """Whether `sender` may send it on such a connection, once the handshake is over."""
        return self.sender is sender and self.channel == channel and self.role in (None, role)
