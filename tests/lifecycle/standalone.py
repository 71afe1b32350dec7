"""The backends `database` and `directory`: a run begins without nodes, and a step moves it to a cluster."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest

# Imported before a run replaces `time.time_ns`, which these modules would otherwise keep for good.
from allsource import open_repository
from allsource.cli import database as commands
from allsource.cli.serve.server import Server
from allsource.cli.transfer.destination import Destination
from allsource.cli.transfer.stream_state.erasures import Erasures
from allsource.client import NewEvent
from allsource.config.schema import Limits
from allsource.config.server import ServerSettings
from allsource.storage.embedded import log_engine
from allsource.storage.postgres import engine
from tests.lifecycle import batches, oracle, outbox, steps
from tests.lifecycle.cluster import PARTITIONS, TIMEOUT_S, Cluster, WatchedClient, files_in
from tests.lifecycle.labels import labels_for
from tests.lifecycle.machines import Machines
from tests.lifecycle.model import Stream, key_of
from tests.lifecycle.world import World, expect, require
from tests.storage.postgres_server import PostgresServer
from tests.support.stores import new_directory, set_partition_count


class Standalone(Cluster):
    """A store without nodes. `allsource serve` provides its HTTP API."""

    founders = 0
    address: str

    @property
    def target(self) -> tuple[str, object]:
        return "--node", self.address

    def client(self) -> WatchedClient:
        return WatchedClient(self.address, timeout_s=TIMEOUT_S, compression=False)

    async def start(self) -> None:
        """Start the server. In an empty database, it creates the store."""
        log = self._machines.log_to(self.directory / "serve.log")
        settings = ServerSettings(insecure=True, limits=Limits(request_timeout_ms=TIMEOUT_S * 1000))
        server, self._serving = Server(self.address, settings, "127.0.0.1", 0, log), AsyncExitStack()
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


class Database(Standalone):
    """One PostgreSQL database."""

    def __init__(self, machines: Machines, directory: Path, postgres: PostgresServer) -> None:
        super().__init__(machines, directory, postgres)
        self.address = self._dsn

    def restore_dump(self) -> None:
        dump = self.postgres._run("pg_dump", "-n", "allsource", self._dsn)
        self.postgres.psql(f"\\c {self._database}\nDROP SCHEMA allsource CASCADE;\n{dump}")


class Directory(Standalone):
    """A RocksDB directory, which the server, the clients and the commands share in this process."""

    def __init__(self, machines: Machines, directory: Path) -> None:
        super().__init__(machines, directory, None)
        self._path = directory / "store"
        self.address = new_directory(self._path, PARTITIONS)

    async def stored_bytes(self) -> dict[Path, bytes]:
        return dict(files_in(self._path))


def new_standalone(backend: str, machines: Machines, directory: Path, stack: ExitStack) -> Standalone:
    """A store with the run's partitions and clock, and shorter pauses between background rounds."""
    patches, clocks = stack.enter_context(pytest.MonkeyPatch.context()), machines.clocks

    async def server_us(_: object) -> int:
        return clocks.now_us()

    for module in (commands, engine, log_engine):
        patches.setattr(module, "time_ns", lambda: clocks.now_us() * 1000)
    patches.setattr("allsource.storage.embedded.feed.PASSED_OVER_S", 0.05)
    patches.setattr("allsource.storage.embedded.firing.POLL_S", 0.1)
    patches.setattr("allsource.storage.upkeep.scheduler.INTERVAL_S", 0.1)
    if backend == "directory":
        return Directory(machines, directory)
    set_partition_count(patches, PARTITIONS)
    patches.setattr(engine.PostgresEngine, "_server_us", server_us)
    return Database(machines, directory, stack.enter_context(PostgresServer()))


@asynccontextmanager
async def closed(world: World) -> AsyncIterator[None]:
    """Nothing has the store open during the block. Afterwards the groups continue."""
    running = await steps.stop_members(world)
    await steps.wait_until_members_have_left(world)
    await world.client.close()
    await world.cluster.stop()
    yield
    await world.cluster.start()
    world.client = world.cluster.client()
    await world.client.open()
    await steps.start_members(world, running)


@steps.step(4)
async def reopen(world: World) -> None:
    """Close the store, and open it again. That changes nothing."""
    store = world.cluster
    steps.only_if(isinstance(store, Standalone))
    async with closed(world):
        if isinstance(store, Directory):  # a repository can open it only when every client has left
            async with open_repository(store.address):
                pass


@steps.step(3)
async def restore_dump(world: World) -> None:
    """Replace the store with a dump of itself. The groups continue, while retention and timers wait."""
    steps.only_if(isinstance(world.cluster, Database))
    async with closed(world):
        await asyncio.to_thread(world.cluster.restore_dump)
        world.model.suspended |= bool(world.model.policies or world.model.timers)
        world.model.is_restored = True


async def leave_stored_rows(world: World) -> None:
    """Append to every open stream through a relay that is killed before it deletes the rows."""
    streams = [name for name in steps.STREAMS if world.model.streams.get(name, Stream()).state == "open"]
    appends = steps.commit_rows(world, streams)
    results = await outbox.relay(world, is_killed=True, is_replaced=False)
    for stream, event in appends:
        steps.note_stored(world, stream, [event], results[stream], labels_for(event.id))
    world.seen["stored row left in the outbox"] += len(outbox.rows(world))


async def guarded_versions(world: World) -> dict[str, int]:
    """By stream, the version up to which an erasure by label stops `import --undelete`."""
    erasures = Erasures(Destination(world.client, len((await world.client.cluster())["partitions"])))
    return {stream: await erasures.missed_by_label(stream) for stream in world.model.streams}


@steps.step(4, leaves_rows=steps.YES_NO)
async def move(world: World, leaves_rows: bool) -> None:
    """Let the groups catch up, and move to a cluster. They continue there with the same tables. The command
    cannot see the outbox, whose next relay must not send the rows again that the old store has."""
    store = world.cluster
    steps.only_if(isinstance(store, Standalone))
    if world.model.suspended:
        await steps.resume_policies(world)
    for name, wanted in world.model.filters.items():
        group = world.groups[name]
        if group.parked or group.failing:
            await steps.replay(world, name, fixed=True)
        if not oracle.at_work(world, name):
            await steps.join(world, group, wanted)
    if leaves_rows:
        await leave_stored_rows(world)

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
    await world.run("move", store.address, "--dry-run")
    await world.run("move", store.address)
    [late] = await batches.send(world, [("late", NewEvent.json("T", 1))], store)
    require(late.get("error", {}).get("error") == "store_moved", f"an append after the move gets {late}")
    await store.remove()
    if leaves_rows:
        repeated = await outbox.relay(world, is_killed=False)
        require(not repeated, f"after the move, the stored rows of {sorted(repeated)} are sent again")
        outbox.require_empty(world)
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
