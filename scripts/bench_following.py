#!/usr/bin/env python3
"""Measures the throughput and latency of subscriptions, and the cost of idle ones.

    scripts/bench_following.py [--events N] [--idle N] [--config FILE]

It starts a temporary cluster, and this process is the client:

  catching up   N stored events through one subscription to everything, and through ten on one connection
  live          the delay from an append's acknowledgement to its delivery, at a few hundred appends/s
  frozen        the same beside HTTP subscribers to everything that have stopped reading
  idle          the nodes' memory and CPU time for N subscriptions that receive nothing
  group         N stored events through a consumer group of one member, in batches
"""

from __future__ import annotations

import argparse
import asyncio
import time
from contextlib import AsyncExitStack
from pathlib import Path

from yarl import URL

from allsource.cli.bench.events import Events
from allsource.cli.bench.measure import Meter
from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.control.scratch import Scratch
from allsource.cli.loop import run_loop
from allsource.cli.numbers import percentile, show_ms
from allsource.cli.output import echo_table, note
from allsource.client import Client, Context, Event

THREE_NODES = Path(__file__).resolve().parent.parent / "config" / "three-nodes.yaml"
APPENDED_AT_ONCE = 500
STREAMS = 2000
LIVE_APPENDS = 2000
IDLE_S = 10.0
FROZEN = 100

Row = tuple[str, str, str]


async def fill(client: Client, count: int) -> None:
    """Append the given number of events, spread over many streams."""
    events, left = Events(), count // APPENDED_AT_ONCE

    async def write(writer: int) -> None:
        nonlocal left
        number = writer
        while left > 0:
            left -= 1
            number += 16
            await client.append(f"s{number % STREAMS}", events.some(APPENDED_AT_ONCE))

    await asyncio.gather(*[write(writer) for writer in range(16)])


async def usual_cpu(cluster: ClusterProcess) -> float:
    """The CPU seconds that the idle nodes use per second."""
    meter = Meter(list(cluster.nodes.values()))
    await asyncio.sleep(IDLE_S)
    return meter.read()[0] / IDLE_S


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
        f"{servers / delivered * 1e6:.2f} us an event at the nodes, {own / delivered * 1e6:.2f} us here",
    )


async def live(client: Client, beside: str = "") -> Row:
    """Measure the time from acknowledgement to delivery. `beside` describes the concurrent load."""
    events, acknowledged, late = Events(), {}, []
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
        f"live, behind the acknowledgement{beside}",
        f"p50 {show_ms(percentile(late, 50))} ms, p99 {show_ms(percentile(late, 99))} ms",
        "0: it came before the answer did",
    )


async def beside_frozen_readers(client: Client, cluster: ClusterProcess) -> Row:
    """Run `live` while other subscribers have requested every event and stopped reading."""
    before = memory_of(cluster)
    async with AsyncExitStack() as stack:
        for number in range(FROZEN):
            url = URL(cluster.url(cluster.ids[number % len(cluster.ids)], "/v1/subscribe"))
            reader, writer = await asyncio.open_connection(url.host, url.port)
            stack.callback(writer.transport.abort)
            writer.write(f"GET {url.path} HTTP/1.1\r\nHost: {url.authority}\r\n\r\n".encode())
            await reader.readuntil(b"data:")  # read no more: its buffer fills, then the socket's
        await asyncio.sleep(2)
        grown = memory_of(cluster) - before
        name, measured, _ = await live(client, f", beside {FROZEN} frozen readers")
    return name, measured, f"{grown / FROZEN / 1024:.0f} KiB each, over all nodes"


async def idle(client: Client, cluster: ClusterProcess, count: int, usual: float) -> Row:
    """Measure idle subscriptions, each to its own stream."""
    nodes = list(cluster.nodes.values())
    before = memory_of(cluster)
    async with AsyncExitStack() as stack:
        for first in range(0, count, 500):
            opened = [client.subscribe(stream=f"idle-{first + n}", after="") for n in range(500)]
            await asyncio.gather(*[stack.enter_async_context(one) for one in opened])
        await asyncio.sleep(2)
        meter = Meter(nodes)
        await asyncio.sleep(IDLE_S)
        servers, own = meter.read()
        grown = memory_of(cluster) - before
    return (
        f"idle, {count:,} of them",
        f"{grown / count / 1024:.1f} KiB each, over all nodes",
        f"{(servers / IDLE_S - usual) * 100:.1f} % of a core at the nodes, {own / IDLE_S * 100:.1f} % here",
    )


def memory_of(cluster: ClusterProcess) -> int:
    """Resident bytes of all nodes."""
    total = 0
    for node in cluster.nodes.values():
        for line in Path(f"/proc/{node.pid}/status").read_text().splitlines():
            if line.startswith("VmRSS:"):
                total += int(line.split()[1]) * 1024
    return total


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
        f"{(time.process_time() - own) / handled * 1e6:.2f} us here",
    )


async def main(config: Path, count: int, idlers: int) -> None:
    with Scratch(config, "following") as scratch:
        async with ClusterProcess(scratch.config) as cluster:
            await cluster.start_all()
            async with Client(
                cluster.addresses, secret=cluster.settings.client_secret, timeout_s=60
            ) as client:
                note(f"storing {count:,} events")
                await fill(client, count)
                usual = await usual_cpu(cluster)
                note(f"the nodes take {usual * 100:.1f} % of a core without any; the costs are beside that")
                rows = [
                    await catch_up(client, cluster, count, 1, usual),
                    await catch_up(client, cluster, count, 10, usual),
                    await through_a_group(client, count),
                    await live(client),
                    await beside_frozen_readers(client, cluster),
                    await idle(client, cluster, idlers, usual),
                ]
            await cluster.stop()
    echo_table("", ("subscriptions", "measured", "cost"), rows)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--events", type=int, default=200_000)
    parser.add_argument("--idle", type=int, default=10_000)
    parser.add_argument("--config", type=Path, default=THREE_NODES)
    given = parser.parse_args()
    run_loop(main(given.config, given.events, given.idle))
