"""Members of a consumer group that run the real client code. They join, leave, die and are paused.

Each handler call is checked at once: each stream is handled in order, and no event starts while an earlier
event of its stream is waiting. Some events fail until they are repaired, and some kill the process that
handles them. At the end all events are repaired, and every committed event must have been handled.

The members have their own random generator, so no other draws depend on them.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import count
from random import Random
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any
from unittest import mock

import allsource.client.consuming.claim as claim_module
import allsource.client.consuming.consumer as consumer_module
import allsource.client.consuming.parking as parking_module
import allsource.cluster.consumer_groups.coordinator as coordinator_module
import allsource.common.subscriptions.subscription as subscription_module
import allsource.storage.model.events as events_module
from allsource.client import Client
from allsource.client.consuming import attempts, outages
from allsource.client.consuming.consumer import Consumer
from allsource.client.consuming.isolation import Isolation
from allsource.client.consuming.options import Backoff, Context
from allsource.storage.model.clock import HybridClock
from allsource.storage.model.events import Event
from allsource.storage.model.partition import SYSTEM_PREFIX
from tests.simulation.calls import Calls
from tests.simulation.history import History
from tests.simulation.invariants import CommittedLog, Invariants
from tests.simulation.plan import SECOND, Plan
from tests.simulation.process import ProcessLoop
from tests.simulation.world import World

if TYPE_CHECKING:
    from tests.simulation.node import SimNode

GROUP = "workers"
QUICKER = 10
"""The heartbeat interval and the member timeout are this many times shorter than in production."""
GIVEN_UP_US = coordinator_module.SESSION_US // QUICKER
STALE_LINKS_MAX = 1
"""Replaces the default of 1000, so that the record of parked events is rewritten within a run."""
FIRST_NUMBER = 1_000_000
"""The first client number that these processes use in a history."""


class NotRepairedYet(Exception):
    """Raised by a handler until its event is repaired."""


class Programs:
    """Processes that run the real client code against the simulated nodes."""

    def __init__(
        self, world: World, plan: Plan, nodes: Sequence[SimNode], history: History, invariants: Invariants
    ) -> None:
        self.world = world
        self.plan = plan
        self.invariants = invariants
        self._nodes = nodes
        self._history = history

    def client(self, number: int, loop: ProcessLoop) -> Client:
        """A client of a process."""
        client = Client(
            "127.0.0.1:1",
            secret="simulated",
            compression=False,
            timeout_s=self.plan.load.timeout_us / SECOND,
        )
        client._clock = HybridClock(loop.time)
        calls = Calls(number, self.world, self.plan, self._nodes, self._history, loop, client)
        client._dispatcher = calls  # type: ignore[assignment]
        return client


class WorkGroup(Programs):
    """The simulated consumer group: starts its members, injects faults, and checks their handler calls."""

    def __init__(
        self,
        world: World,
        plan: Plan,
        nodes: Sequence[SimNode],
        history: History,
        invariants: Invariants,
    ) -> None:
        super().__init__(world, plan, nodes, history, invariants)
        self.random = Random(f"workers {plan.seed}")
        self.concurrency = self.random.choice((1, 1, 3))
        self.is_mended = False
        self._canonical: Sequence[CommittedLog] = invariants.canonical
        self._numbers = count(FIRST_NUMBER)
        self._handled: dict[str, int] = {}
        """Of each stream, up to which version everything was handled."""
        self._workers: list[Worker] = []
        self._operator: Process | None = None
        self._is_calm = False
        self._is_over = False

    def start(self) -> None:
        """Start the members and schedule their faults."""
        for _ in range(self.plan.workers):
            self.world.after(self.random.randrange(SECOND), self.employ)
        self._plan_trouble()

    def employ(self) -> None:
        """Add a member."""
        if not self._is_over:
            self._workers.append(Worker(self, next(self._numbers)))

    # -- what may go wrong with members

    def _plan_trouble(self) -> None:
        self.world.after(self.random.randrange(2 * GIVEN_UP_US), self._trouble)

    def _trouble(self) -> None:
        if self._is_calm:
            return
        living = [worker for worker in self._workers if not worker.is_gone]
        if living:
            worker = self.random.choice(living)
            trouble = self.random.choice(("kill", "pause", "pause", "leave"))
            self.world.tell(f"-- {worker}: {trouble}")
            match trouble:
                case "kill":
                    worker.kill()
                case "pause":
                    worker.loop.pause()
                    self.world.after(self.random.randrange(3 * GIVEN_UP_US), worker.loop.resume)
                case "leave":
                    worker.consumer.stop()
        self._plan_trouble()

    def replace(self, worker: Worker) -> None:
        """Replace a member that has exited."""
        self._workers.remove(worker)
        self.world.after(self.random.randrange(GIVEN_UP_US), self.employ)

    # -- what handlers do

    def begins(self, event: Event) -> None:
        """A handler is called. Its event must be the next of its stream, or one that was handled."""
        handled = self._handled.get(event.stream, 0)
        if event.version > handled + 1:
            self.invariants.remember(
                "a stream is handled in order",
                f"event {event.version} of {event.stream} is begun, and {handled + 1} was not handled",
            )

    def ends(self, event: Event) -> None:
        """It has handled the event."""
        self._handled[event.stream] = max(self._handled.get(event.stream, 0), event.version)

    def is_broken(self, event: Event) -> bool:
        """Whether handlers fail on this event."""
        return not self.is_mended and event.id[-1] % 8 == 1

    def is_deadly(self, event: Event) -> bool:
        """Whether this event kills the process that handles it."""
        return not self.is_mended and event.id[-1] % 64 == 2

    # -- the end

    def calm_down(self) -> None:
        """Stop injecting faults into members."""
        self._is_calm = True
        for worker in self._workers:
            worker.loop.resume()

    def mend(self) -> None:
        """Make every event succeed from now on, and retry the parked events."""
        self.is_mended = True
        self._operator = Process(self, next(self._numbers), self._replay)

    async def _replay(self, client: Client) -> None:
        group = client.group(GROUP)
        while not self._is_over:
            await group.replay()
            await asyncio.sleep(1 / QUICKER)

    def missing(self) -> list[str]:
        """Streams with committed events that have not been handled."""
        return [
            f"{stream} at {self._handled.get(stream, 0)} of {version}"
            for canonical in self._canonical
            for stream, version in canonical.versions.items()
            if not stream.startswith(SYSTEM_PREFIX) and self._handled.get(stream, 0) < version
        ]

    def dismiss(self) -> None:
        """Stop all members gracefully."""
        self._is_over = True
        if self._operator is not None:
            self._operator.kill()
        for worker in self._workers:
            worker.consumer.stop()

    def end(self) -> None:
        """The run is over, however it went."""
        self.dismiss()
        for worker in list(self._workers):
            worker.kill()

    def is_gone(self) -> bool:
        """Whether all members have exited."""
        return not self._workers


class Process:
    """A process that runs one coroutine with a client of its own."""

    def __init__(
        self, group: Programs, number: int, main: Callable[[Client], Coroutine[Any, Any, None]]
    ) -> None:
        self.group = group
        self.is_gone = False
        self.loop = ProcessLoop(group.world, self._failed)
        self._client = group.client(number, self.loop)
        self._main = self.loop.create_task(main(self._client))
        self._main.add_done_callback(self._ended)

    def kill(self) -> None:
        """SIGKILL: nothing that the process does from now on has any effect, even while its coroutines
        unwind."""
        if not self.is_gone:
            self.is_gone = True
            self.calls.close()
            self._main.cancel()
            self.loop.end()

    @property
    def calls(self) -> Calls:
        """The dispatcher of its client."""
        calls = self._client._dispatcher
        assert isinstance(calls, Calls)
        return calls

    def _ended(self, main: asyncio.Task[None]) -> None:
        if not self.is_gone:
            self.is_gone = True
            self.calls.close()
            if main.cancelled() or main.exception() is not None:
                self._failed(
                    {"message": "it ended", "exception": None if main.cancelled() else main.exception()}
                )

    def _failed(self, context: dict[str, Any]) -> None:
        if not self.is_gone:
            self.group.invariants.remember(
                "members go on", f"{context['message']}: {context.get('exception')!r}"
            )


class Worker(Process):
    """A member of the group."""

    group: WorkGroup

    def __init__(self, group: WorkGroup, number: int) -> None:
        self._random = Random(f"worker {group.plan.seed} {number}")
        self._name = f"w{number - FIRST_NUMBER}"
        self.consumer: Consumer[Any]
        super().__init__(group, number, self._work)

    def _work(self, client: Client) -> Coroutine[Any, Any, None]:
        retry = Backoff(attempts=2, first_s=0.01)
        consumer = client.consumer(GROUP, concurrency=self.group.concurrency, retry=retry, poison="park")(
            self._handle
        )
        consumer.member = self._name
        consumer._access = consumer._access._replace(isolation=Isolation())  # one for each process
        self.consumer = consumer
        return consumer.run()

    def __str__(self) -> str:
        return self._name

    def _ended(self, main: asyncio.Task[None]) -> None:
        super()._ended(main)
        self.group.world.tell(f"-- {self} is gone")
        self.group.replace(self)

    async def _handle(self, event: Event, context: Context) -> None:
        if self.group.world.trace:
            self.group.world.tell(f"{self._name} handles {event.version} of {event.stream}, {context}")
        self.group.begins(event)
        if self.group.is_deadly(event):
            self.group.world.after(0, self.kill)
            await asyncio.Event().wait()
        await asyncio.sleep(self._random.choice((0, 0, 0, 0.001, 0.01, 0.1)))
        if self.group.is_broken(event):
            raise NotRepairedYet
        self.group.ends(event)


@contextmanager
def in_virtual_time(seed: int) -> Iterator[None]:
    """Replace the real randomness, heartbeat timing and logging of the client and the coordinator."""
    ids = Random(f"ids {seed}")

    def new_event_id() -> bytes:
        return ids.randbytes(16)

    with (
        mock.patch.object(events_module, "new_event_id", new_event_id),
        mock.patch.object(subscription_module, "random", Random(f"subscriptions {seed}")),
        mock.patch.object(claim_module, "random", Random(f"claims {seed}")),
        mock.patch.object(outages, "_jitter", Random(f"repeats {seed}").random),
        # A retry subtracts the real time since its failure from its delay.
        mock.patch.object(attempts, "time", SimpleNamespace(monotonic=partial(float, time.monotonic()))),
        mock.patch.object(consumer_module, "BEAT_S", consumer_module.BEAT_S / QUICKER),
        mock.patch.object(parking_module, "STALE_LINKS_MAX", STALE_LINKS_MAX),
        mock.patch.object(coordinator_module, "SESSION_US", GIVEN_UP_US),
        mock.patch.object(coordinator_module, "SETTLING_US", coordinator_module.SETTLING_US // QUICKER),
        mock.patch.object(logging.getLogger("allsource.consumer"), "disabled", True),
        mock.patch.object(logging.getLogger("allsource.reader"), "disabled", True),
    ):
        yield
