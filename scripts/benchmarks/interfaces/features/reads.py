"""Reads through the Python API: from a node, a database or an embedded store."""

import asyncio
from contextlib import nullcontext
from itertools import islice
from typing import Any

from msgspec.json import decode

from scripts.benchmarks.interfaces.meter import Cost, meter
from scripts.benchmarks.interfaces.rows import expect, row
from scripts.benchmarks.interfaces.samples import PREFIXES, count_sampled
from scripts.benchmarks.interfaces.setup import Kind, Setup, append_each, take

SEARCHES = 40


def length(result: Any) -> int:
    """The events of `read_stream`: a client returns a page, and a repository a list."""
    return len(getattr(result, "events", result))


@row("plain.decode")
async def plain_decoding(setup: Setup, n: int) -> Cost:
    """msgspec decodes the data."""
    samples = setup.samples(n)
    with meter(n) as cost:
        for sample in samples:
            decode(sample.data)
    return cost


@row("client.event_json", "plain.decode")
async def decoding(setup: Setup, n: int) -> Cost:
    """`Event.json`."""
    async with (await setup.loaded(n)).client() as client:
        events = [event async for event in client.scan(prefix=PREFIXES)]
    with meter(n) as cost:
        for event in events:
            event.json()
    expect(len(events), n)
    return cost


@row("client.stream_info", per="call", kind="node", method="stream_info")
@row("client.read", "client.stream_info", per="call", kind="node")
@row("pg.read", "plain.pg_read", per="call", kind="database")
@row("rocksdb.read", "client.read", per="call", kind="rocksdb")
@row("directory.read", "rocksdb.read", per="call", kind="directory")
async def short_streams(setup: Setup, n: int, kind: Kind, method: str = "read_stream") -> Cost:
    """One task reads short streams. The size is that of the store."""
    store, streams, seen = await setup.loaded(n, kind), setup.short_streams(n), 0
    async with store.client() as client:
        read, has_events = getattr(client, method), method == "read_stream"
        with meter(len(streams), store.pids) as cost:
            for stream in streams:
                result = await read(stream)
                seen += length(result) if has_events else result.current_version
    expect(seen, setup.events_in(n, streams))
    return cost


@row("client.scan", "plain.decode", method="scan")
@row("client.scan_ordered", "client.scan", method="scan", ordered=True)
@row("client.subscribe", "client.scan", method="subscribe")
@row("client.stream", "client.scan", method="stream")
@row("client.find", "client.scan", method="find")
@row("pg.scan", "plain.pg_scan", method="scan", kind="database")
@row("pg.find", "plain.pg_scan", method="find", kind="database")
@row("rocksdb.scan", "client.scan", method="scan", kind="rocksdb")
@row("rocksdb.subscribe", "client.scan", method="subscribe", kind="rocksdb")
@row("memory.scan", "client.scan", method="scan", kind="memory")
@row("directory.scan", "rocksdb.scan", method="scan", kind="directory")
@row("directory.subscribe", "rocksdb.subscribe", method="subscribe", kind="directory")
async def iterators(setup: Setup, n: int, method: str, kind: Kind = "node", **options: object) -> Cost:
    """Iterates over the store, its longest stream, or the half of it that has a label."""
    store, samples = (
        await (setup.empty(kind) if kind == "memory" else setup.loaded(n, kind)),
        setup.samples(n),
    )
    arguments, expected = [], n
    if method == "stream":
        *arguments, expected = setup.lengths(n).most_common(1)[0]
    elif method == "find":
        options["labels"] = region = samples[0].labels[1:]
        expected = sum(sample.labels[1:] == region for sample in samples)
    async with store.client() as client:
        if kind == "memory":  # it lasts as long as its client
            await append_each(client, samples)
        with meter(expected, store.pids) as cost:
            events = getattr(client, method)(*arguments, **options)
            async with events if method == "subscribe" else nullcontext():
                await take(events, expected)
    return cost


@row("client.find_rare", "client.read", per="call", kind="node")
@row("pg.find_rare", "pg.read", per="call", kind="database")
@row("rocksdb.find_rare", "rocksdb.read", per="call", kind="rocksdb")
@row("directory.find_rare", "rocksdb.find_rare", per="call", kind="directory")
async def rare_labels(setup: Setup, n: int, kind: Kind) -> Cost:
    """Finds the ten or so events of a customer. The size is that of the store."""
    store, customers = await setup.loaded(n, kind), [sample.labels[0] for sample in setup.samples(n)]
    wanted = customers[:SEARCHES]
    async with store.client() as client:
        with meter(len(wanted), store.pids) as cost:
            found = [len([event async for event in client.find(labels=[label])]) for label in wanted]
    expect(found, list(map(customers.count, wanted)))
    return cost


@row("client.list_streams", "client.scan", per="stream")
async def list_streams(setup: Setup, n: int) -> Cost:
    """Lists all streams."""
    node = await setup.loaded(n)
    async with node.client() as client:
        with meter(len(setup.lengths(n)), node.pids) as cost:
            streams = await client.list_streams(limit=None)
    expect(count_sampled(one.stream for one in streams), cost.units)
    return cost


@row("rocksdb.open", "plain.libraries", per="call")
async def opening(setup: Setup, n: int) -> Cost:
    """Opens a directory, reads an event, and closes it. The size is that of the store."""
    store = await setup.loaded(n, "rocksdb")
    with meter(1) as cost:
        async with store.client() as client:
            expect(length(await client.read_stream(setup.samples(n)[0].stream, limit=1)), 1)
    return cost


@row("blocking.read", "client.read", per="call", method="read_stream")
@row("blocking.scan", "client.scan", method="scan")
@row("blocking.subscribe", "client.scan", method="subscribe")
@row("rocksdb.blocking_read", "rocksdb.read", per="call", method="read_stream", kind="rocksdb")
@row("rocksdb.blocking_scan", "rocksdb.scan", method="scan", kind="rocksdb")
async def blocking(setup: Setup, n: int, method: str, kind: Kind = "node") -> Cost:
    """One thread reads short streams, or the whole store."""
    store, streams = await setup.loaded(n, kind), setup.short_streams(n) if method == "read_stream" else []

    def measure() -> Cost:
        with store.blocking_client() as client:
            client.list_streams(limit=1)
            with meter(len(streams) or n, store.pids) as cost:
                if streams:
                    seen = sum(length(client.read_stream(stream)) for stream in streams)
                else:
                    with (
                        client.subscribe()
                        if method == "subscribe"
                        else nullcontext(client.scan()) as events
                    ):
                        seen = sum(1 for _ in islice(events, n))
        expect(seen, setup.events_in(n, streams) if streams else n)
        return cost

    return await asyncio.to_thread(measure)
