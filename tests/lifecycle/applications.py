"""The applications of a lifecycle run: consumer groups and subscribers. A restore does not touch them."""

import asyncio
import sqlite3
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from hashlib import sha256
from itertools import count
from typing import Any, NamedTuple

from allsource.client import BINARY, JSON, Backoff, Client, Consumer, Context, Event, SqliteTable
from allsource.storage.model.stream_names.snapshots import SNAPSHOT
from allsource.typed import EventTypes
from tests.lifecycle.model import Filter, key_of
from tests.support.http_workers import HttpWorker

TYPES = ("Paid", "Refunded")
FILTERS = {
    "payments": Filter("order-", ("Paid",)),
    "orders": Filter("order-"),
    "all": Filter(),
    "logs": Filter("log-"),
    "several": Filter(("log-", "order-eu-")),
}
WIDER = {"payments": "orders", "orders": "all", "logs": "several", "several": "all"}
GROUPS: dict[str, dict[str, Any]] = {
    "ledger": {"table": True, "poison": "park", "on_deleted": "raise"},
    "totals": {"table": True, "poison": "stop", "on_deleted": "skip", "batch": 3},
    "mailer": {"poison": "park", "on_deleted": "raise", "concurrency": 2},
    "search": {"poison": "stop", "on_deleted": "raise", "notices": True},
    "model": {"table": True, "poison": "stop", "on_deleted": "skip", "batch": 3, "ordered": True},
}
"""The options of each group. The group with notices has a typed handler. In a group with a table, the first
member and every second one after it is a `read_model`."""
OVER_HTTP = {"mailer": 0, "search": 1}
"""In these groups every second member is an HTTP worker, beginning with the member of this number."""
SUBSCRIBERS = {
    "everything": {},
    "orders": {"prefix": "order-"},
    "order-1": {"stream": "order-1"},
    "several": {"prefix": ("log-1", "order-", "order-eu-")},
    "ordered": {"ordered": True},
}


def quotation_of(data: bytes) -> str:
    """What a handler's error says of an event's data. A member cannot recognize it as a quotation."""
    return sha256(data).hexdigest()[:16]


