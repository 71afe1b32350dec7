"""Measures a storage backend in microseconds per call, beside bare rocksdict or asyncpg.

The `repository` rows alternate with a baseline that does the minimum. In RocksDB that is one key for each
event and one sync. In PostgreSQL it is a transaction with one insert into the same tables, without a lock,
a version check or an idempotency check. The `node` rows call the storage interface that replicas use.

Each figure is the median of `--rounds` calls. `--entries` is the size of the log that the node's reads use.
For PostgreSQL the benchmark starts the test server with fsync on, unless `--dsn` names a database. It
creates and drops schemas there whose names begin with `bench_`.
"""

from __future__ import annotations

import inspect
import math
import os
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing
from itertools import count, islice
from random import Random
from statistics import median
from typing import Any, NamedTuple

import msgpack

from allsource.cli.bench.events import Events
from allsource.cli.output import echo_table
from allsource.storage.interface import Storage
from allsource.storage.model.chunks import pack_events
from allsource.storage.model.entry import EVENTS, Append, Entry, NewAppend, Part, chunk_heads, make_entry
from allsource.storage.model.events import NewEvent
from allsource.storage.model.log import HardState, PartitionWrite
from allsource.storage.open import open_storage
from allsource.storage.postgres.driver import quoted
from allsource.storage.postgres.target import with_schema
from allsource.storage.repository import open_repository

BATCH = 100
REPOSITORY_STREAMS = [f"stream-{number}" for number in range(20)]
LOG_STREAMS = 1000
INSERT = """
    INSERT INTO events (id, stream_id, version, partition_id, position, event_type, payload,
                        timestamp, encoding, data, metadata_bytes, append_position)
    SELECT encode(id, 'hex')::uuid, $1, position, 0, position, type,
           convert_from(data, 'UTF8')::jsonb, now(), 0, data, '', position
    FROM unnest($2::bytea[], $3::text[], $4::bytea[], $5::bigint[]) AS e (id, type, data, position)
"""
SELECT = f"""
    SELECT id, stream_id, version, position, event_type, data, metadata_bytes, timestamp FROM events
    WHERE stream_id = $1 ORDER BY version LIMIT {BATCH}
"""


class Backend(NamedTuple):
    """The address of a repository, the options of a node's storage, and the baseline's two calls."""

    address: str
    options: dict[str, Any]
    bare_append: Callable[[str, list[NewEvent]], Any]
    bare_read: Callable[[str], Any]


@asynccontextmanager
async def rocksdb(_dsn: str) -> AsyncIterator[Backend]:
    from rocksdict import Options, Rdict, WriteBatch

    def append(stream: str, events: list[NewEvent]) -> None:
        batch = WriteBatch(raw_mode=True)
        for event in events:
            batch.put(b"%b/%012d" % (stream.encode(), next(positions)), msgpack.packb(event))
        bare.write(batch)
        bare.flush_wal(True)

    def read(stream: str) -> None:
        cursor = bare.iter()
        cursor.seek(f"{stream}/".encode())
        for _ in range(BATCH):
            msgpack.unpackb(cursor.value())
            cursor.next()

    positions = count(1)
    with (
        tempfile.TemporaryDirectory(prefix="allsource-bench-") as directory,
        closing(Rdict(f"{directory}/bare", Options(raw_mode=True))) as bare,
    ):
        yield Backend(f"rocksdb://{directory}/repository", {"data_dir": f"{directory}/node"}, append, read)


@asynccontextmanager
async def postgres(dsn: str) -> AsyncIterator[Backend]:
    import asyncpg

    from tests.storage.postgres_server import PostgresServer

    async def append(stream: str, events: list[NewEvent]) -> None:
        columns = zip(*[(one.id, one.type, one.data, next(positions)) for one in events], strict=True)
        async with bare.transaction():
            await bare.execute(INSERT, stream, *columns)

    positions, schema = count(1), f"bench_{os.urandom(4).hex()}"
    async with AsyncExitStack() as stack:
        durable = {"fsync": "on", "full_page_writes": "on", "shared_buffers": "256MB"}
        dsn = dsn or stack.enter_context(PostgresServer(**durable)).dsn
        bare = await asyncpg.connect(dsn, server_settings={"search_path": f"{schema}_bare"})
        stack.push_async_callback(bare.close)
        for name in (schema, f"{schema}_bare", f"{schema}_n1"):
            stack.push_async_callback(bare.execute, f"DROP SCHEMA IF EXISTS {quoted(name)} CASCADE")
        async with open_repository(with_schema(dsn, f"{schema}_bare")):  # it creates the tables
            streams = "INSERT INTO event_streams (stream_id, partition_id) SELECT unnest($1::text[]), 0"
            await bare.execute(streams, REPOSITORY_STREAMS)
        address = with_schema(dsn, schema)
        yield Backend(address, {"dsn": address}, append, lambda stream: bare.fetch(SELECT, stream))


