"""Consumers that run in the background of a test."""

import asyncio
from contextlib import AsyncExitStack, suppress
from typing import Any

from allsource.client import (
    Client,
    HandlerFailed,
    ParkedEvent,
)
from allsource.client.consuming.consumer import Consumer


class Running:
    """Consumers that run in the background and stop when the test ends."""

    def __init__(self) -> None:
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> Running:
        return self

    async def __aexit__(self, *ended: object) -> None:
        await self._stack.aclose()

    def start(self, consumer: Consumer[Any]) -> asyncio.Task[None]:
        task = asyncio.create_task(consumer.run())

        async def end() -> None:
            task.cancel()
            with suppress(asyncio.CancelledError, HandlerFailed):
                await task

        self._stack.push_async_callback(end)
        return task


async def until_parked(client: Client, *versions: int) -> list[ParkedEvent]:
    """Wait until exactly these versions are parked, and return the parked events."""
    async with asyncio.timeout(60):
        while True:
            parked = await client.group("g").parked()
            if [one.version for one in parked] == list(versions):
                return parked
            await asyncio.sleep(0.01)
