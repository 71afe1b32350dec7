"""Events as classes: library books are lent and returned, and their state loads without a full replay.

An old event is upcast to the current schema, and the type checker knows the types that reads return.
"""

import asyncio
import os
import sys
import uuid
from dataclasses import dataclass, replace
from typing import Any

from allsource import Client, NewEvent
from allsource.typed import Aggregate, EventTypes, Typed

ADDRESSES = sys.argv[1:] or ["memory://"]
SECRET = os.environ.get("ALLSOURCE_SECRET", "change-me-clients-of-three-nodes")

types = EventTypes["Lent | Returned"]()


@types.register("Lent", version=2)
@dataclass(frozen=True)
class Lent:
    reader: str
    days: int


@types.register("Returned")
@dataclass(frozen=True)
class Returned:
    pass


@types.upcast("Lent", 1)
def _everybody_had_two_weeks(data: dict[str, Any]) -> dict[str, Any]:
    return {**data, "days": 14}


@dataclass(frozen=True)
class Book:
    """The state derived from a book's events."""

    reader: str = ""
    times_lent: int = 0

    def after(self, event: Lent | Returned) -> Book:
        match event:
            case Lent(reader=reader):
                return Book(reader, self.times_lent + 1)
            case Returned():
                return replace(self, reader="")


class Library:
    def __init__(self, client: Client) -> None:
        self.events = Typed(client, types)
        self.books = Aggregate(self.events, Book, Book.after, schema_version=1, every=10)

    async def lend(self, name: str, reader: str) -> bool:
        """Return whether the reader got the book. `update` decides again if another writer was first."""
        lent = await self.books.update(name, lambda book: None if book.reader else Lent(reader, 28))
        return lent is not None


async def main() -> None:
    name = f"book-{uuid.uuid4()}"
    async with Client(ADDRESSES, secret=SECRET) as client:
        library = Library(client)
        await client.append(name, NewEvent.json("Lent", {"reader": "Ada"}))  # written by an older version
        for lent in await library.events.read_stream(name):
            print(lent.value)
        await library.events.append(name, Returned())
        print(
            sum(await asyncio.gather(*[library.lend(name, who) for who in ("Bob", "Eve")])), "of 2 got it"
        )
        for _ in range(10):
            await library.events.append(name, Returned())
            await library.lend(name, "Ada")
        book, version = await library.books.load(name)
        print(f"{book.reader} has it, lent {book.times_lent} times, in {version} events")


asyncio.run(main())
