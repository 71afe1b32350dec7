"""Processes a peer's messages in time slices (rule 37).

One socket read returns a quarter of a megabyte, one loop iteration may do several, and each leader sends
such a burst to a lagging follower. A thousand small entries take about twenty milliseconds, so a follower
that processed a burst at once would delay its heartbeats and votes until it looked dead. Each connection
therefore works for `SLICE_S` per loop iteration, then pauses reading and continues in the next. It can
overrun by one message, which its sender keeps small (`ConsensusConfig.append_bytes_max`), or by one large
entry.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Protocol

from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.node_session import ServerEvent

SLICE_S = 0.005
SHORT_BYTES = 4 << 10
"""A read of at most this size has drained its socket, and is too little work to be worth timing."""


class Loop(Protocol):
    """The part of an event loop that this needs."""

    def time(self) -> float: ...

    def call_soon(self, callback: Callable[[], None], /) -> object: ...


class Connection(Protocol):
    """The connection that the data came on."""

    closing: bool

    def decode(self, data: bytes) -> Iterator[ServerEvent]:
        """Decode the bytes into events, lazily. Raises `ProtocolError`."""
        ...

    def on_event(self, event: ServerEvent) -> None:
        """Handle one event. Raises `ProtocolError` on a protocol violation."""
        ...

    def fail(self, error: ProtocolError) -> None:
        """Close the connection with an error."""
        ...

    def read(self, reads: bool) -> None:
        """Resume or pause reading the socket."""
        ...


class PeerInbox:
    """The data from one peer connection that has not been processed yet."""

    __slots__ = ("_connection", "_end", "_events", "_loop", "_waiting")

    def __init__(self, connection: Connection, loop: Loop) -> None:
        self._connection = connection
        self._loop = loop
        self._waiting: deque[bytes] = deque()
        self._events: Iterator[ServerEvent] | None = None
        """The remaining events of the data being processed."""
        self._end: float | None = None
        """The end of this iteration's time slice; None before it starts."""

    def is_needed_for(self, data: bytes) -> bool:
        """False if the data may bypass the inbox: it is short, and nothing is queued ahead of it."""
        return self._end is not None or len(data) > SHORT_BYTES

    def take(self, data: bytes) -> None:
        """Queue received data, and process as much as the time slice allows."""
        self._waiting.append(data)
        if self._end is None:
            self._begin_slice()
        self._work()

    def forget(self) -> None:
        """The connection has ended: discard the unprocessed data."""
        self._waiting.clear()
        self._events = None

    def _begin_slice(self) -> None:
        self._end = self._loop.time() + SLICE_S
        self._loop.call_soon(self._end_slice)

    def _end_slice(self) -> None:
        self._end = None
        if self._waiting or self._events is not None:
            self._begin_slice()
            self._work()

    def _work(self) -> None:
        try:
            self._take_in()
        except ProtocolError as error:
            self.forget()
            self._connection.fail(error)

    def _take_in(self) -> None:
        connection, loop, end = self._connection, self._loop, self._end
        assert end is not None
        while self._events is not None or self._waiting:
            if connection.closing:  # closed by the last event, or replaced by a new connection
                self.forget()
                return
            if loop.time() >= end:
                connection.read(False)
                return
            if self._events is None:
                self._events = connection.decode(self._waiting.popleft())
            event = next(self._events, None)
            if event is None:
                self._events = None
            else:
                connection.on_event(event)
        connection.read(True)