class NotingTable(SqliteTable):
    """Calls the functions in `at_commit` when the transaction of a read model has committed."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        super().__init__(connection)
        self._open = self._sql_driver.open
        vars(self._sql_driver)["open"] = self._open_and_note

    @asynccontextmanager
    async def _open_and_note(self) -> AsyncIterator[Any]:
        self.at_commit: list[Callable[[], None]] = []
        async with self._open() as opened:
            yield opened
        for note in self.at_commit:
            note()


class Member(NamedTuple):
    """A running consumer."""

    filter: Filter
    consumer: Consumer | HttpWorker
    task: asyncio.Task[None]


class Group:
    """The workers of one consumer group, and their database."""

    def __init__(self, name: str, urls: Callable[[], list[str]]) -> None:
        self.name = name
        self._urls = urls
        self._started = count()
        self.options = GROUPS[name]
        self.has_table = "table" in self.options
        if self.has_table:  # the oracle counts its effects, which hold no data
            self.options = {**self.options, "on_erased": "keep"}
        self.members: list[Member] = []
        self.failing: set[str] = set()
        """The streams on whose events the handler raises."""
        self.done: set[bytes] = set()
        """The events that it has handled, or need not handle."""
        self.released: set[bytes] = set()
        """Further events that the cluster may take for handled, until it has seen the table."""
        self.reached: dict[bytes, tuple[int, int]] = {}
        """The places of the events that the table's positions may have passed."""
        self.filters: dict[bytes, Filter] = {}
        """The filter of the member that has handled each event in a batch."""
        self.is_unaccounted = False
        """Whether the table may have passed more than that: it was moved, or used with another cluster."""
        self.positions: list[int] = []
        self.parked: set[tuple[int, int]] = set()
        """The positions and the places of the parked events, as the cluster last reported them."""
        self.database = sqlite3.connect(":memory:")
        self.database.execute("CREATE TABLE effects (key, partition, position)")
        self._table = NotingTable(self.database)

    def start(self, client: Client, wanted: Filter) -> Member:
        turn = next(self._started) % 2
        make = self._read_model if self.has_table and not turn else self._consumer
        is_http = turn == OVER_HTTP.get(self.name)
        consumer = self._http_worker(wanted) if is_http else make(client, wanted)
        self.members.append(Member(wanted, consumer, asyncio.create_task(consumer.run())))
        return self.members[-1]

    def _consumer(self, client: Client, wanted: Filter) -> Consumer:
        options = {**self.options, "table": self._table if self.has_table else None}
        options["on_empty_table"] = "replay"  # a restore can bring back a deleted group

        async def handle_batch(events: list[Event], context: Context) -> None:
            await self._handle_batch(events, context)
            self.filters |= dict.fromkeys(map(key_of, events), wanted)

        handler = handle_batch if "batch" in options else self._handle
        return client.consumer(
            self.name, prefix=wanted.prefix or None, types=wanted.types, retry=Backoff(1), **options
        )(self._typed() if "notices" in options else handler)

    def _read_model(self, client: Client, wanted: Filter) -> Consumer:
        options = {key: value for key, value in self.options.items() if key != "batch"}
        options |= {"table": self._table, "retry": Backoff(1), "on_empty_table": "replay"}
        options |= {"clear": self.clear, "handler_timeout_s": 600}

        @client.read_model(self.name, prefix=wanted.prefix or None, types=wanted.types, **options)
        async def handle(event: Event, connection: sqlite3.Connection) -> None:
            def note() -> None:
                self.done.add(key_of(event))
                self.filters[key_of(event)] = wanted

            for row in self._rows_of([event]):
                connection.execute("INSERT INTO effects VALUES (?, ?, ?)", row)
                self._table.at_commit.append(note)

        return handle

    def _http_worker(self, wanted: Filter) -> HttpWorker:
        options = {key: value for key, value in self.options.items() if key != "concurrency"}
        prefixes = [wanted.prefix] if isinstance(wanted.prefix, str) else wanted.prefix
        selection = {"prefixes": [*filter(None, prefixes)], "types": wanted.types}
        options |= {key: names for key, names in selection.items() if names}
        return HttpWorker(self._urls, self.name, self._handle, attempts=1, lease_ms=3000, **options)

    async def stop(self, *members: Member, abruptly: bool = False) -> None:
        """Stop these members, by default all. The next member meets again whatever error they raise."""
        members = members or tuple(self.members)
        for member in members:
            self.members.remove(member)
            member.task.cancel() if abruptly else member.consumer.stop()
        await asyncio.gather(*[member.task for member in members], return_exceptions=True)

    def effects(self) -> list[tuple[bytes, int, int]]:
        return self.database.execute("SELECT * FROM effects ORDER BY rowid").fetchall()

    def note_move(self, places: dict[bytes, tuple[int, int]]) -> None:
        """Note the events' new places for the oracle. The table's own positions stay as they are, and the
        cluster has no reason to reject them."""
        self.reached, self.is_unaccounted = {key: places[key] for key in self.reached}, False
        with self.database:
            rows = [(position, key) for key, (_, position) in places.items()]
            self.database.executemany("UPDATE effects SET position = ? WHERE key = ?", rows)

    def start_over(self) -> None:
        """Forget all effects and positions, while no member runs."""
        with self.database:
            self.database.execute("DELETE FROM allsource_marks WHERE name = ?", [self.name])
            self.clear(self.database)

    def clear(self, database: sqlite3.Connection) -> None:
        """Forget all effects, in the caller's transaction."""
        database.execute("DELETE FROM effects")
        self.released |= self.done
        self.done, self.reached, self.is_unaccounted = set(), {}, False

    async def _handle(self, event: Event, context: Context) -> None:
        await self._handle_batch([event], context)

    def _rows_of(self, events: list[Event]) -> list[tuple[bytes, int, int]]:
        """The effects of a call, unless it fails."""
        events = [event for event in events if not event.stream.startswith("$")]
        self.reached |= {key_of(event): (event.partition, event.position) for event in events}
        if self.failing & {event.stream for event in events}:
            raise RuntimeError(f"the handler fails on {quotation_of(events[0].data) * (len(events) == 1)}")
        return [(key_of(event), event.partition, event.position) for event in events]

    async def _handle_batch(self, events: list[Event], context: Context) -> None:
        rows = self._rows_of(events)
        if self.has_table:
            with self.database:
                self.database.executemany("INSERT INTO effects VALUES (?, ?, ?)", rows)
                self._table.advance(context)
        self.done |= {key for key, _, _ in rows}

    def _typed(self) -> Any:
        async def handle(recorded: Any, context: Context) -> None:
            await self._handle(recorded.event, context)

        return binary_types().handler(handle)


def binary_types() -> EventTypes[Any]:
    types: EventTypes[Any] = EventTypes()
    for name, encoding in (dict.fromkeys(TYPES, BINARY) | {SNAPSHOT: JSON}).items():
        types.register(name, codec=_Raw(encoding))(type(name, (), {}))
    types.erased(lambda event: None)
    return types


class _Raw:
    """A codec whose values are the bytes themselves."""

    encode = decode = staticmethod(bytes)

    def __init__(self, encoding: int) -> None:
        self.encoding = encoding


@dataclass
class Subscriber:
    """A program that stores its cursor, and resumes from it now and then."""

    cursor: str = ""
    passed: dict[bytes, tuple[int, int]] = field(default_factory=dict)
    """The places of the events that it has read, or was told are deleted."""
