"""Runs under a release with log format 4: stores labels, and a timer in each state. Takes an address."""

import asyncio
import sys
from datetime import UTC, datetime

from allsource import NewEvent, StreamAppend, Timer, open_repository

PAST, FUTURE = datetime(2000, 1, 1, tzinfo=UTC), datetime(3000, 1, 1, tzinfo=UTC)


async def main(address):
    async with open_repository(address) as store, asyncio.timeout(120):
        timers = [
            Timer(name, due, NewEvent.json("Due", name), ["customer:1"])
            for name, due in (("fired", PAST), ("cancelled", FUTURE), ("pending", FUTURE))
        ]
        await store.append(StreamAppend("order-1", NewEvent.json("Placed"), timers=timers))
        await store.append(StreamAppend("order-1", [], cancel_timers=["cancelled"]))
        async with store.subscribe(stream="order-1") as events:
            async for event in events:
                if event.type == "Due":
                    return


asyncio.run(main(sys.argv[1]))
