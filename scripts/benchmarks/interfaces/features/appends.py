"""Appends through the Python API: to a node, a database or an embedded store."""

import asyncio
from datetime import timedelta
from itertools import batched

from msgspec.json import encode

from allsource import Condition, EventBatch, Match, NewEvent, Timer, context
from scripts.benchmarks.interfaces.meter import Cost, meter
from scripts.benchmarks.interfaces.rows import CALLS, row
from scripts.benchmarks.interfaces.samples import Sample
from scripts.benchmarks.interfaces.setup import Kind, Setup, append_each, each, expect_events, take, unique


@row("plain.encode", plain=True)
@row("client.new_event", "plain.encode", plain=False)
async def encoding(setup: Setup, n: int, plain: bool) -> Cost:
    """`NewEvent.json`, or msgspec alone, encodes the data and the metadata."""
    samples = setup.samples(n)
    with meter(n) as cost:
        for s in samples:
            _ = (encode(s.value), encode(s.meta)) if plain else NewEvent.json(s.type, s.value, s.meta)
    return cost


@row("client.batch", "plain.decode", kind="node")
@row("pg.batch", "client.batch", kind="database")
@row("rocksdb.batch", "client.batch", kind="rocksdb")
@row("directory.batch", "rocksdb.batch", kind="directory")
async def batches(setup: Setup, n: int, kind: Kind) -> Cost:
    """Four tasks append an `EventBatch` of 500 events each."""
    store, prefix, parts = (
        await setup.writable(kind),
        unique(),
        list(batched(setup.samples(n), 500, strict=False)),
    )

    async def append(part: tuple[Sample, ...]) -> None:
        batch = EventBatch([s.type for s in part], [s.data for s in part], [s.metadata for s in part])
        await client.append(prefix + unique(), batch, labels=part[0].labels)

    async with store.client() as client:
        with meter(n, store.pids) as cost:
            await each(parts, append, 4)
        await expect_events(client, prefix, n)
    return cost


@row("client.append", "client.batch", kind="node")
@row("client.append_1", "client.append", CALLS, kind="node", callers=1)
@row("pg.append", "plain.pg_insert", CALLS, kind="database")
@row("pg.append_1", "plain.pg_insert", CALLS, kind="database", callers=1)
@row("rocksdb.append", "client.append", kind="rocksdb")
@row("rocksdb.append_1", "client.append_1", CALLS, kind="rocksdb", callers=1)
@row("memory.append", "client.append", kind="memory")
@row("memory.append_1", "memory.append", CALLS, kind="memory", callers=1)
@row("directory.append", "rocksdb.append", kind="directory")
@row("directory.append_1", "rocksdb.append_1", CALLS, kind="directory", callers=1)
@row("memory.client_append", "memory.append", kind="memory_client")
async def singles(setup: Setup, n: int, kind: Kind, callers: int = 64) -> Cost:
    """64 tasks append single events, or one task (_1)."""
    store, prefix, samples = await setup.writable(kind), unique(), setup.samples(n)
    async with store.client() as client:
        with meter(n, store.pids) as cost:
            await append_each(client, samples, prefix, callers)
        await expect_events(client, prefix, n)
    return cost


@row("blocking.append_1", "client.append_1", CALLS, kind="node")
@row("rocksdb.blocking_append_1", "rocksdb.append_1", CALLS, kind="rocksdb")
async def blocking(setup: Setup, n: int, kind: Kind) -> Cost:
    """One thread appends single events."""
    store, prefix, samples = await setup.writable(kind), unique(), setup.samples(n)

    def measure() -> Cost:
        with store.blocking_client() as client:
            client.list_streams(limit=1)
            with meter(n, store.pids) as cost:
                for sample in samples:
                    client.append(prefix + sample.stream, sample.event(), labels=sample.labels)
        return cost

    cost = await asyncio.to_thread(measure)
    await expect_events(store, prefix, n)
    return cost


@row("client.append_in_context", "client.append", job="in_context")
@row("condition.unique", "client.append", job="if_new")
@row("condition.decide", "command.by_hand", CALLS, "call", job="decide", callers=1)
async def labelled(setup: Setup, n: int, job: str, callers: int = 64) -> Cost:
    """Appends in a context, on the condition that a label is new, or that a read is still current."""
    node, tag, samples = await setup.writable(), unique(), setup.samples(n)
    prefix = tag if job == "in_context" else f"{{{tag}}}"

    async def in_context(s: Sample) -> None:
        with context(metadata=s.meta, labels=s.labels):
            await client.append(prefix + s.stream, NewEvent(s.type, s.data))

    async def if_new(s: Sample) -> None:
        labels = [f"mail:{s.value['number']}"]
        condition = Condition([Match(labels=labels)])
        await client.append(prefix + s.stream, s.event(), labels=labels, fail_if=condition)

    async def decide(s: Sample) -> None:
        query = [Match(labels=s.labels[:1])]
        page = await client.read_tag(tag, query=query)
        condition = Condition(query, after=page.last_number, history=page.history)
        await client.append(prefix + s.stream, s.event(), labels=s.labels, fail_if=condition)

    async with node.client() as client:
        with meter(n, node.pids) as cost:
            await each(
                samples, {"in_context": in_context, "if_new": if_new, "decide": decide}[job], callers
            )
        await expect_events(client, prefix, n)
    return cost


@row("timer.set", "client.append", CALLS, fire=False)
@row("timer.fire", "client.append", CALLS, fire=True)
async def timers(setup: Setup, n: int, fire: bool) -> Cost:
    """Each append sets a timer for tomorrow, or one that fires at once and reaches a subscriber."""
    node, prefix, samples = await setup.writable(), unique(), setup.samples(n)

    async def append(s: Sample) -> None:
        timer = Timer("reminder", timedelta(days=0 if fire else 1), NewEvent("Due", b"{}"))
        await client.append(f"{prefix}{s.value['number']}", s.event(), labels=s.labels, timers=[timer])

    async with node.client() as client, client.subscribe(prefix=prefix, types=["Due"], start="end") as due:
        with meter(n, node.pids) as cost:
            await each(samples, append)
            if fire:
                await take(due, n)
        await expect_events(client, prefix, 2 * n if fire else n)
    return cost
