"""An application's database with an outbox, for the tests of the outbox."""

import asyncio
import sqlite3
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from typing import Any
from urllib.parse import quote

import psycopg

from allsource.client import Client, NewEvent, NotFound
from allsource.outbox import Outbox, Relay
from allsource.testing.node import MemoryNode
from tests.waiting import until

OUTBOX = Outbox()


class Shop:
    def __init__(self, url: str) -> None:
        self.url = url
        with closing(self.connect()) as connection:
            OUTBOX.create(connection)
            connection.commit()

    def connect(self) -> Any:
        if self.url.startswith("sqlite:///"):
            return sqlite3.connect(self.url.removeprefix("sqlite:///"), timeout=60)
        return psycopg.connect(self.url)

    def url_at(self, isolation: str) -> str:
        """The URL of PostgreSQL with this default isolation level."""
        return self.url + quote(" -cdefault_transaction_isolation=" + isolation.replace(" ", "\\ "))

    def sql(self, statement: str) -> list[Any]:
        with closing(self.connect()) as connection:
            cursor = connection.execute(statement)
            rows = cursor.fetchall() if cursor.description else []
            connection.commit()
        return rows

    def append(self, stream: str, events: Any, *arguments: Any, **options: Any) -> None:
        """Commit one append. A string stands for an event of that type."""
        events = NewEvent.json(events) if isinstance(events, str) else events
        with closing(self.connect()) as connection:
            OUTBOX.append(connection, stream, events, *arguments, **options)
            connection.commit()

    def rows(self, where: str = "true") -> int:
        return self.sql(f"SELECT count(*) FROM allsource_outbox WHERE {where}")[0][0]

    @asynccontextmanager
    async def relaying(self, client: Client) -> AsyncIterator[Relay]:
        """Run a relay. At the end of the block, wait until it has nothing left to send."""
        relay = Relay(client, self.url)
        running = asyncio.create_task(relay.run())
        try:
            yield relay
            await until(lambda: running.done() or not self.rows("state = 0"), "for the relay")
        finally:
            relay.stop()
            await running

    async def drain(self, client: Client) -> None:
        async with self.relaying(client):
            pass

    def drain_into(self, node: MemoryNode) -> None:
        async def drain() -> None:
            async with node.client(timeout_s=60) as client:
                await self.drain(client)

        asyncio.run(drain())


async def types_of(client: Client, stream: str) -> list[str]:
    try:
        return [event.type async for event in client.stream(stream)]
    except NotFound:
        return []
