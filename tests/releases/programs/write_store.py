"""Runs under a released build: fills a store, and prints as JSON what that release reads back.

write_store.py repository ADDRESS [CHECKPOINT]
write_store.py cluster SECRET HOST:PORT...
write_store.py unacknowledged SECRET HOST:PORT STREAM
write_store.py logs BACKEND PLACE CLUSTER_ID NODE_ID PARTITIONS
"""

import asyncio
import importlib.util
import json
import sys
from contextlib import suppress

from allsource.client import Client, NewEvent, OutcomeUnknown
from allsource.storage.open import open_storage

IS_FORMAT_1 = importlib.util.find_spec("allsource.storage.model") is None
open_repository = importlib.import_module(f"allsource.{'storage.' * IS_FORMAT_1}repository").open_repository
BINARY = 1


def appends():
    """Each append as a list of (stream, events)."""

    def some(count, type="Noted"):
        return [NewEvent.json(type, {"n": number}, {"tenant_id": "acme"}) for number in range(count)]

    for number in range(24):
        yield [(f"order-{number % 12}", some(1 + number % 3))]
    yield [("cart-{anna}", some(2)), ("wallet-{anna}", some(3, "Paid"))]
    yield [("{anna}", some(1))]
    yield [("cart-{anna}", some(1))]
    for name in ("empty-{}", "{}{late}", "open-{", "a{{b}}", "blank-{ }", "straße-{ü}", "x" * 128):
        yield [(name, some(2))]
    yield [("bulk", [*some(300), *some(5, "T" * 128)])]  # more events than one format-2 chunk holds
    yield [("large", [NewEvent("Blob", bytes([n]) * 70_000, b"\xff\x00", BINARY) for n in range(2)])]
    if IS_FORMAT_1:  # legal then, refused by format 2
        names = "$settings", "$cart-{anna}", "$cluster", "$audit", "${$audit}", "$group/old", "$audit"
        for name in names:
            yield [(name, some(2))]
        yield [("not-json", [NewEvent("Broken", b"{not json")])]


def row(event):
    fields = [field.hex() if isinstance(field, bytes) else field for field in event]
    return fields[:10]  # without the tag number, which format 1 does not have


def done(parts, result):
    return {
        "parts": [[stream, [event.id.hex() for event in events]] for stream, events in parts],
        "first_position": result.first_position,
        "token": getattr(result, "token", ""),
    }


async def repository(address, checkpoint=None):
    if IS_FORMAT_1:
        from allsource.storage.answers import StreamAppend
    else:
        from allsource.storage.model.answers import StreamAppend

    async with open_repository(address) as store:
        results = [
            done(parts, await store.append(*[StreamAppend(*part) for part in parts])) for parts in appends()
        ]
        if not IS_FORMAT_1:
            await store.move_marks(3, [("reader", 7, 2)])
        if checkpoint:
            await store.checkpoint(checkpoint)
        events = [
            row(event)
            for partition in range(store.partition_count)
            for event in await store.read_partition(partition, limit=10_000)
        ]
    return {"appends": results, "events": events}


async def cluster(secret, *addresses):
    async with Client(addresses, secret=secret, timeout_s=60) as client:
        results = [
            done(parts, await client.append_many([(*part, "any") for part in parts])) for parts in appends()
        ]
        events = [row(event) async for event in client.scan()]
    return {"appends": results, "events": sorted(events, key=lambda event: event[2:4])}


async def unacknowledged(secret, address, stream):
    """Append when the line on standard input says that the other nodes are paused."""
    async with Client(address, secret=secret, timeout_s=60) as client:
        print("connected", flush=True)
        await asyncio.to_thread(sys.stdin.readline)
        with suppress(OutcomeUnknown):
            await client.append(stream, [NewEvent.json("Lost")], timeout_s=1)


async def logs(backend, place, cluster_id, node_id, partitions):
    where = {"dsn" if backend == "postgres" else "data_dir": place}
    storage = open_storage(
        backend=backend, cluster_id=cluster_id, node_id=node_id, partitions=int(partitions), **where
    )
    found = []
    for partition in range(int(partitions)):
        state = storage.load(partition)
        entries = storage.entries(partition, 1, state.last_index, 1 << 30)
        headers = [[e.index, e.term, e.kind, e.first_position, e.count, e.timestamp_us] for e in entries]
        found.append({"hard": list(state.hard), "entries": headers})
    storage.close()
    return {"replica_id": storage.identity.replica_id, "partitions": found}


if __name__ == "__main__":
    print(json.dumps(asyncio.run(globals()[sys.argv[1]](*sys.argv[2:]))))
