"""The client of `bench.py contexts`, in a process of its own.

It reads a number of appends and a variant from each input line, and prints the microseconds of CPU time for
an append. The previous release's Python runs this file too, so the plain variant must work there.
"""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import Awaitable, Callable
from uuid import uuid4

import allsource
from allsource import Client, Event, NewEvent

PLAIN, BY_HAND = "plain", "metadata and a label as arguments"
IN_CONTEXT, CAUSED = "the same from a context", "with its cause"
VARIANTS = (PLAIN, BY_HAND, IN_CONTEXT, CAUSED)
WRITERS = 64
DATA = {"order": 1234, "total": 42.5, "currency": "EUR"}
METADATA, LABELS = {"actor": "ada", "request": "8f2c41d7"}, ["customer:7"]


def appender(client: Client, variant: str) -> Callable[[str], Awaitable[object]]:
    """Each append enters its own context, as in a request or a handler that appends once."""
    if variant == PLAIN:
        return lambda stream: client.append(stream, NewEvent.json("Paid", DATA))
    if variant == BY_HAND:
        return lambda stream: client.append(stream, NewEvent.json("Paid", DATA, METADATA), labels=LABELS)

    from allsource.storage.appending.contexts import only
    from allsource.storage.model.appends.append_context import caused_by

    cause = Event("order-1234", 1, 0, 1, 0, uuid4().bytes, "Placed", b"{}", b'{"actor":"ada"}', 0)

    async def append(stream: str) -> object:
        is_caused = variant == CAUSED
        with only(caused_by(cause)) if is_caused else allsource.context(metadata=METADATA, labels=LABELS):
            return await client.append(stream, NewEvent.json("Paid", DATA))

    return append


async def measure(append: Callable[[str], Awaitable[object]], appends: int) -> float:
    each = max(1, appends // WRITERS)

    async def write(stream: str) -> None:
        for _ in range(each):
            await append(stream)

    began = time.process_time()
    await asyncio.gather(*(write(f"payment-{writer}") for writer in range(WRITERS)))
    return 1e6 * (time.process_time() - began) / (each * WRITERS)


async def main(addresses: list[str]) -> None:
    async with Client(addresses, secret=os.environ["ALLSOURCE_SECRET"], timeout_s=60) as client:
        while line := (await asyncio.to_thread(sys.stdin.readline)).strip():
            appends, _, variant = line.partition(" ")
            print(await measure(appender(client, variant), int(appends)), flush=True)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1:]))
