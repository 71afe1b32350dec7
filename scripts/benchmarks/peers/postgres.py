"""PostgreSQL: one table of events, on a primary with two streaming standbys."""

import asyncio
import os
import shutil
import signal
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

from allsource.cli.control.ports import LOOPBACK, free_ports
from scripts.benchmarks.peers.system import (
    SERVERS,
    Conflict,
    Servers,
    System,
    find_program,
    require_library,
    version_of,
)

_NOBODY = 65534
_CONNECTIONS = 20
_SCAN_ROWS = 5000
_SETTINGS = {
    "listen_addresses": LOOPBACK,
    "unix_socket_directories": "",
    "shared_buffers": "512MB",
    "max_wal_size": "4GB",
    "wal_keep_size": "2GB",
    "synchronous_commit": "on",
    "synchronous_standby_names": "ANY 1 (*)",
}
_TABLE = """
    CREATE TABLE events (
        position bigserial PRIMARY KEY,
        stream text NOT NULL,
        version int NOT NULL,
        id bytea NOT NULL,
        type text NOT NULL,
        data bytea NOT NULL,
        stored_at timestamptz NOT NULL DEFAULT now(),
        UNIQUE (stream, version)
    )
"""
_INSERT = "INSERT INTO events (stream, version, id, type, data)"
_IS_CURRENT = "$2 = (SELECT coalesce(max(version), 0) FROM events WHERE stream = $1)"
_APPEND = f"{_INSERT} SELECT $1, $2::int + 1, $3, $4, $5 WHERE {_IS_CURRENT}"
_APPEND_BATCH = f"""
    {_INSERT} SELECT $1, $2::int + number, $3, type, data
    FROM unnest($4::text[], $5::bytea[]) WITH ORDINALITY AS batch (type, data, number) WHERE {_IS_CURRENT}
"""
_READ = "SELECT version, id, type, data FROM events WHERE stream = $1 ORDER BY version LIMIT $2"
_SCAN = f"""
    SELECT position, stream, version, id, type, data FROM events
    WHERE position > $1 ORDER BY position LIMIT {_SCAN_ROWS}
"""


class Postgres(System):
    name = "PostgreSQL"
    unsupported = ("failover",)

    def __init__(self) -> None:
        debian = sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True)
        install = "apt install postgresql, or micromamba install -c conda-forge postgresql"
        self._initdb = find_program("initdb", install, *debian)
        self._program = find_program("postgres", install, *debian)
        require_library("asyncpg", "asyncpg")
        self.description = (
            f"Version {version_of(self._program)[0]}, a primary and two standbys with `ANY 1` synchronous"
            " replication. An append is acknowledged after an fsync on the primary and on one standby. One"
            f" prepared statement checks the version and inserts the events, over {_CONNECTIONS} asyncpg"
            " connections. The primary serves reads without a quorum check, and retries are not"
            " deduplicated. Failover needs a separate tool."
        )

    async def start(self, directory: Path, stack: AsyncExitStack) -> None:
        import asyncpg

        user = _NOBODY if os.geteuid() == 0 else 0  # PostgreSQL refuses to run as root
        servers, ports = Servers(directory, stack, signal.SIGQUIT, user), free_ports(SERVERS)
        places = [directory / f"postgres{number}" for number in range(SERVERS)]
        _give(directory, user)
        await servers.run(
            "initdb", self._initdb, "-D", places[0], "-U", "bench", "-A", "trust", "--locale=C", "--no-sync"
        )
        for place in places[1:]:  # a copy of a stopped primary is a valid base backup
            shutil.copytree(places[0], place)
            (place / "standby.signal").touch()
            _give(place, user)
        for place, port in zip(places, ports, strict=True):
            primary = f"host={LOOPBACK} port={ports[0]} user=bench"
            settings = {**_SETTINGS, "port": port, "primary_conninfo": primary}
            servers.start(
                place.name, self._program, "-D", place, *(f"--{k}={v}" for k, v in settings.items())
            )

        async def connect() -> Any:
            connection = await asyncpg.connect(
                f"postgresql://bench@{LOOPBACK}:{ports[0]}/postgres", ssl=False
            )
            stack.callback(connection.terminate)
            return connection

        # asyncpg's pool would add a round trip to each call, to reset the connection.
        self._idle = [await servers.until(connect, "the primary") for _ in range(_CONNECTIONS)]
        self._slots = asyncio.Semaphore(_CONNECTIONS)

        async def replicating() -> bool:
            standbys = "SELECT FROM pg_stat_replication WHERE state = 'streaming' AND sync_state = 'quorum'"
            return len(await self._query("fetch", standbys)) == SERVERS - 1

        await servers.until(replicating, "the standbys")
        await self._query("execute", _TABLE)

    async def _query(self, method: str, statement: str, *arguments: object) -> Any:
        async with self._slots:
            connection = self._idle.pop()
            try:
                return await getattr(connection, method)(statement, *arguments)
            finally:
                self._idle.append(connection)

    async def append(self, worker: int, stream: str, version: int, kind: str, data: bytes) -> int:
        if (
            await self._query("execute", _APPEND, stream, version, os.urandom(16), kind, data)
            != "INSERT 0 1"
        ):
            raise Conflict(stream)
        return version + 1

    async def append_batch(
        self, worker: int, stream: str, version: int, kinds: Sequence[str], data: Sequence[bytes]
    ) -> int:
        status = await self._query("execute", _APPEND_BATCH, stream, version, os.urandom(16), kinds, data)
        if status != f"INSERT 0 {len(data)}":
            raise Conflict(stream)
        return version + len(data)

    async def read(self, worker: int, stream: str, limit: int) -> Sequence[Any]:
        return await self._query("fetch", _READ, stream, limit)

    def data_of(self, event: Any) -> bytes:
        return event["data"]

    async def scan(self) -> AsyncIterator[int]:
        position = 0
        while rows := await self._query("fetch", _SCAN, position):
            position = rows[-1]["position"]
            yield len(rows)


def _give(directory: Path, user: int) -> None:
    """Make `user` the owner of a tree, unless it is 0."""
    for path in [directory, *directory.rglob("*")] if user else ():
        os.chown(path, user, user)
