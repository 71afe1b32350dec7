"""Measures the throughput and latency of subscriptions, and the cost of idle ones.

It starts a temporary cluster, and this process is the client:

  catching up   `--events` stored events through one subscription, and through ten on one connection
  live          the delay from an append's acknowledgement to its delivery, at a few hundred appends/s
  frozen        the same beside HTTP subscribers to everything that have stopped reading
  idle          the nodes' memory and CPU time for `--idle` subscriptions that get nothing for `--seconds`
  group         `--events` stored events through a consumer group of one member, in batches
"""

import asyncio
import math
import time
from contextlib import AsyncExitStack
from pathlib import Path

from yarl import URL

from allsource.cli.bench.events import STREAM_EVENTS, Events, fill
from allsource.cli.bench.measure import Meter
from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.numbers import percentile, show_ms
from allsource.cli.output import echo_table, note
from allsource.client import Client, Context, Event
from scripts.benchmarks.shared import THREE_NODES, resident_bytes, temporary

LIVE_APPENDS = 2000
FROZEN = 100

Row = tuple[str, str, str]


async def usual_cpu(cluster: ClusterProcess, seconds: float) -> float:
    """The CPU seconds that the idle nodes use per second."""
    meter = Meter(list(cluster.nodes.values()))
    await asyncio.sleep(seconds)
    return meter.read()[0] / seconds


async def catch_up(
    client: Client, cluster: ClusterProcess, count: int, subscribers: int, usual: float
) -> Row:
    """Read every event through the given number of concurrent subscriptions."""

    async def follow() -> None:
        seen = 0
        async with client.subscribe() as subscription:
            async for batch in subscription.batches():
                seen += len(batch.events)
                if seen >= count:
                    return

    meter, begun = Meter(list(cluster.nodes.values())), time.perf_counter()
    await asyncio.gather(*[follow() for _ in range(subscribers)])
    taken, (servers, own) = time.perf_counter() - begun, meter.read()
    delivered, servers = count * subscribers, servers - usual * taken
    return (
        f"catching up, {subscribers} at once",
        f"{delivered / taken:,.0f} events/s",
        f"{servers / delivered * 1e6:.2f} us an event at the nodes,"
        f" {own / delivered * 1e6:.2f} us at the client",
    )


async def live(client: Client, beside: str = "") -> Row:
    """Measure the time from acknowledgement to delivery. `beside` describes the concurrent load."""
    events, acknowledged = Events(), {}
    async with client.subscribe(prefix="live-", start="end") as subscription:

        async def append() -> None:
            for number in range(LIVE_APPENDS):
                (event,) = events.some(1)
                await client.append(f"live-{number % 50}", event)
                acknowledged[event.id] = time.perf_counter()
                await asyncio.sleep(0.002)

        appending = asyncio.create_task(append())
        delivered: dict[bytes, float] = {}
        async for event in subscription:
            delivered[event.id] = time.perf_counter()
            if len(delivered) == LIVE_APPENDS:
                break
        await appending
        late = [max(0.0, delivered[one] - acknowledged[one]) for one in delivered]
    return (
        f"live, after the acknowledgement{beside}",
        f"p50 {show_ms(percentile(late, 50))} ms, p99 {show_ms(percentile(late, 99))} ms",
        "0 if it arrived before the response",
    )


async def beside_frozen_readers(client: Client, cluster: ClusterProcess) -> Row:
    """Run `live` while other subscribers have requested every event and stopped reading."""
    before = sum(resident_bytes(cluster))
    async with AsyncExitStack() as stack:
        for number in range(FROZEN):
            url = URL(cluster.url(cluster.ids[number % len(cluster.ids)], "/v1/subscribe"))
            reader, writer = await asyncio.open_connection(url.host, url.port)
            stack.callback(writer.transport.abort)
            headers = f"Host: {url.authority}\r\nAuthorization: Bearer {cluster.settings.client_secret}"
            writer.write(f"GET {url.path} HTTP/1.1\r\n{headers}\r\n\r\n".encode())
            await reader.readuntil(b"data:")  # read no more: its buffer fills, then the socket's
        await asyncio.sleep(2)
        grown = sum(resident_bytes(cluster)) - before
        name, measured, _ = await live(client, f", beside {FROZEN} frozen readers")
    return name, measured, f"{grown / FROZEN / 1024:.0f} KiB each, over all nodes"


async def idle_cost(
    client: Client, cluster: ClusterProcess, count: int, usual: float, seconds: float
) -> Row:
    """Measure idle subscriptions, each to its own stream."""
    nodes = list(cluster.nodes.values())
    before = sum(resident_bytes(cluster))
    async with AsyncExitStack() as stack:
        for first in range(0, count, 500):
            opened = [client.subscribe(stream=f"idle-{first + n}", after="") for n in range(500)]
            await asyncio.gather(*[stack.enter_async_context(one) for one in opened])
        await asyncio.sleep(2)
        meter = Meter(nodes)
        await asyncio.sleep(seconds)
        servers, own = meter.read()
        grown = sum(resident_bytes(cluster)) - before
    return (
        f"idle, {count:,} of them",
        f"{grown / count / 1024:.1f} KiB each, over all nodes",
        f"{(servers / seconds - usual) * 100:.1f} % of a core at the nodes,"
        f" {own / seconds * 100:.1f} % at the client",
    )


async def through_a_group(client: Client, count: int) -> Row:
    """Pass every event through the handler of one consumer."""
    handled = 0

    @client.consumer("bench", batch=500)
    async def handle(events: list[Event], context: Context) -> None:
        nonlocal handled
        handled += len(events)
        if handled >= count:
            handle.stop()

    begun, own = time.perf_counter(), time.process_time()
    await handle.run()
    taken = time.perf_counter() - begun
    return (
        "group, one member",
        f"{handled / taken:,.0f} events/s",
        f"{(time.process_time() - own) / handled * 1e6:.2f} us an event at the client",
    )


async def run(
    events: int = 200_000, idle: int = 10_000, seconds: float = 10.0, config: Path = THREE_NODES
) -> None:
    async with temporary(config) as (cluster, client):
        events = math.ceil(events / STREAM_EVENTS) * STREAM_EVENTS
        note(f"storing {events:,} events")
        await fill(client.append, events)
        usual = await usual_cpu(cluster, seconds)
        note(f"idle nodes use {usual * 100:.1f}% of a core, which the costs exclude")
        rows = [
            await catch_up(client, cluster, events, 1, usual),
            await catch_up(client, cluster, events, 10, usual),
            await through_a_group(client, events),
            await live(client),
            await beside_frozen_readers(client, cluster),
            await idle_cost(client, cluster, idle, usual, seconds),
        ]
    echo_table("", ("subscriptions", "measured", "cost"), rows)
