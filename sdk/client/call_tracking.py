"""The start and the end of a client's calls, which are the same for a cluster and for a database."""

import asyncio
from abc import ABC, abstractmethod

from allsource.client.calls import Call
from allsource.client.errors import ClientClosed, ConnectionRefused
from allsource.client.inflight import InflightLimit
from allsource.client.outcomes import RECORDING
from allsource.cluster.protocol.requests import PageRead, Request, Result
from allsource.storage.model.clock import HybridClock
from allsource.storage.model.errors import AllsourceError, InvalidRequest
from allsource.storage.model.partition import PARTITION_COUNT

SWEEP_S = 0.02
"""The accuracy of deadlines and retry delays."""


class CallTracker(ABC):
    """Creates calls, counts them against the in-flight limit, and completes them. A subclass sends them."""

    def __init__(self, inflight: InflightLimit, clock: HybridClock) -> None:
        self.partitions = PARTITION_COUNT
        """The store's number of partitions. A cluster announces its own in the handshake."""
        self.inflight = inflight
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        self._ids = 0
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False
        self._refusal: ConnectionRefused | None = None

    @property
    def is_closed(self) -> bool:
        """Whether the client was closed."""
        return self._closed

    def check_usable(self) -> None:
        """Raise if the client is closed or refuses calls, or if the caller runs in another event loop."""
        if self._closed:
            raise ClientClosed("this client is closed")
        if self._refusal is not None:
            raise ConnectionRefused(self._refusal.message, **self._refusal.details)
        if self._loop is not asyncio.get_running_loop():
            raise InvalidRequest(
                "this client was opened in another event loop; open one in each loop, or use BlockingClient"
            )

    def start(
        self, request: Request, partition: int, timeout_s: float, size: int, *, local: bool = False
    ) -> Call:
        """Send a call that the in-flight limit has admitted. Its `future` gets the result or an
        `AllsourceError`."""
        call = self._new_call(request, partition, timeout_s, size, local)
        if (outcomes := RECORDING.get()) is not None:
            outcomes.watch(self, call.future, writes=call.writes)
        if self._closed:
            self._settle(call, ClientClosed("this client is closed"))
        else:
            self._send(call)
        return call

    def watch(self, request: PageRead, partition: int, timeout_s: float) -> Call:
        """Send a subscription's read, which does not count against the in-flight limit."""
        self.inflight.watching += 1
        call = self._new_call(request, partition, timeout_s, 0, request.local)
        call.waits = True
        if self._closed:
            self._settle(call, ClientClosed("this client is closed"))
        else:
            self._send(call)
        return call

    def _new_call(self, request: Request, partition: int, timeout_s: float, size: int, local: bool) -> Call:
        self._ids += 1
        loop = self._loop
        if self._timer is None and not self._closed:
            self._timer = loop.call_later(SWEEP_S, self._sweep)
        deadline = loop.time() + timeout_s
        return Call(self._ids, request, partition, local, size, deadline, loop.create_future())

    @abstractmethod
    def _send(self, call: Call) -> None:
        """Pass the call to the store, and call `_settle` by its deadline."""

    def _settle(self, call: Call, outcome: Result | AllsourceError) -> None:
        if call.waits:
            self.inflight.watching -= 1
        else:
            self.inflight.leave(call.size)
        future = call.future
        if future.done():  # the caller was cancelled
            return
        if isinstance(outcome, AllsourceError):
            future.set_exception(outcome)
        else:
            future.set_result(outcome)

    def _sweep(self) -> None:
        now = self._loop.time()
        self._timer = None
        try:
            self.inflight.expire(now)
            self._tick(now)
        finally:  # after a failed sweep, calls must still end at their deadlines
            if self._needs_sweep() and not self._closed and self._timer is None:
                self._timer = self._loop.call_later(SWEEP_S, self._sweep)

    def _needs_sweep(self) -> bool:
        return self.inflight.calls > 0

    def _tick(self, now: float) -> None:  # noqa: B027
        """Called every `SWEEP_S` while calls are in flight."""

    async def has_inherited_policies(self) -> bool:
        """Whether the retention policies are a checkpoint's, and apply only once they are set again."""
        return False

    def close(self) -> None:
        """Reject new calls, and those that wait for capacity."""
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self.inflight.expire(float("inf"))

    async def wait_closed(self) -> None:  # noqa: B027
        """After `close`, release what the dispatcher owns. The dialler owns the connections to nodes."""
