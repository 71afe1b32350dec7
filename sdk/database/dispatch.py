"""The dispatcher of a client with a PostgreSQL address.

The service has an event loop of its own, in another thread. An append locks its partition for several round
trips, so a handler that blocks the application's loop would otherwise delay every other process. A
`BlockingClient` already has such a loop, and the service shares it.
"""

from allsource.client.arguments import DatabaseUse
from allsource.client.inflight import InflightLimit
from allsource.database.forwarding import ServiceDispatcher
from allsource.database.repeatable_read import RepeatableReadStore
from allsource.database.service import Service
from allsource.database.store import Store
from allsource.storage.concurrency.loop_thread import LoopThread
from allsource.storage.concurrency.threads import current_owner
from allsource.storage.model.clock import HybridClock
from allsource.storage.model.errors import InvalidRequest, StorageFault
from allsource.storage.postgres.failures import driver


def check_address(url: str) -> None:
    """Raise `InvalidRequest` unless a client can use this connection string. It also imports the driver,
    which would later block an event loop."""
    try:
        Store(url)
        driver()
    except StorageFault as error:
        raise InvalidRequest(error.message) from None


def store_for(url: str, use: DatabaseUse) -> Store:
    """The store of a client."""
    store = (RepeatableReadStore if use == "export" else Store)(
        url, maintains=use == "application", only_reads=use not in ("application", "command")
    )
    store.expects_events = use in ("application", "follow")
    store.freshness.is_required, store.freshness.accepts_move = use != "inspect", use == "export"
    return store


def dispatcher_for(
    url: str, use: DatabaseUse, inflight: InflightLimit, clock: HybridClock
) -> ServiceDispatcher:
    """The dispatcher of a client."""
    return DatabaseDispatcher(inflight, clock, store_for(url, use))


class DatabaseDispatcher(ServiceDispatcher):
    """Owns a store, its service and their thread."""

    _service: Service

    def __init__(self, inflight: InflightLimit, clock: HybridClock, store: Store) -> None:
        super().__init__(inflight, clock)
        self.partitions = store.partition_count
        self._service = Service(store)
        self._thread = None if current_owner() else LoopThread()

    async def open(self, timeout_s: float) -> None:
        """See `Service.open`."""
        if self._thread is not None:
            self._thread.start()
            self._thread.at_end(self._on_thread_end)
        await self.run(self._service.open(timeout_s))

    async def wait_closed(self) -> None:
        if self._service.is_closed:
            return
        try:
            await self.run(self._close_service())
        finally:
            if self._thread is not None:
                self._thread.stop()
            if not self._loop.is_closed():
                self._fail_unsettled()
