"""Writers that react to each other's events, and ordered readers that must deliver causes first.

All of them run the real client code. A writer notes what it had read or written before each append: those
events are the causes. Each delivery is checked at once, and at the end the subscriber must have every
committed event. The subscriber's process is killed now and then, and its successor resumes from the cursor.

Requests take random times to arrive, so that the reads of one round see the partitions at different times.
"""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from itertools import count
from random import Random
from typing import TYPE_CHECKING, Any

from allsource.client import Client, Event, NewEvent, OutcomeUnknown, Unavailable
from tests.simulation.history import History
from tests.simulation.invariants import Invariants
from tests.simulation.plan import SECOND, Plan, stream_of
from tests.simulation.workers import Process, Programs
from tests.simulation.world import World

if TYPE_CHECKING:
    from tests.simulation.node import SimNode

FIRST_NUMBER = 2_000_000
"""The first client number that these processes use in a history."""
APPENDS_IN_BURST, BURSTS = 6, 5
SLOW_US = 30_000
"""How long a reader's request may take to arrive: several commits."""


class CausalLoad(Programs):
    """The writers and the ordered readers of a run."""

    def __init__(
        self, world: World, plan: Plan, nodes: Sequence[SimNode], history: History, invariants: Invariants
    ) -> None:
        super().__init__(world, plan, nodes, history, invariants)
        self._random = Random(f"causes {plan.seed}")
        self._numbers = count(FIRST_NUMBER)
        self._causes: dict[bytes, list[bytes]] = {}
        self._delivered: set[bytes] = set()
        """What the subscriber has received, in all its lives."""
        self._cursor = ""
        self._processes: list[Process] = []
        self._is_over = False

    def start(self) -> None:
        """Start the writers, the subscriber, and a process that scans."""
        for _ in range(self.plan.reacting_writers):
            self._processes.append(Process(self, next(self._numbers), self._write))
        self._start_reader(self._scan)
        self._replace_subscriber(None)

    def _start_reader(self, main: Callable[[Client], Coroutine[Any, Any, None]]) -> Process:
        process = Process(self, next(self._numbers), main)
        process.calls.delay_us = lambda: self._random.choice((0, self._random.randrange(SLOW_US)))
        self._processes.append(process)
        return process

    def _replace_subscriber(self, previous: Process | None) -> None:
        if self._is_over:
            return
        if previous is not None:
            previous.kill()
        process = self._start_reader(self._subscribe)
        if self.world.now < self.plan.duration_us:
            self.world.after(
                self._random.randrange(self.plan.duration_us), self._replace_subscriber, process
            )

    def missing(self) -> int:
        """How many committed events the subscriber has not received."""
        committed = sum([log.position - 1 for log in self.invariants.canonical[: self.plan.partitions]])
        return committed - len(self._delivered)

    def end(self) -> None:
        """Kill all processes."""
        self._is_over = True
        for process in self._processes:
            process.kill()

    # -- the programs

    async def _write(self, client: Client) -> None:
        random, plan, seen = self._random, self.plan, []
        for _ in range(BURSTS):
            await asyncio.sleep(random.uniform(0, 2 * plan.duration_us / SECOND / BURSTS))
            for _ in range(APPENDS_IN_BURST):
                with suppress(Unavailable, OutcomeUnknown):
                    if random.random() < 0.5:
                        seen += [event.id for event in await self._read_newest(client)]
                    event = NewEvent("E", b"1", id=random.randbytes(16))
                    self._causes[event.id] = list(seen)
                    stream = stream_of(
                        random.randrange(plan.partitions), plan.load.streams, plan.partitions
                    )
                    await client.append(stream, event)
                    seen.append(event.id)
        await asyncio.Event().wait()

    async def _read_newest(self, client: Client) -> list[Event]:
        partition = self._random.randrange(self.plan.partitions)
        consistency = self._random.choice(("local", "linearizable"))
        return (
            await client.read_partition(partition, limit=2, backward=True, consistency=consistency)
        ).events

    async def _subscribe(self, client: Client) -> None:
        async with client.subscribe(ordered=True, after=self._cursor) as events:
            async for event in events:
                self._check(event, self._delivered)
                self._cursor = events.cursor

    async def _scan(self, client: Client) -> None:
        """Each scan has every event that the subscriber had when it began."""
        while True:
            await asyncio.sleep(self._random.uniform(0, self.plan.duration_us / SECOND / 2))
            before, delivered = set(self._delivered), set()
            with suppress(Unavailable):
                async for event in client.scan(ordered=True, page=self._random.choice((5, 20, 1000))):
                    self._check(event, delivered)
                if lost := before - delivered:
                    self.invariants.remember(
                        "an ordered scan misses nothing", f"it lacks {len(lost)} events"
                    )

    def _check(self, event: Event, delivered: set[bytes]) -> None:
        place = f"position {event.position} of partition {event.partition}"
        if event.id in delivered:
            self.invariants.remember("an ordered reader delivers once", f"{place} comes again")
        if not delivered.issuperset(self._causes.get(event.id, ())):
            self.invariants.remember(
                "causes come before effects", f"{place} comes before one of its causes"
            )
        delivered.add(event.id)
