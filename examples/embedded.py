"""A repository, which loads and saves streams as objects: `python embedded.py rocksdb:///var/lib/shop`.

The same program runs with `memory://` (not persistent, for tests), with PostgreSQL, and with a cluster:
`allsource://127.0.0.1:7101?secret=...`.
"""

import asyncio
import sys

from allsource import NewEvent, WrongExpectedVersion, open_repository

ADDRESS = sys.argv[1] if len(sys.argv) > 1 else "memory://"


async def main() -> None:
    async with open_repository(ADDRESS) as events:
        # An aggregate: load a copy, add events to it, save it.
        order = await events.get_or_create_stream("order-1")
        order.append_event(NewEvent.json("OrderPlaced", {"total": 42}))
        order.append_event(NewEvent.json("OrderPaid", {"by": "card"}))
        await events.save_stream(order)
        print(f"version {order.current_version}, of which {order.watermark} are stored")

        # Two copies: the second one to be saved is stale, and is rejected.
        mine, yours = await events.load_stream("order-1"), await events.load_stream("order-1")
        mine.append_event(NewEvent.json("OrderShipped"))
        yours.append_event(NewEvent.json("OrderCancelled"))
        await events.save_stream(mine)
        try:
            await events.save_stream(yours)
        except WrongExpectedVersion as error:
            print(f"refused: expected {error.details['expected']}, got {error.details['actual']}")

        # Without aggregates: append and read. One atomic append can span streams that share a {tag}.
        await events.append("order-2", [NewEvent.json("OrderPlaced", {"total": 7})], "no_stream")
        for event in await events.read_stream("order-1"):
            print(event.version, event.type, event.json())
        print([info.stream for info in await events.list_streams(prefix="order-")])
        print([event.stream async for event in events.scan(types=["OrderPlaced"])])


asyncio.run(main())
