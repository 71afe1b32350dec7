"""Steps with a read model that has the default settings, which the long-lived groups do not."""

import sqlite3
from contextlib import closing

from allsource.client import Event, EventNotHandled, Notice, SqliteTable
from tests.client.consuming.members import running
from tests.lifecycle.model import Stream
from tests.lifecycle.steps import STREAMS, append, erase, only_if, step, truncate
from tests.lifecycle.world import World, require
from tests.waiting import DEADLINE_S, until


@step(2, stream=STREAMS[:2])
async def erase_a_copied_event(world: World, stream: str) -> None:
    """A read model without `on_erased` parks the notice, and a replay passes it to one that has it."""
    model, name = world.model, f"copies-{world.step}"
    only_if(model.streams.get(stream, Stream()).state != "closed" and not model.policy_of(stream))
    group = world.client.group(name)

    async def copy(event: Event, connection: sqlite3.Connection) -> None:
        connection.execute("INSERT INTO copies VALUES (?, ?)", [event.stream, event.version])

    async def forget(notice: Notice, connection: sqlite3.Connection) -> None:
        connection.execute("DELETE FROM copies WHERE stream = ?", [notice.stream])

    with closing(sqlite3.connect(":memory:")) as database:
        database.execute("CREATE TABLE copies (stream, version)")
        options = {"table": SqliteTable(database), "prefix": stream, "start": "end"}
        async with running(world.client.read_model(name, **options)(copy)) as member:
            await until(lambda: member.partitions)
            await append(world, stream, 1)
            await group.caught_up(timeout_s=DEADLINE_S)
            await erase(world, stream, -1)
            try:
                await group.caught_up(timeout_s=DEADLINE_S)
            except EventNotHandled:
                world.seen["notice parked"] += 1
        require(await group.replay() == 1, f"{name} does not park the notice about {stream}")
        async with running(world.client.read_model(name, on_erased=forget, **options)(copy)):
            await group.caught_up(timeout_s=DEADLINE_S)
        left = database.execute("SELECT * FROM copies WHERE stream = ?", [stream]).fetchall()
        require(not left, f"{name} keeps {left}")
    await group.delete()


@step(2, stream=STREAMS[:2])
async def stop_at_a_gap(world: World, stream: str) -> None:
    """A read model stops before an event that is truncated while no member runs, until that is accepted."""
    model, name = world.model, f"gaps-{world.step}"
    only_if(model.streams.get(stream, Stream()).state != "closed" and not model.policy_of(stream))
    group, versions = world.client.group(name), []

    async def note(event: Event, connection: sqlite3.Connection) -> None:
        versions.extend([event.version] * (event.stream == stream))

    with closing(sqlite3.connect(":memory:")) as database:
        options = {"table": SqliteTable(database), "prefix": stream, "start": "end", "on_erased": "keep"}
        async with running(world.client.read_model(name, **options)(note)) as member:
            await until(lambda: member.partitions)
        await append(world, stream, 2)
        await truncate(world, stream, 1)
        async with running(world.client.read_model(name, **options)(note)):
            output = await world.run("groups", "wait", name, may_fail=True)
            require(output.status and not versions, f"{name} passes a gap: {output.text}")
            require(stream in (await world.run("groups", "accept-gaps", name)).stdout, "no gap is listed")
            await group.caught_up(timeout_s=DEADLINE_S)
        require(versions == [model.streams[stream].version], f"{name} has handled {versions}")
    await group.delete()
