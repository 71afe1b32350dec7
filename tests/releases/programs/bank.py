"""An application written against release 0.6, with aggregates, idempotency keys, contexts and causes.

The release runs `main`, and the tests repeat its steps on today's code. Both import this module by its full
name, because the names of the snapshot streams include it.
"""

import asyncio
import json
from dataclasses import dataclass
from datetime import UTC, datetime
from uuid import UUID, uuid5

import allsource
from allsource import Client, NewEvent, Timer, open_repository
from allsource.typed import Aggregate, Decision, EventTypes, Typed

PAST, FUTURE = datetime(2000, 1, 1, tzinfo=UTC), datetime(3000, 1, 1, tzinfo=UTC)
ACCOUNTS = ("account-1", "account-{anna}")
"""The name of a tagged stream's snapshot stream is a hash."""
SCOPED_ACCOUNT = "branch-1"
"""The account of a user whose grants cover only `branch-*`."""
AMOUNTS = (1, 2, 4, 8, 16, 32, 64)

types = EventTypes()


@types.register("Booked")
@dataclass(frozen=True)
class Booked:
    amount: int


@dataclass(frozen=True)
class Account:
    balance: int = 0

    def after(self, event):
        return Account(self.balance + event.amount)


@dataclass
class Statement:
    """Release 0.6 stores a wrong snapshot of it, without the attribute that is no field."""

    lines: int = 0

    def __post_init__(self):
        self.total = 0

    def after(self, event):
        self.lines += 1
        self.total += event.amount
        return self


def aggregate(store, state=Account):
    return Aggregate(Typed(store, types), state, state.after, schema_version=1, every=3)


def summary(result):
    return [result.partition, result.first_position, *map(list, result.streams)]


async def run_commands(store, stream):
    """Book `AMOUNTS` in four commands with keys. Returns their results."""
    reminder = Timer("remind", FUTURE, NewEvent.json("Due"))
    decisions = {
        "one event": Booked(1),
        "several events": [Booked(2), Booked(4), Booked(8)],
        'schlüssel "3"': Decision(Booked(16), labels=["customer:7"], timers=[reminder], metadata={"n": 3}),
    }
    accounts = aggregate(store)
    results = [
        await accounts.update(stream, lambda _, decided=decided: decided, key=key)
        for key, decided in decisions.items()
    ]
    with allsource.context(metadata={"actor": "ada"}, labels=["branch:1"]):
        results.append(
            await accounts.update(stream, lambda _: [Booked(32), Booked(64)], key="in a context")
        )
    return results


async def place_order(store, actor):
    """Append two events and set three timers in a context."""

    def event(number, type, metadata=None):
        return NewEvent.json(type, number, metadata, id=UUID(int=number))

    events = [event(1, "Placed"), event(2, "Noted", {"source": "shop"})]
    timers = [
        Timer("fired", PAST, event(3, "Due")),
        Timer("cancelled", FUTURE, event(4, "Due")),
        Timer("pending", FUTURE, event(5, "Due"), ["urgent"]),
    ]
    with allsource.context(metadata={"actor": actor}, labels=[f"actor:{actor}"]):
        return await store.append("order-1", events, labels=["customer:7"], timers=timers)


async def bill(address, secret, group):
    """Let a handler with causation append an event and set timers for the order. Returns the results."""
    results = []
    async with Client(address, secret=secret, timeout_s=60, causation=True) as client:

        @client.consumer(group, types=["Placed"])
        async def handler(event, context):
            def effect(type):
                return NewEvent.json(type, id=uuid5(event.uuid, type))

            timers = [Timer("dun", FUTURE, effect("Dunned"))]
            results.append(await client.append("invoice-1", effect("Billed"), timers=timers))
            await client.append("invoice-1", [], timers=[Timer("expire", FUTURE, effect("Expired"))])
            handler.stop()

        await handler.run()
    return results


def row(event):
    return [field.hex() if isinstance(field, bytes) else field for field in (*event, list(event.labels))]


async def events_of(store, stream):
    if isinstance(store, Client):
        return [event async for event in store.stream(stream)]
    return await store.read_stream(stream, limit=None)


async def contents(store):
    """The events and the pending timers of all streams but the system's."""
    streams = [info.stream for info in await store.list_streams(limit=None) if info.stream[0] != "$"]
    return {
        stream: {
            "events": [row(event) for event in await events_of(store, stream)],
            "timers": [
                [timer.name, timer.due.isoformat(), list(timer.labels), *timer_event(timer.event)]
                for timer in await store.timers(stream)
            ],
        }
        for stream in streams
    }


def timer_event(event):
    return event.id.hex(), event.type, event.data.decode(), event.metadata.decode()


async def fill_account(store, stream):
    """Returns the commands' results, and the name of the snapshot stream."""
    results = await run_commands(store, stream)
    accounts = aggregate(store)
    await accounts.load(stream)
    await accounts.update(stream, lambda _: Decision([], cancel_timers=["remind"]))
    return {"results": list(map(summary, results)), "snapshots": accounts.stream_of(stream)}


async def fill(url, address="", secret="", token="", connect=open_repository):
    async with connect(url) as store, asyncio.timeout(120):
        found = {"accounts": {stream: await fill_account(store, stream) for stream in ACCOUNTS}}
        statements = aggregate(store, Statement)
        await Typed(store, types).append("statement-1", list(map(Booked, AMOUNTS)))
        if allsource.__version__ == "0.6.0":
            await statements.take("statement-1")
            assert (await statements.load("statement-1")).state.total == 0, "the snapshot is wrong"

        found["order"] = summary(await place_order(store, "ada"))
        await store.append("order-1", [], cancel_timers=["cancelled"])
        async with store.subscribe(stream="order-1") as events:
            async for event in events:
                if event.type == "Due":
                    break

        if address:
            async with Client(address, secret=token, timeout_s=60) as client:
                found["accounts"][SCOPED_ACCOUNT] = await fill_account(client, SCOPED_ACCOUNT)
            (billed,) = await bill(address, secret, "billing")
            found["invoice"] = summary(billed)
            await store.append("invoice-1", [], cancel_timers=["dun"])
        return {**found, "contents": await contents(store)}


def main(*arguments):
    """Fill a store, and print as JSON what the release has read from it. A node also needs its address, its
    client secret, and the token of the user with `SCOPED_ACCOUNT`."""
    print(json.dumps(asyncio.run(fill(*arguments))))


def on_database(url):
    """Like `main`, through a client of one database."""
    print(json.dumps(asyncio.run(fill(url, connect=Client))))
