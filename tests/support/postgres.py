"""Opens the PostgreSQL backend, and inspects the server behind it."""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from random import Random
from time import monotonic, sleep
from typing import Any

from allsource.storage.model.events import NewEvent
from allsource.storage.postgres.driver import connect
from allsource.storage.postgres.overlay import Layer
from allsource.storage.postgres.storage import PostgresStorage
from allsource.storage.postgres.target import parse_target
from tests.storage.contract import (
    DROPPED,
    PARTITIONS,
)


def open_postgres(url: str, **changed: object) -> PostgresStorage:
    wanted: dict = {"cluster_id": "c", "node_id": "n1", "partition_count": PARTITIONS}
    return PostgresStorage(parse_target(url), **{**wanted, **changed})


def drop(storage: PostgresStorage) -> None:
    """Abandon a storage as a killed process does: its connections close, and nothing else happens."""
    storage._closed = True
    storage._session.close()


def sql(url: str, statements: str) -> Any:
    """Run statements, and return the first value of the last result."""

    async def run() -> Any:
        connection = await connect(parse_target(url))
        try:
            if statements.startswith("SELECT"):
                return await connection.fetchval(statements)
            return await connection.execute(statements)
        finally:
            await connection.close()

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(asyncio.run, run()).result()


def wait_for(url: str, question: str, wanted: object) -> None:
    deadline = monotonic() + 60
    while (found := sql(url, question)) != wanted:
        assert monotonic() < deadline, f"{question}: {found}"
        sleep(0.02)


class PostgresBackend:
    def __init__(self, url: str) -> None:
        self._url = url

    def open(self) -> PostgresStorage:
        return open_postgres(self._url)

    def crash(self, storage: PostgresStorage, random: Random) -> PostgresStorage:
        drop(storage)
        return self.open()

    def crash_in_drop(self, storage: PostgresStorage, partition: int, random: Random) -> PostgresStorage:
        if random.random() < 0.5:
            storage.sync = lambda: None  # type: ignore[method-assign]
        storage.drop(partition, meta=DROPPED)
        return self.crash(storage, random)

    def reopens(self) -> bool:
        return True


class InFlight(PostgresBackend):
    """Keeps each sync in flight until the next one: the server has either not received it or not confirmed
    it. Reads and writes in the meantime go through three layers."""

    def __init__(self, url: str, random: Random) -> None:
        super().__init__(url)
        self._random = random
        self._finish: Callable[[], None] = lambda: None

    def open(self) -> PostgresStorage:
        storage = super().open()
        sync, flush, close = storage.sync, storage._session.flush, storage.close
        gate = threading.Event()

        def held(layer: Layer) -> None:
            first, second = self._random.choice([(gate.wait, flush), (flush, gate.wait)])
            first(*([layer] if first is flush else []))
            second(*([layer] if second is flush else []))

        def begin() -> None:
            self._finish()
            gate.clear()
            thread = threading.Thread(target=sync)
            thread.start()

            def finish() -> None:
                gate.set()
                thread.join()

            self._finish = finish

        def close_all() -> None:
            self._finish()
            gate.set()
            storage.sync = sync
            close()

        storage._session.flush, storage.sync, storage.close = held, begin, close_all
        return storage

    def crash(self, storage: PostgresStorage, random: Random) -> PostgresStorage:
        self._finish()
        return super().crash(storage, random)


def marked(marker):
    """Events that stay in their row, go to the TOAST table, and are compressed there."""
    noise = Random(0).randbytes(6000).hex()
    return [
        NewEvent.json("Small", marker, {"tenant_id": marker}),
        NewEvent.json("Large", [marker, noise] * 2),
        NewEvent.json("Compressed", [marker, "a" * 500_000]),
    ]


def files_with(server, marker):
    """The tables and indexes whose files hold the marker."""
    sql(server.dsn, "CHECKPOINT")
    folder = server.directory / "data" / "base"
    found = set()
    for file in folder.glob("*/*"):
        with suppress(FileNotFoundError):
            if (marker if isinstance(marker, bytes) else marker.encode()) in file.read_bytes():
                found.add(
                    sql(server.dsn, f"SELECT pg_filenode_relation(0, {file.name})::text") or file.name
                )
    return {name.split(".")[-1] for name in found}
