"""Processes a peer's messages in time slices (rule 37).

One socket read returns a quarter of a megabyte, one loop iteration may do several, and each leader sends
such a burst to a lagging follower. A thousand small entries take about twenty milliseconds, so a follower
that processed a burst at once would delay its heartbeats and votes until it looked dead. Each connection
therefore works for `SLICE_US` per loop iteration, then pauses reading and continues in the next. It can
overrun by one message, which its sender keeps small (`ConsensusConfig.append_bytes_max`), or by one large
entry.
"""

from collections import deque
from collections.abc import Iterator
from typing import Protocol

from allsource.cluster.budgets.time_slices import TimeSlices
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.node_session import ServerEvent

SLICE_US = 5_000
SHORT_BYTES = 4 << 10
"""A read of at most this size has drained its socket, and is too little work to be worth timing."""


class PeerConnection(Protocol):
    """The connection that the data came on."""

    closing: bool

    def decode(self, data: bytes) -> Iterator[ServerEvent]:
        """Decode the bytes into events, lazily. Raises `ProtocolError`."""

    def on_event(self, event: ServerEvent) -> None:
        """Handle one event. Raises `ProtocolError` on a protocol violation."""

    def fail(self, error: ProtocolError) -> None:
        """Close the connection with an error."""

    def read(self, reads: bool) -> None:
        """Resume or pause reading the socket."""


class PeerInbox:
    """The data from one peer connection that has not been processed yet. `scheduler` is the connection's
    own budget, so that neither clients nor other peers can delay its consensus messages."""

    __slots__ = ("_connection", "_events", "_scheduler", "_waiting")

    def __init__(self, connection: PeerConnection, scheduler: TimeSlices) -> None:
        self._connection = connection
        self._scheduler = scheduler
        self._waiting: deque[bytes] = deque()
        self._events: Iterator[ServerEvent] | None = None
        """The remaining events of the data being processed."""

    def is_needed_for(self, data: bytes) -> bool:
        """False if the data may bypass the inbox: it is short, and nothing is queued ahead of it."""
        return self._scheduler.is_open or len(data) > SHORT_BYTES

    def take(self, data: bytes) -> None:
        """Queue received data, and process as much as the time slice allows."""
        self._waiting.append(data)
        self._scheduler.add(self)
        if self._waiting or self._events is not None:
            self._connection.read(False)

    def step(self) -> bool:
        """Handle one event (`time_slices.Worker`)."""
        connection = self._connection
        if connection.closing:  # ended, closed by the last event, or replaced by a new connection
            self._waiting.clear()
            self._events = None
            return False
        try:
            if self._events is None:
                self._events = connection.decode(self._waiting.popleft())
            event = next(self._events, None)
            if event is not None:
                connection.on_event(event)
                return True
        except ProtocolError as error:
            connection.fail(error)
            return True
        self._events = None
        if not self._waiting:
            connection.read(True)
        return len(self._waiting) > 0
