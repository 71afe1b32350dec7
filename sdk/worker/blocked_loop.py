"""Records a stop for the consumers whose handler blocks the event loop.

A member records its stop itself, so that its successor does not take the unfinished calls for a crash
(`client.consuming.claim`). With a blocked loop it cannot, so a thread does that on a connection of its own.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

from allsource.client import Client
from allsource.client.client import unopened_copy
from allsource.client.consuming.consumer import endings_of_attempts
from allsource.storage.model.errors import AllsourceError, MarkRefused
from allsource.storage.model.queries import MarksIn
from allsource.worker.targets import Job

BLOCKED_S = 1.0
"""The time that the members get to record a stop themselves."""

_log = logging.getLogger("allsource.worker")


def record_stop(jobs: list[Job]) -> None:
    """End the attempts that are still unfinished. Call it in a thread without an event loop."""
    endings: dict[Client, list[tuple[int, MarksIn]]] = {}
    for consumer in filter(None, (job.consumer for job in jobs)):
        if isinstance(client := consumer._access.store, Client) and (own := endings_of_attempts(consumer)):
            endings.setdefault(client, []).extend(own)
    for client, marks in endings.items():
        try:
            asyncio.run(_store(unopened_copy(client), marks))
        except AllsourceError as error:
            _log.warning("the stop was not recorded, so other members may take it for a crash: %s", error)


async def _store(client: Client, endings: list[tuple[int, MarksIn]]) -> None:
    async def move(partition: int, marks: MarksIn) -> None:
        with suppress(MarkRefused):  # the member or its successor was first
            await client.move_marks(partition, marks)

    async with client:
        await asyncio.gather(*[move(*each) for each in endings])