async def medians_us(inputs: Sequence[tuple[Any, ...]], *calls: Callable[..., Any]) -> list[float]:
    """The median time of each call. The calls alternate, so that all see the same machine and disk load."""
    times: list[list[float]] = [[] for _ in calls]
    for arguments in inputs:
        for call, taken in zip(calls, times, strict=True):
            begun = time.perf_counter()
            if inspect.isawaitable(result := call(*arguments)):
                await result
            taken.append(time.perf_counter() - begun)
    return [1e6 * median(taken) for taken in times]


async def repository_rows(backend: Backend, rounds: int) -> list[list[str]]:
    events, found = Events(), {}
    streams = [REPOSITORY_STREAMS[number % len(REPOSITORY_STREAMS)] for number in range(rounds)]
    async with open_repository(backend.address) as store:
        for size in (1, BATCH):
            appends = [(stream, events.some(size)) for stream in streams]
            found[f"append {size}"] = await medians_us(appends, store.append_to_stream, backend.bare_append)
        found[f"read {BATCH}"] = await medians_us(
            [(one,) for one in streams], lambda one: store.read_stream(one, limit=BATCH), backend.bare_read
        )
    return [
        [f"repository: {name}", f"{a:.1f}", f"{b:.1f}", f"{a / b:.2f}"] for name, (a, b) in found.items()
    ]


def log_entries(ids: list[bytes]) -> Iterator[Entry]:
    """Entries of one event each, for the streams in turn. `ids` receives the ids of the events."""
    events = Events()
    for index in count(1):
        ids.append((event := events.next()).id)
        chunks, (version, stream) = pack_events([event]), divmod(index - 1, LOG_STREAMS)
        part = Part(f"account-{stream}", version + 1, 1, event.id, 0, (event.type,), chunk_heads(chunks))
        appends = [NewAppend(Append((part,)), tuple(chunk.data for chunk in chunks))]
        yield make_entry(
            partition=0,
            index=index,
            term=1,
            kind=EVENTS,
            first_position=index,
            timestamp_us=index,
            appends=appends,
        )


def node_rows(storage: Storage, rounds: int, entries: int) -> list[list[str]]:
    ids: list[bytes] = []
    log, times = log_entries(ids), defaultdict(list)

    def timed(name: str, call: Callable[..., object], *arguments: Any, **keywords: Any) -> None:
        begun = time.perf_counter()
        call(*arguments, **keywords)
        times[name].append(time.perf_counter() - begun)

    for size in [1] * rounds + [BATCH] * math.ceil(entries / BATCH):
        write = PartitionWrite(0, HardState(1, "n1", len(ids)), None, list(islice(log, size)))
        timed(f"write {size}", storage.write, [write])
        timed(f"sync of {size}", storage.sync)
    random = Random(1)
    for _ in range(rounds):
        index, stream = random.randint(1, len(ids) - 9), f"account-{random.randrange(LOG_STREAMS)}"
        timed("head", storage.head, 0, stream)
        timed("place_of_append, known", storage.place_of_append, 0, ids[index])
        timed("place_of_append, new", storage.place_of_append, 0, os.urandom(16))
        timed(
            "entries_at, 10 scattered", storage.entries_at, 0, sorted(random.sample(range(1, len(ids)), 10))
        )
        timed("entries, 10 in a row", storage.entries, 0, index, index + 9, 1 << 20)
        timed("slices, 10", storage.slices, 0, stream, 1, forward=True, slices_max=10)
        timed("index_of_position", storage.index_of_position, 0, index)
    return [[f"node: {name}", f"{1e6 * median(taken):.1f}", "-", "-"] for name, taken in times.items()]


async def run(
    backend: Sequence[str] = ("rocksdb", "postgres"),
    rounds: int = 200,
    entries: int = 20_000,
    dsn: str = "",
) -> None:
    for name in backend:
        async with {"rocksdb": rocksdb, "postgres": postgres}[name](dsn) as opened:
            rows = await repository_rows(opened, rounds)
            with closing(
                open_storage(backend=name, cluster_id="bench", node_id="n1", **opened.options)
            ) as node:
                rows += node_rows(node, rounds, entries)
        echo_table(name, ("call", "us", "bare us", "ratio"), rows)
