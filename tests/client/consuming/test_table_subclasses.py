"""An application's table classes keep their own names and overrides."""

import asyncio
import sqlite3
from contextlib import closing

import pytest

from allsource.client import Backoff, InvalidRequest, NewEvent, SqliteTable
from allsource.client.read_models.blocking_tables import TableThreads
from allsource.testing.node import MemoryNode
from tests.waiting import until


class Prefixed(SqliteTable):
    async def claim(self, group, *rest):
        return await super().claim(f"t:{group}", *rest)

    async def begin(self, group, *rest):
        await super().begin(f"t:{group}", *rest)

    async def position(self, group, *rest):
        return await super().position(f"t:{group}", *rest)

    async def put_row(self, group, partition, generation, name, position):
        await super().put_row(f"t:{group}", partition, generation, f"t:{name}", position)

    def advance(self, context):
        super().advance(context._replace(group=f"t:{context.group}"))


class WithOwnNames(SqliteTable):
    def __init__(self, connection):
        super().__init__(connection)
        self._lock = self._threads = self._execute = self._send = self._value = asyncio.Lock()

    def probe(self):
        return True


class WithPlainProbe(SqliteTable):
    def probe_database(self):
        return True


class Forwarding:
    def __init__(self, connection):
        self.inner = SqliteTable(connection)
        self.position = self.inner.position

    def __getattr__(self, name):
        return getattr(self.inner, name)


class WithoutInit(SqliteTable):
    def __init__(self, connection):
        inner = SqliteTable(connection)
        vars(self).update({name: getattr(inner, name) for name in dir(inner) if name[0] != "_"})


@pytest.mark.parametrize("kind", [Prefixed, WithOwnNames, WithPlainProbe, Forwarding, WithoutInit])
async def test_a_subclass_handles_the_events_after_a_parked_one(kind):
    with MemoryNode(partitions=1) as node, closing(sqlite3.connect(":memory:")) as db:
        async with node.client(timeout_s=60) as client:
            table, seen = kind(db), []

            @client.consumer("g", table=table, poison="park", retry=Backoff(1))
            async def member(event, context):
                with db:
                    table.advance(context)
                    seen.append(6 // event.json())

            for number in (1, 0, 2):
                await client.append(f"s-{number}", NewEvent.json("T", number))
            task = asyncio.create_task(member.run())
            try:
                await until(lambda: task.done() or len(seen) == 2)
            finally:
                member.stop()
                await task
            assert seen == [6, 3]
            await member.rebuild(lambda connection: seen.clear())
            assert not seen


class WrapsClear(SqliteTable):
    async def rebuild(self, group, partitions, generation, clear):
        await super().rebuild(group, partitions, generation, lambda connection: clear(connection))


async def test_an_overriding_rebuild_never_rewinds_without_clearing():
    cleared = []

    async def clear(connection):
        cleared.append(connection)

    async def handle(event, connection):
        pass

    with MemoryNode(partitions=1) as node, closing(sqlite3.connect(":memory:")) as db:
        async with node.client(timeout_s=60) as client:
            table = WrapsClear(db)
            with pytest.raises(InvalidRequest, match="clear must be a plain function"):
                await client.read_model("g", table=table, clear=clear)(handle).rebuild()
            assert await table.generation("g") == 0

            await client.read_model("g", table=table, clear=cleared.append)(handle).rebuild()
            await client.read_model("g", table=SqliteTable(db), clear=clear)(handle).rebuild()
            assert cleared == [db, db]


@pytest.mark.parametrize("name", ["probe_database", "release_thread"])
def test_a_blocking_table_must_have_plain_methods(name):
    with pytest.raises(InvalidRequest, match=name):
        TableThreads(type("Own", (), {"claim": print, name: asyncio.sleep})())
