"""The backend `database`: a run begins on one PostgreSQL database, and a step moves it to a cluster."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace

import pytest

# Imported before a run replaces `time.time_ns`, which these modules would otherwise keep for good.
from allsource.cli import database as commands
from allsource.cli.serve.server import Server
from allsource.cli.transfer.destination import Destination
from allsource.cli.transfer.stream_state.erasures import Erasures
from allsource.client import NewEvent
from allsource.config.schema import Limits
from allsource.config.server import ServerSettings
from allsource.storage.postgres import engine
from tests.lifecycle import batches, oracle, steps
from tests.lifecycle.cluster import PARTITIONS, TIMEOUT_S, Cluster, WatchedClient
from tests.lifecycle.machines import Clocks
from tests.lifecycle.model import key_of
from tests.lifecycle.world import World, expect, require
from tests.support.stores import set_partition_count


class Database(Cluster):
    """A store without nodes. `allsource serve` provides its HTTP API."""

    founders = 0

    @property
    def target(self) -> tuple[str, object]:
        return "--node", self._dsn

    def client(self) -> WatchedClient:
        return WatchedClient(self._dsn, timeout_s=TIMEOUT_S)

    async def start(self) -> None:
        """Start the server, which creates the store."""
        log = self._machines.log_to(self.directory / "serve.log")
        settings = ServerSettings(insecure=True, limits=Limits(request_timeout_ms=TIMEOUT_S * 1000))
        server, self._serving = Server(self._dsn, settings, "127.0.0.1", 0, log), AsyncExitStack()
        await self._serving.enter_async_context(server.running())
        self._url = f"http://127.0.0.1:{server.http.port}"

    async def stop(self) -> None:
        await self._serving.aclose()

    def urls(self) -> list[str]:
        return [self._url]

    def running_url(self) -> str:
        return self._url

    async def remove(self) -> None:
        await self.stop()
        await super().remove()

    def restore_dump(self) -> None:
        dump = self.postgres._run("pg_dump", "-n", "allsource", self._dsn)
        self.postgres.psql(f"\\c {self._database}\nDROP SCHEMA allsource CASCADE;\n{dump}")


def adjust_databases(patches: pytest.MonkeyPatch, clocks: Clocks) -> None:
    """Give databases the run's partitions and clock, and shorter pauses between background rounds."""

    async def server_us(_: object) -> int:
        return clocks.now_us()

    set_partition_count(patches, PARTITIONS)
    patches.setattr(engine.PostgresEngine, "_server_us", server_us)
    for module in (commands, engine):
        patches.setattr(module, "time_ns", lambda: clocks.now_us() * 1000)
    patches.setattr("allsource.storage.embedded.firing.POLL_S", 0.1)
    patches.setattr("allsource.storage.upkeep.scheduler.INTERVAL_S", 0.1)


@steps.step(3)
async def restore_dump(world: World) -> None:
    """Replace the store with a dump of itself. The groups continue, while retention and timers wait."""
    database = world.cluster
    steps.only_if(not database.members)
    running = await steps.stop_members(world)
    await steps.wait_until_members_have_left(world)
    await world.client.close()
    await database.stop()
    await asyncio.to_thread(database.restore_dump)
    await database.start()
    world.model.suspended |= bool(world.model.policies or world.model.timers)
    world.model.is_restored = True
    world.client = database.client()
    await world.client.open()
    await steps.start_members(world, running)


async def guarded_versions(world: World) -> dict[str, int]:
    """By stream, the version up to which an erasure by label stops `import --undelete`."""
    erasures = Erasures(Destination(world.client, len((await world.client.cluster())["partitions"])))
    return {stream: await erasures.missed_by_label(stream) for stream in world.model.streams}


@steps.step(4)
async def move(world: World) -> None:
    """Let the groups catch up, and move to a cluster. They continue there with the same tables."""
    database = world.cluster
    steps.only_if(not database.members)
    if world.model.suspended:
        await steps.resume_policies(world)
    for name, wanted in world.model.filters.items():
        group = world.groups[name]
        if group.parked or group.failing:
            await steps.replay(world, name, fixed=True)
        if not oracle.at_work(world, name):
            await steps.join(world, group, wanted)

    async def have_caught_up() -> None:
        await oracle.check(world)
        for name in world.model.filters:
            expect(not world.groups[name].parked, f"{name} does not replay its parked events")

    await world.eventually(have_caught_up)
    running = await steps.stop_members(world)
    await steps.wait_until_members_have_left(world)
    guarded = await guarded_versions(world)
    await world.client.close()
    await world.enter(world.new_cluster())
    await world.run("move", database.target[1], "--dry-run")
    await world.run("move", database.target[1])
    [late] = await batches.send(world, [("late", NewEvent.json("T", 1))], database)
    require(late.get("error", {}).get("error") == "store_moved", f"an append after the move gets {late}")
    await database.remove()
    for stream, version in (await guarded_versions(world)).items():
        require(
            version >= guarded[stream], f"the move forgets that an erasure has missed events of {stream}"
        )
        world.seen["record of an erasure moved"] += guarded[stream] > 0

    model = world.model = replace(world.model, origin=len(world.clusters) - 1, appends={}, cursors=set())
    found = {key_of(event): event.position async for event in world.client.scan()}
    for event in model.events.values():
        event.position = found.get(event.key, 0)
    for group in world.groups.values():
        group.note_move({key: event.place for key, event in model.events.items()})
    world.moved_at = world.step
    await steps.start_members(world, running)
