"""Runs a member of the group "g" until it has sent three heartbeats, and prints how many partitions it got.

join_group.py SECRET ADDRESS
"""

import asyncio
import sys

from allsource.client import Client


async def main(secret, address):
    async with Client(address, secret=secret, timeout_s=60) as client:
        beat, assigned = client._beat, []

        async def counting(*arguments, **options):
            share = await beat(*arguments, **options)
            assigned.append(len(share.partitions))
            if len(assigned) == 3:
                ignore.stop()
            return share

        client._beat = counting

        @client.consumer("g", prefix="order-")
        async def ignore(event, context): ...

        await ignore.run()
        print(max(assigned))


asyncio.run(main(*sys.argv[1:]))
