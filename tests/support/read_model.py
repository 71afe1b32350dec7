"""A read model with foreign keys, and events whose causes are in other partitions.

As a program, it runs a member: `python -m tests.support.read_model DATABASE ADDRESS...`.
"""

import asyncio
import os
import sqlite3
import sys

from allsource.client import Backoff, Client, NewEvent, SqliteTable

KINDS = ("customer", "order", "payment")
"""An event of each kind refers to one of the kind before it."""


async def write_chains(client, numbers):
    """For each number, a customer, then its order, then its payment."""
    for number in numbers:
        cause = None
        for kind in KINDS:
            await client.append(f"{kind}-{number}", NewEvent.json("Created", {"cause": cause}))
            cause = f"{kind}-{number}"


class ReadModel:
    """One connection to the database. An effect before its cause, or a repeated event, fails."""

    def __init__(self, path=":memory:"):
        self.db = sqlite3.connect(path, timeout=60)
        self.db.executescript("""
            PRAGMA foreign_keys = ON; PRAGMA synchronous = OFF;
            CREATE TABLE IF NOT EXISTS things (name text PRIMARY KEY, cause text REFERENCES things)""")
        self.table = SqliteTable(self.db)
        self.failing = set()
        """The streams on whose events the handler raises."""
        self.calls = []
        """The events of each call that has committed."""

    def member(self, client, **options):
        options = {"ordered": True, "retry": Backoff(1), "table": self.table, **options}
        return client.consumer("g", prefix=[f"{kind}-" for kind in KINDS], **options)(self.handle)

    async def handle(self, given, context):
        events = given if isinstance(given, list) else [given]
        with self.db:
            for event in events:
                if event.stream in self.failing:
                    raise RuntimeError("the handler fails on this stream")
                self.db.execute("INSERT INTO things VALUES (?, ?)", (event.stream, event.json()["cause"]))
            self.table.advance(context)
        self.calls.append(events)

    @property
    def names(self):
        return {name for (name,) in self.db.execute("SELECT name FROM things")}

    def close(self):
        self.db.close()


def names_of(numbers):
    return {f"{kind}-{number}" for number in numbers for kind in KINDS}


def clear(db):
    db.execute("DELETE FROM things")


async def _work(path, *addresses):
    async with Client(addresses, secret=os.environ["ALLSOURCE_SECRET"]) as client:
        await ReadModel(path).member(client, batch=5).run()


if __name__ == "__main__":
    asyncio.run(_work(*sys.argv[1:]))
