"""An application that is run with the previous release's client library.

    load.py SECRET ADDRESS...

It appends, reads its own writes, subscribes and consumes until its standard input ends. For each line of
input it answers with a line once every writer has had a further append acknowledged. At the end it prints,
as JSON, the ids that were acknowledged and those that each kind of reader got.
"""

import asyncio
import json
import sys
from collections import defaultdict

from allsource.client import Client, NewEvent

STREAMS = [f"old-{{{number}}}" for number in range(8)]
PATIENCE_S = 90
PAUSE_S = 0.4


async def until(condition, tasks):
    async with asyncio.timeout(PATIENCE_S):
        while not condition():
            for task in tasks:
                if task.done():
                    task.result()
            await asyncio.sleep(0.02)


async def write(client, stream, acknowledged, stopping):
    while not stopping.is_set():
        event = NewEvent.json("Counted", {"number": len(acknowledged) + 1})
        done = await client.append(stream, event, len(acknowledged))
        acknowledged.append(event.id.hex())
        page = await client.read_stream(
            stream, backward=True, limit=1, consistency="local", token=done.token
        )
        assert [one.id for one in page.events] == [event.id]
        await asyncio.sleep(PAUSE_S)


async def follow(client, seen):
    """Subscribes repeatedly, so that cursors cross from one version of the nodes to the other."""
    cursor = ""
    while True:
        async with client.subscribe(prefix="old-", after=cursor) as events:
            taken = 0
            async for event in events:
                seen[event.stream].append(event.id.hex())
                cursor = events.cursor
                if (taken := taken + 1) == 20:
                    break


async def main(secret, *addresses):
    acknowledged = {stream: [] for stream in STREAMS}
    subscribed, consumed, stopping = defaultdict(list), defaultdict(dict), asyncio.Event()
    async with Client(addresses, secret=secret, timeout_s=PATIENCE_S) as client:

        @client.consumer("old-workers", prefix="old-")
        async def consume(event, context):
            consumed[event.stream][event.id.hex()] = None  # delivery is at least once

        writers = [asyncio.create_task(write(client, one, acknowledged[one], stopping)) for one in STREAMS]
        follower, consumer = (
            asyncio.create_task(follow(client, subscribed)),
            asyncio.create_task(consume.run()),
        )
        tasks = [*writers, follower, consumer]
        while await asyncio.to_thread(sys.stdin.readline):
            goal = {stream: len(ids) + 2 for stream, ids in acknowledged.items()}
            await until(
                lambda goal=goal: all(len(acknowledged[one]) >= goal[one] for one in STREAMS), tasks
            )
            print("progress", flush=True)
        stopping.set()
        await asyncio.gather(*writers)
        for got in (subscribed, consumed):
            await until(
                lambda got=got: all(len(got[one]) >= len(acknowledged[one]) for one in STREAMS), tasks
            )
        consume.stop()
        await consumer
        follower.cancel()

        scanned = defaultdict(list)
        async for event in client.scan(prefix="old-"):
            scanned[event.stream].append(event.id.hex())
        readers = {
            "subscription": subscribed,
            "consumer": {stream: list(ids) for stream, ids in consumed.items()},
            "scan": scanned,
            "stream": {one: [event.id.hex() async for event in client.stream(one)] for one in STREAMS},
            "tag": {
                one: [event.id.hex() for event in (await client.read_tag(one[5:-1], limit=10_000)).events]
                for one in STREAMS
            },
        }
        assert len((await client.cluster())["nodes"]) >= len(addresses)
    print(json.dumps({"acknowledged": acknowledged, "readers": readers}))


asyncio.run(main(*sys.argv[1:]))
