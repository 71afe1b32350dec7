"""The dispatcher of a client with a `rocksdb:` or `memory:` address."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

from allsource.client.arguments import DatabaseUse
from allsource.client.calls import Call
from allsource.client.inflight import InflightLimit
from allsource.cluster.protocol.requests import LookupIds, ReadMark, ReadStream, Result
from allsource.config.schema import Limits
from allsource.database.forwarding import ServiceDispatcher
from allsource.database.serving import Outcome
from allsource.embedded.service import EmbeddedService
from allsource.embedded.sharing import SharedStore, parse_address, shared_store
from allsource.storage.embedded.log_engine import LogEngine
from allsource.storage.model.clock import HybridClock
from allsource.storage.model.errors import AllsourceError, NotFound, StreamDeleted, Unavailable

_SHORT_READS = (ReadStream, LookupIds, ReadMark)


def check_address(url: str) -> None:
    """Raise `InvalidRequest` unless a client can use this address."""
    parse_address(url)


class EmbeddedDispatcher(ServiceDispatcher):
    """Has a share of the store at an address. `limits` apply if it is the first."""

    engine: LogEngine
    """Set by `open`. Use it only through `run`."""
    service_class = EmbeddedService

    def __init__(
        self,
        url: str,
        use: DatabaseUse,
        inflight: InflightLimit,
        clock: HybridClock,
        limits: Limits | None = None,
    ) -> None:
        super().__init__(inflight, clock)
        self._address, self._use, self._limits = parse_address(url), use, limits
        self._store: SharedStore | None = None
        self._forget_end: Callable[[], None] = lambda: None

    async def open(self, timeout_s: float) -> None:
        """The timeout is unused: only the disk takes time, and a migration may take long."""
        while not await self._join(store := shared_store(self._address, limits=self._limits)):
            pass
        self._forget_end = store.thread.at_end(self._on_thread_end)

    async def _join(self, store: SharedStore) -> bool:
        async def join() -> bool:  # a cancelled opening would keep the directory locked for a while
            if has_joined := await asyncio.shield(store.join(self, self._address, self._use)):
                self.partitions = store.engine.partition_count
            return has_joined

        self._store, self._thread, self.engine = store, store.thread, store.engine
        self._service = self.service_class(store, accepts_move=self._use in ("inspect", "export"))
        try:
            return await self.run(join())
        except Unavailable:
            if store.has_ended:  # its last client has stopped its thread
                return False
            raise

    def _send(self, call: Call) -> None:
        """Waking the store's thread costs several times as much as a command's reads, so the client makes
        them itself while that thread is idle."""
        outcome = None
        if self._thread is not None and not self._unsent and type(call.request) in _SHORT_READS:
            outcome = self._thread.while_idle(partial(self._read_at_once, call.request))
        if outcome is None:
            super()._send(call)
        else:  # later, or a loop of reads would starve the other tasks
            self._unsettled.add(call)
            self._loop.call_soon(self._finish, call, outcome)

    def _read_at_once(self, read: Any) -> Outcome | None:
        if self.engine.move is not None:  # the service decides who may still read
            return None
        try:
            result: Result | None = self.engine.read_at_once(read)
        except (NotFound, StreamDeleted) as error:
            return error
        except AllsourceError:  # the service decides about a retry
            return None
        return result

    async def wait_closed(self) -> None:
        store, self._store = self._store, None
        if store is None:
            return

        async def leave() -> None:
            try:
                await self._close_service()
            finally:
                await store.leave(self)

        try:
            await self.run(leave())
        except asyncio.CancelledError:
            store.thread.finish(leave())  # or the directory would stay locked
            raise
        except Unavailable:
            if not store.has_ended:
                raise
        finally:
            self._forget_end()
            if store.has_ended:
                store.thread.stop()
            if not self._loop.is_closed():
                self._fail_unsettled()

    async def has_inherited_policies(self) -> bool:
        async def ask() -> bool:
            return self.engine.has_inherited_policies()

        return await self.run(ask())


dispatcher_for = EmbeddedDispatcher
