"""The workloads of `database`, once for a client and once for the `eventsourcing` library."""

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import islice
from typing import Any
from uuid import UUID, uuid4

from eventsourcing.application import Application
from eventsourcing.domain import Aggregate, event
from eventsourcing.projection import ApplicationSubscription

from allsource import typed
from allsource.client import Client, Context, Event, NewEvent
from allsource.outbox import Relay
from scripts.benchmarks.shared import child, until_stopped

CALLERS = 16
COMMAND_CALLERS = (1, CALLERS, 64)
DRAIN_S = 120
SHORT_EVENTS = 20
"""A stream is replaced at this length, so a command reads about half as many."""
BURST_EVENTS = 128
"""A worker handles these before it is ready, so that the start of its groups is not measured."""

Deliveries = list[tuple[str, float, float]]
"""For each delivery: the stream, the monotonic time that all processes share, and the worker's CPU time."""


types: typed.EventTypes[Booked] = typed.EventTypes()


@types.register("Booked")
@dataclass(frozen=True)
class Booked:
    amount: int


@dataclass(frozen=True)
class Balance:
    amount: int = 0

    def after(self, event: Booked) -> Balance:
        return Balance(self.amount + event.amount)

    def book(self) -> Booked:
        return Booked(-1 if self.amount else 1)


class ClientSide:
    def __init__(self, client: Client, address: str, secret: str | None = None) -> None:
        self._client, self._login = client, (address, secret)

    async def commands(self, end: float) -> list[float]:
        """Run one command after another until `end`, and return when each one ended."""
        events, name, ended = typed.Typed(self._client, types), uuid4(), []
        balances = typed.Aggregate(events, Balance, Balance.after, schema_version=1)
        while time.monotonic() < end:
            await balances.update(f"{name}-{len(ended) // SHORT_EVENTS}", Balance.book)
            ended.append(time.monotonic())
        return ended

    async def append(self) -> tuple[str, float]:
        """Begin a stream. Returns its name, and when the append began."""
        stream, began = str(uuid4()), time.monotonic()
        await self._client.append(stream, NewEvent.json("Booked", {"amount": 1}), "no_stream")
        return stream, began

    def handler(self, events: int, groups: int = 1) -> Any:
        """A `child` whose result has its deliveries of the next `events`."""
        return child(worker, *self._login, events, groups)


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(DRAIN_S):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def worker(
    address: str, secret: str | None, events: int, groups: int = 1, relay: bool = False
) -> Deliveries:
    handled: Deliveries = []

    async def handle(event: Event, context: Context) -> None:
        handled.append((event.stream, time.monotonic(), time.process_time()))

    async with Client(address, secret=secret) as client, asyncio.TaskGroup() as tasks:
        members = [client.consumer(uuid4().hex, start="end")(handle) for _ in range(groups)]
        jobs = [*members, Relay(client, address)] if relay else members
        for job in jobs:
            tasks.create_task(job.run())
        await until(lambda: all(member.partitions for member in members))
        for _ in range(BURST_EVENTS // CALLERS):
            await asyncio.gather(*[ClientSide(client, address).append() for _ in range(CALLERS)])
        await until(lambda: len(handled) >= groups * BURST_EVENTS)
        await until_stopped()
        await until(lambda: len(handled) >= groups * (BURST_EVENTS + events))
        await until(lambda: len({stream for stream, _, _ in handled}) == BURST_EVENTS + events)
        for job in jobs:
            job.stop()
    return handled


class Account(Aggregate):
    balance = 0

    @event("Booked")
    def book(self, amount: int) -> None:
        self.balance += amount


def application(host: str) -> Application[UUID]:
    login = {f"POSTGRES_{name}": "postgres" for name in ("DBNAME", "USER", "PASSWORD")}
    return Application({"PERSISTENCE_MODULE": "eventsourcing.postgres", "POSTGRES_HOST": host, **login})


def book_until(source: Application[UUID], end: float) -> list[float]:
    """`ClientSide.commands` with the library."""
    ended: list[float] = []
    while time.monotonic() < end:
        if len(ended) % SHORT_EVENTS == 0:
            account = Account()
        else:
            account = source.repository.get(account.id)
            account.book(-1 if account.balance else 1)
        source.save(account)
        ended.append(time.monotonic())
    return ended


class LibrarySide:
    """Like `ClientSide`. The library blocks, so each caller has a thread, in which it is also timed."""

    def __init__(self, host: str) -> None:
        self._host, self._application = host, application(host)
        self._threads = ThreadPoolExecutor(max(COMMAND_CALLERS))

    async def commands(self, end: float) -> list[float]:
        return await asyncio.wrap_future(self._threads.submit(book_until, self._application, end))

    async def append(self) -> tuple[str, float]:
        return await asyncio.wrap_future(self._threads.submit(self._append))

    def _append(self) -> tuple[str, float]:
        began, account = time.monotonic(), Account()
        self._application.save(account)
        return str(account.id), began

    def handler(self, events: int) -> Any:
        return child(subscriber, self._host, events)

    def close(self) -> None:
        self._threads.shutdown()
        self._application.close()


async def subscriber(host: str, events: int) -> Deliveries:
    source = application(host)
    with ApplicationSubscription(source, gt=source.recorder.max_notification_id()) as subscription:
        stopped = until_stopped()
        handled = [
            (str(each.originator_id), time.monotonic(), time.process_time())
            for each, _ in islice(subscription, events)
        ]
    await stopped
    return handled
