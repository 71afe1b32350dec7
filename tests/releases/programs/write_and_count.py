"""Appends to shared streams and runs a member of a read model on one database. Arguments: URL NAME.

The first line of input stops the writers, and the program prints their number of appends. The end of the
input stops the member.
"""

import asyncio
import sys
from itertools import count

import asyncpg

from allsource.client import Client, NewEvent, PostgresTable


async def main(url, name):
    numbers = count()
    async with (
        Client(url, timeout_s=120) as client,
        asyncpg.create_pool(url, min_size=0, max_size=6) as pool,
    ):
        table = await PostgresTable(pool).open()

        @client.consumer("g", prefix="order-", table=table, total_concurrency=2)
        async def apply(event, context):
            async with pool.acquire() as connection, connection.transaction():
                await table.advance(connection, context)
                await connection.execute("INSERT INTO applied VALUES ($1, $2)", event.json(), name)

        member = asyncio.create_task(apply.run())
        stop = asyncio.create_task(asyncio.to_thread(sys.stdin.readline))
        while not stop.done():
            await asyncio.gather(
                *[
                    client.append(f"order-{n}", NewEvent.json("T", f"{name} {next(numbers)}"))
                    for n in range(12)
                ]
            )
            await asyncio.wait([stop], timeout=1)
        print(next(numbers), flush=True)
        await asyncio.to_thread(sys.stdin.read)
        apply.stop()
        await member


asyncio.run(main(*sys.argv[1:]))
