"""A group whose handler sets and cancels timers without events. It begins at its first command each time,
so it repeats all earlier changes, also after a restore or an import. None may take effect again."""

import asyncio
from uuid import uuid5

from allsource.client import BINARY, Backoff, Context, Event, NewEvent, Timer
from allsource.storage.model.times import as_datetime
from tests.lifecycle.applications import TYPES
from tests.lifecycle.model import Stream, key_of
from tests.lifecycle.timers import NAME
from tests.lifecycle.world import World, expect, require

GROUP, STREAM = "scheduler", "commands"


async def handle_all_commands(world: World, batch: int, *, fails: bool) -> None:
    """With `fails`, the handler raises once before the newest command."""
    model, handled = world.model, set()
    newest = next(reversed(model.commands))
    failing = {newest} if fails else set()

    async def handle(events: list[Event], context: Context) -> None:
        for event in events:
            if (key := key_of(event)) in failing:
                failing.clear()
                raise RuntimeError("the handler fails once")
            if key in model.commands:
                await change_timer(world, event)
            handled.add(key)

    async def has_finished() -> None:
        require(not task.done(), f"{GROUP} ends with {task.done() and task.exception()!r}")
        expect(newest in handled, f"{GROUP} has not handled its commands")

    options = {"batch": batch, "retry": Backoff(3), "poison": "stop", "on_deleted": "skip"}
    consumer = world.client.consumer(GROUP, prefix=STREAM, **options)(handle)
    task = asyncio.create_task(consumer.run())
    try:
        await world.eventually(has_finished)
    finally:
        consumer.stop()
        await asyncio.gather(task, return_exceptions=True)
    await world.run("groups", "delete", GROUP, "--yes")
    repeated = [key for key in handled & model.commands.keys() if model.events[key].step < world.step]
    world.seen["change of a timer redelivered"] += len(repeated)


async def change_timer(world: World, command: Event) -> None:
    stream, timer = world.model.commands[key_of(command)]
    if world.model.streams.get(stream, Stream()).state == "closed":
        return
    if timer is None:
        await world.client.append(stream, [], cancel_timers=[NAME])
    else:
        event = NewEvent(TYPES[0], timer.data, encoding=BINARY, id=uuid5(command.uuid, NAME).bytes)
        await world.client.append(stream, [], timers=[Timer(NAME, as_datetime(timer.due_us), event)])
