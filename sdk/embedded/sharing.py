"""One engine for all clients of an address in this process, whatever their threads and event loops.

The engine has a thread of its own, so it outlives the loop of the client that has opened it, and a handler
that blocks its loop delays no timer. It opens with the first client, and closes with the last.

A finalizer can close a client in any thread, so no thread lock is taken. `dict.setdefault` chooses the
store of an address, and clients join and leave in the store's loop.
"""

import asyncio
import os
from time import monotonic_ns
from typing import Any

from allsource.client.arguments import DatabaseUse
from allsource.client.errors import ConnectionRefused
from allsource.cluster.consumer_groups.host import GroupHost
from allsource.storage.concurrency.loop_thread import LoopThread
from allsource.storage.embedded.log_engine import LogEngine
from allsource.storage.files.format import read_format
from allsource.storage.local_stores import (
    DirectoryAddress,
    DirectoryEngine,
    directory_address,
    memory_engine,
    memory_name,
)
from allsource.storage.model.errors import StorageFault

type Address = DirectoryAddress | str
"""A directory, or the name of a store in memory."""

_stores: dict[str, SharedStore] = {}
"""A forked child keeps its parent's, because their finalizers would close the parent's files."""


def parse_address(url: str) -> Address:
    """Raises `InvalidRequest`."""
    return memory_name(url) if url.lower().startswith("memory:") else directory_address(url)


def shared_store(address: Address, **options: Any) -> SharedStore:
    """The store at an address, with a running thread. A new one gets the `options` of its engine. Raises
    `ConnectionRefused` in a forked child."""
    key = f"memory://{address}" if isinstance(address, str) else os.path.realpath(address.path)
    if (store := _stores.get(key)) is None:
        new = SharedStore(key, address, options)
        if (store := _stores.setdefault(key, new)) is not new:
            new.thread.stop()
    if store.process != os.getpid():
        raise ConnectionRefused(
            f"{key} was open when this process was forked, and works only in the parent ({store.process})."
            " Use it from one process with threads, or take the store to PostgreSQL or a node",
            reason="forked",
        )
    return store


class SharedStore:
    """An engine, the coordinators of its groups, and their thread, in which the coroutines must run."""

    groups: GroupHost

    def __init__(self, key: str, address: Address, options: dict[str, Any]) -> None:
        self._key, self._address, self.process = key, address, os.getpid()
        self.engine: LogEngine = (
            memory_engine(**options)
            if isinstance(address, str)
            else DirectoryEngine(**address._asdict(), **options)
        )
        self.engine.maintains = False
        self.has_ended = False
        """Whether the last client has left. A later one needs a new store."""
        self._is_open = False
        self._clients: set[object] = set()
        self._turn = asyncio.Lock()
        self.thread = LoopThread("store", is_shared=True)
        self.thread.start()
        self.thread.at_end(self._end)

    async def join(self, client: object, address: Address, use: DatabaseUse) -> bool:
        """Open the store if necessary. Returns False if it has ended, and raises `ConnectionRefused`.
        `leave` must follow in any case."""
        async with self._turn:
            if self.has_ended:
                return False
            self._clients.add(client)
            self._check_options(address)
            if not self._is_open:
                try:
                    await self._open(may_create=use in ("application", "command"))
                except StorageFault as error:
                    raise ConnectionRefused(
                        error.message, **error.details | {"reason": error.code}
                    ) from error
            if use == "application" and not self.engine.maintains:
                self.engine.maintains = True
                self.engine.start_background_work()
            return True

    async def leave(self, client: object) -> None:
        """Close the store if no other client has it open. It is safe to repeat."""
        async with self._turn:
            self._clients.discard(client)
            if not self._clients:
                await self.close()

    async def close(self) -> None:
        """Close the store, even if it has clients."""
        is_open, self._is_open = self._is_open, False
        try:
            if is_open:
                await self.engine.__aexit__(None, None, None)
        finally:
            self._end()

    async def _open(self, *, may_create: bool) -> None:
        engine = self.engine
        if not may_create and isinstance(engine, DirectoryEngine) and read_format(engine.path) is None:
            raise ConnectionRefused(f"{engine.path} has no store; nothing was created", reason="no_store")
        await engine.__aenter__()
        self._is_open = True
        self.groups = GroupHost(
            engine,
            engine.partition_count,
            lambda _: 1,
            lambda: monotonic_ns() // 1000,
            has_all_members=True,
        )

    def _check_options(self, wanted: Address) -> None:
        if isinstance(wanted, str) or isinstance(first := self._address, str):
            return
        is_less_durable = (first.durability, wanted.durability) == ("os", "fsync")
        if is_less_durable or first.deduplication_window_s < wanted.deduplication_window_s:
            raise ConnectionRefused(
                f"another client of this process has opened {self._key} with weaker options (durability="
                f"{first.durability}, deduplication_window_s={first.deduplication_window_s}); give all"
                " clients the same address",
                reason="other_options",
            )

    def _end(self) -> None:
        self.has_ended = True
        if _stores.get(self._key) is self:
            del _stores[self._key]
