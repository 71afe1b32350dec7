"""A marker passes through every feature that can copy it. After an erasure and the steps of its receipt, it
is in no file and no table."""

import asyncio
import json
import re
import shlex
import sqlite3
from contextlib import ExitStack, closing
from dataclasses import dataclass
from datetime import timedelta

import pytest

from allsource import NewEvent, Park, SqliteTable, Timer
from allsource.outbox import Outbox, Relay
from allsource.typed import Aggregate, EventTypes, Typed
from tests.client.consuming.members import running
from tests.lifecycle.cluster import TIMEOUT_S, files_in
from tests.lifecycle.machines import Clocks, InProcess
from tests.lifecycle.standalone import new_standalone
from tests.lifecycle.world import World

pytestmark = pytest.mark.long

MARKER, STREAM, LABEL = "q8zr1lw5xc7vb3nm", "customer-7", "customer:7"
ROUNDS_MAX = 3
types = EventTypes()


@types.register("Moved")
@dataclass(frozen=True)
class Moved:
    address: str


@dataclass(frozen=True)
class Customer:
    address: str = ""


class Application:
    """An outbox and a read model in one SQLite file, and a group that parks what it gets."""

    def __init__(self, world, database):
        self.client, self.database = world.client, database
        self.url = f"sqlite:///{world.directory}/shop.db"
        database.executescript("PRAGMA secure_delete = ON; CREATE TABLE addresses (stream, version, data)")

    def read_model(self, **options):
        @self.client.read_model(
            "addresses", table=SqliteTable(self.database), prefix="customer-", **options
        )
        async def add(event, connection):
            row = event.stream, event.version, event.data
            connection.execute("INSERT INTO addresses VALUES (?, ?, ?)", row)

        return add

    def mailer(self):
        @self.client.consumer("mailer", prefix="customer-", poison="park")
        async def mail(event, context):
            raise Park(f"cannot deliver to {event.json()['address']}")

        return mail

    async def catch_up(self, group, consumer):
        async with running(consumer):
            await self.client.group(group).caught_up(timeout_s=TIMEOUT_S)

    async def spread_marker(self):
        outbox, moved = Outbox(), NewEvent.json("Moved", {"address": MARKER})
        outbox.create(self.database)
        timers = [Timer("remind", timedelta(days=1), NewEvent.json("Moved", {"address": MARKER}))]
        outbox.append(self.database, STREAM, moved, labels=[LABEL], timers=timers)
        self.database.commit()
        await Relay(self.client, self.url, once=True).run()
        await self.client.append("customer-8", NewEvent.json("Moved", {"address": "another street"}))
        customers = Aggregate(
            Typed(self.client, types), Customer, lambda _, event: Customer(event.address), schema_version=1
        )
        await customers.take(STREAM)
        await self.catch_up("addresses", self.read_model())
        async with running(self.mailer()):
            while len(await self.client.group("mailer").parked()) < 2:  # noqa: ASYNC110
                await asyncio.sleep(0.02)

    async def holders(self):
        """The features through which a read returns the marker."""
        snapshots = await self.client.list_streams(prefix="snapshots-")
        found = {
            "events": [event.data async for event in self.client.stream(STREAM)],
            "snapshots": [
                event.data for each in snapshots async for event in self.client.stream(each.stream)
            ],
            "timers": [timer.event.data async for timer in self.client.scan_timers()],
            "errors": await self.client.group("mailer").parked(),
            "table": self.database.execute("SELECT * FROM addresses").fetchall(),
        }
        return {name for name, values in found.items() if MARKER in repr(values)}


async def remove_rows(notice, connection):
    versions = [(notice.stream, version) for erased in notice.erased for version in erased]
    connection.executemany("DELETE FROM addresses WHERE stream = ? AND version = ?", versions)


async def files_with_marker(world):
    files = dict(files_in(world.directory)) | await world.cluster.stored_bytes()
    return {str(path) for path, data in files.items() if MARKER.encode() in data}


async def take_steps(world, application, receipt):
    """Do what the receipt says, and nothing else."""
    for copy in (copy for copy in receipt["copies"] if not copy["clear"]):
        commands = [shlex.split(line) for line in re.findall(r"`allsource ([^`]+)`", copy["next_step"])]
        assert commands, copy
        for words in commands:
            is_prune = "prune" in words  # it asks first, and needs no cluster
            await world.run(*words, *["--yes"] * is_prune, connects=not (is_prune or "--node" in words))
        if copy["kind"] == "read_model":  # its step also asks for a handler
            async with running(application.read_model(on_erased=remove_rows)):
                while await world.client.group(copy["name"]).parked():  # noqa: ASYNC110
                    await asyncio.sleep(0.02)


@pytest.fixture(params=["rocksdb", pytest.param("database", marks=pytest.mark.postgres)])
async def world(request, tmp_path):
    with ExitStack() as stack:
        machines = InProcess(Clocks(tmp_path / "clocks"), stack)
        world = World(machines, tmp_path, None, seed=0, patience=1)
        if request.param == "database":
            world.clusters.append(new_standalone("database", machines, tmp_path / "store", stack))
        for group in world.groups.values():
            stack.callback(group.database.close)
        try:
            await world.enter(world.clusters[0] if world.clusters else world.new_cluster())
            yield world
        finally:
            await world.leave()


@pytest.mark.parametrize("selection", [[STREAM], ["--label", LABEL]], ids=["stream", "label"])
async def test_the_steps_of_a_receipt_remove_every_copy(world, selection):
    cluster, has_nodes = world.cluster, bool(world.cluster.members)
    named = ["--export", cluster.export, *["--backup", cluster.backups] * has_nodes]
    with closing(sqlite3.connect(world.directory / "shop.db")) as database:
        application = Application(world, database)
        async with asyncio.timeout(4 * TIMEOUT_S):
            await world.run("export", cluster.export)
            await application.spread_marker()
            await world.run("export", cluster.export)
            if has_nodes:
                await world.run("checkpoint", "monday")
                await world.run("backup", cluster.backups)
            assert await application.holders() == {"events", "snapshots", "timers", "errors", "table"}
            paths = " ".join(await files_with_marker(world))
            places = ["export.jsonl", "shop.db", *(["monday", "segments"] if has_nodes else ["/base/"])]
            assert [place for place in places if place not in paths] == []

            async with running(application.read_model()):
                words = "erase", *selection, "--yes", "--wait", *named, "--json"
                output = await world.run(*words, may_fail=True)
            receipt = json.loads(output.stdout)["receipt"]
            remaining = {copy["kind"] for copy in receipt["copies"] if not copy["clear"]}
            assert remaining == {"read_model", "export", *["checkpoint", "backup"] * has_nodes}
            for _ in range(ROUNDS_MAX):
                if not output.status:
                    break
                await take_steps(world, application, receipt)
                output = await world.run("receipt", receipt["id"], *named, "--json", may_fail=True)
                receipt = json.loads(output.stdout)

            assert output.status == 0, receipt
            assert await application.holders() == set()
            assert await files_with_marker(world) == set()
            assert database.execute("SELECT stream FROM addresses").fetchall() == [("customer-8",)]
