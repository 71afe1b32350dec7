"""Runs under a release with log format 5: deletes in each way, and scavenges. Takes an address."""

import asyncio
import sys

from allsource import NewEvent, open_repository


async def main(address):
    async with open_repository(address) as store:
        for stream in ("truncated", "deleted", "closed"):
            await store.append(stream, [NewEvent.json("Noted", number) for number in (1, 2, 3)])
        await store.truncate("truncated", 3)
        await store.delete("deleted")
        await store.delete("closed", forever=True)
        await store.append("erased", [NewEvent.json("Noted", number) for number in range(1, 2002)])
        await store.erase("erased", range(1, 2000, 2))
        await store.erase("erased", [2001])  # more ranges than log format 4 can hold
        await store.scavenge()


asyncio.run(main(sys.argv[1]))
