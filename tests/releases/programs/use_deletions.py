"""An application written against release 0.3, which uses everything that protocol 2 has no field for.

    use_deletions.py PREFIX SECRET ADDRESS...

It uses a stream with the prefix in each of three partitions, and asserts what it sees.
"""

import asyncio
import sys
import zlib
from datetime import UTC, datetime
from itertools import count

from allsource.client import Client, NewEvent, StreamDeleted

PARTITIONS = 3


def stream_in(partition, prefix):
    names = (f"{prefix}{number}" for number in count())
    return next(name for name in names if zlib.crc32(name.encode()) % PARTITIONS == partition)


async def until_caught_up(subscription):
    events, deleted = [], 0
    async for batch in subscription.batches():
        page, _, caught_up = batch
        events += page
        deleted += batch.deleted
        if caught_up:
            break
    return events, deleted


async def use(client, stream):
    now = datetime.now(UTC)
    await client.append_many([(stream, [NewEvent.json("T", n) for n in range(5)], 0)], timestamp=now)
    await client.truncate(stream, 3)
    page = await client.read_stream(stream, from_version=1)
    assert ([event.version for event in page.events], page.deleted, page.first_version) == ([3, 4, 5], 2, 3)
    info = await client.stream_info(stream)
    assert (info.first_version, info.created_at) == (3, now)
    async with client.subscribe(prefix=stream, notices=True) as subscription:
        events, deleted = await until_caught_up(subscription)
    assert [event.type for event in events] == ["T", "T", "T", "$StreamTruncated"], events
    assert deleted >= 2


async def is_told_of_deletion(client, stream):
    async with client.subscribe(stream=stream) as subscription:
        await until_caught_up(subscription)
        await client.delete(stream, forever=True)
        try:
            await anext(aiter(subscription))
        except StreamDeleted:
            return True
    return False


async def main(prefix, secret, *addresses):
    streams = [stream_in(partition, f"{prefix}{partition}-") for partition in range(PARTITIONS)]
    async with asyncio.timeout(120), Client(list(addresses), secret=secret, timeout_s=60) as client:
        for stream in streams:
            await use(client, stream)
        listed = await client.list_streams(prefix=prefix)
        assert [(info.stream, info.first_version) for info in listed] == [(stream, 3) for stream in streams]
        for partition in range(PARTITIONS):
            doomed = stream_in(partition, f"gone-{prefix}")
            await client.append(doomed, NewEvent.json("T", 1))
            assert await is_told_of_deletion(client, doomed)
    print(*streams)


asyncio.run(main(*sys.argv[1:]))
