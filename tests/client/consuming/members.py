"""Runs members of the group "g", and waits for its state."""

import asyncio
from contextlib import asynccontextmanager

from tests.waiting import DEADLINE_S


@asynccontextmanager
async def running(consumer):
    """Run a member, and stop it gracefully at the end. Its error ends the block."""
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(consumer.run())
        try:
            yield consumer
        finally:
            consumer.stop()


async def until_state(client, condition):
    """The group's first state that meets the condition."""
    async with asyncio.timeout(DEADLINE_S):
        while not condition(state := await client.group("g").state()):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    return state


async def caught_up(client):
    """Wait until members hold all partitions and have nothing left to handle."""
    return await until_state(
        client, lambda state: all(one.member and not one.lag for one in state.partitions)
    )
