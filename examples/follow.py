"""Follow a stream as it grows, and resume from a cursor.

A subscription delivers every event once: first the stored events, then new ones. Store its cursor together
with your results, and no event is missed or processed twice.
"""

import asyncio
import os
import sys
import uuid

from allsource import Client, NewEvent

ADDRESSES = sys.argv[1:] or ["memory://"]
SECRET = os.environ.get("ALLSOURCE_SECRET", "change-me-clients-of-three-nodes")


async def read_some(client: Client, stream: str, cursor: str, count: int) -> str:
    """Print the next `count` events, and return the cursor after them."""
    async with client.subscribe(stream=stream, after=cursor) as events:
        async for event in events:
            print(event.version, event.json())
            count -= 1
            if count == 0:
                await events.close()  # after `break`, the cursor could not tell that this event is done
        return events.cursor


async def write(client: Client, stream: str) -> None:
    for number in range(1, 6):
        await client.append(stream, NewEvent.json("Measured", {"celsius": 20 + number}))
        await asyncio.sleep(0.05)


async def main() -> None:
    stream = f"thermometer-{uuid.uuid4()}"
    async with Client(ADDRESSES, secret=SECRET) as client:
        writer = asyncio.create_task(write(client, stream))
        cursor = await read_some(client, stream, cursor="", count=3)
        print("stopped, and goes on from there:")
        await read_some(client, stream, cursor, count=2)
        await writer


asyncio.run(main())
