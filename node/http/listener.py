"""The resources that HTTP connections share: slots, memory, loop time, timeouts and the error log."""

import logging
from asyncio import AbstractEventLoop, TimerHandle
from collections import OrderedDict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple, Protocol

from allsource.cluster.budgets.memory import MemoryAccount
from allsource.cluster.budgets.unauthenticated import origin_of
from allsource.cluster.transport.accept_budget import AcceptBudget
from allsource.cluster.transport.listener import PendingHandshake
from allsource.cluster.transport.server import OnLimit
from allsource.node.http.error_log import ClientErrorLog, aiohttp_logger
from allsource.node.http.timeouts import Timeouts

PACKETS_PER_TURN = 16
"""Packets handed to aiohttp per loop iteration: 3 ms, at about 200 us per small request."""

PACKET_BYTES = 64 << 10
"""A larger packet counts as several."""

INLINE_BYTES = 16 << 10
"""Larger bodies are parsed or rendered in the listener's thread: ten thousand events take a tenth of a
second, and the loop must keep sending heartbeats. There is only one such thread, so only one large body
uses memory and the GIL at a time; it releases the GIL every `tuning.SWITCH_INTERVAL_S`. The hand-over costs
about 100 us, roughly the cost of this many bytes. Cheaper work, such as a usual append, counts as fewer
bytes."""

BYTES_PER_TURN = 64 << 10
"""Bytes parsed or rendered on the loop per iteration: a few milliseconds at most."""


class ListenerLimits(NamedTuple):
    """The limits of one listener."""

    connections_max: int = 1024
    held_bytes_max: int = 256 << 20
    timeouts: Timeouts = Timeouts()


class ListenerConnection(Protocol):
    """What the listener needs from a connection."""

    def check_timeout(self, now: float) -> None:
        """Called once a second. An overdue connection closes itself."""

    def drop(self, why: str) -> None:
        """Abort the connection, even with a request in flight."""


class HttpListener:
    """The open HTTP connections and their shared budgets."""

    def __init__(
        self,
        limits: ListenerLimits,
        error_log: ClientErrorLog,
        loop: AbstractEventLoop,
        on_limit: OnLimit = lambda *_: None,
    ) -> None:
        self.on_limit = on_limit
        self.connections_max = limits.connections_max
        self.timeouts = limits.timeouts
        self.budget = MemoryAccount(limits.held_bytes_max)
        self.packets = AcceptBudget(PACKETS_PER_TURN, loop)
        self.bytes = AcceptBudget(BYTES_PER_TURN, loop)
        self.error_log = error_log
        self.logger: logging.Logger = aiohttp_logger(error_log)
        self.connections: set[ListenerConnection] = set()
        self.streaming = 0
        """Connections with a streaming response."""
        self.streaming_max = limits.connections_max // 2
        """Leaves slots for other requests, such as probes."""
        self.on_slot: Callable[[], None] = lambda: None
        """Called when a connection has ended."""
        self._waiting: OrderedDict[ListenerConnection, None] = OrderedDict()
        self._places_taken = 0
        self._loop = loop
        self._thread = ThreadPoolExecutor(1, "http-parser")
        self._timer: TimerHandle | None = loop.call_later(limits.timeouts.poll_s, self._poll)

    async def work[T](self, size: int, run: Callable[[], T]) -> T:
        """Call `run`, whose cost is proportional to `size`: on the loop when there is a time slice, or in
        the listener's thread if it is large."""
        if size > INLINE_BYTES:
            return await self._loop.run_in_executor(self._thread, run)
        if not self.bytes.take(size):
            await self.bytes.turn(size)
        return run()

    def close(self) -> None:
        """Stop checking connections, and shut down the listener's thread."""
        self._thread.shutdown(wait=False, cancel_futures=True)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    # -- slots: one per file descriptor

    @property
    def is_full(self) -> bool:
        """Whether all slots are taken."""
        return self._places_taken >= self.connections_max

    def take_slot(self) -> bool:
        """Take a slot for a connection that is about to be accepted. If none is free, evict the connection
        that has waited longest for a request or for closing. Returns False if there is none to evict."""
        if self.is_full:
            self.on_limit("http", self.connections_max, "")
            if not self._waiting:
                return False
            oldest, _ = self._waiting.popitem(last=False)
            # Its descriptor is freed in the next loop iteration; `descriptors.RESERVED` covers the gap.
            oldest.drop("HTTP: connection limit reached; closed an idle connection")
        self._places_taken += 1
        return True

    def release_slot(self) -> None:
        """Release a slot."""
        self._places_taken -= 1
        self.on_slot()

    def cannot_accept(self, error: OSError) -> None:
        """The system refused to accept a connection."""
        self.error_log.defect("HTTP: a connection could not be accepted", error)

    def tls_started(self, handshake: PendingHandshake) -> None:
        """A TLS handshake starts. It can be evicted like a connection that waits for a request."""
        self.opened(handshake)

    def tls_ended(self, handshake: PendingHandshake, refusal: str) -> None:
        """A TLS handshake has ended; `refusal` is empty on success."""
        self.connections.discard(handshake)
        self._waiting.pop(handshake, None)
        if refusal:
            self.error_log.client(
                "HTTP: no TLS connection", peer=origin_of(handshake.peername), why=refusal
            )

    # -- called by connections

    def opened(self, connection: ListenerConnection) -> None:
        self.connections.add(connection)
        self._waiting[connection] = None

    def is_waiting(self, connection: ListenerConnection, waiting: bool) -> None:
        """Mark the connection as evictable from now on, or as busy."""
        self._waiting.pop(connection, None)
        if waiting and connection in self.connections:
            self._waiting[connection] = None

    def ended(self, connection: ListenerConnection) -> None:
        self.connections.discard(connection)
        self._waiting.pop(connection, None)
        self.release_slot()

    def _poll(self) -> None:
        self._timer = self._loop.call_later(self.timeouts.poll_s, self._poll)
        now = self._loop.time()
        for connection in tuple(self.connections):
            connection.check_timeout(now)
