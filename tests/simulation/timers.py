"""Writers that set, cancel and replace timers, the nodes' real code that fires them, and its mutants.

Each writer answers its timeout at about the time at which that fires. The nodes' wall clocks are ahead by
different amounts. The true time stands for the cluster's clock, by which timers fire.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any
from unittest import mock

from allsource.client import NewEvent, OutcomeUnknown, Overloaded, Timer, TimerFired, Unavailable
from allsource.cluster.protocol.requests import AppendRequest
from allsource.node.replica import timers as node_timers
from allsource.node.requests.background import Background
from allsource.storage.model import timers
from allsource.storage.model.deletion.retention import StoredPolicies
from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names.namespaces import NO_NAMESPACES, Namespace, Namespaces
from allsource.storage.model.timer_rules import timed_append
from allsource.storage.model.timer_state import timer_records, timer_updates
from allsource.storage.reading import timers as reading
from allsource.storage.reading.log_view import LogView
from tests.simulation.calls import operation_of
from tests.simulation.history import History
from tests.simulation.invariants import Invariants, Violation
from tests.simulation.node_code import NodeCode, handler_of
from tests.simulation.node_log import NodeLog
from tests.simulation.plan import SECOND, Plan
from tests.simulation.process import ProcessLoop
from tests.simulation.workers import Programs
from tests.simulation.world import World

if TYPE_CHECKING:
    from tests.simulation.node import SimNode


FIRST_NUMBER = 4_000_000
"""The first client number that these writers use in a history."""
ROUNDS = 6
POLL_US = 20_000
STALE_MAX = 4
"""Replaces the default, so that leaders store the start of the queue within a run."""
TEAMS = Namespaces(Namespace(f"team-{number}", (f"timed-{number}-",)) for number in range(2))
"""The namespaces in half of the runs. Further writers are outside them."""


class TimedOrders(Programs):
    """The writers of a plan, in one process that never fails, and the firing on every node."""

    def __init__(
        self, world: World, plan: Plan, nodes: Sequence[SimNode], history: History, invariants: Invariants
    ) -> None:
        super().__init__(world, plan, nodes, history, invariants)
        self._loop = ProcessLoop(world, lambda context: self.exception(repr(context)))
        self._writers: list[asyncio.Task[None]] = []
        self._expected: dict[str, list[str]] = {}
        """The types of each stream's events, sorted."""

    @contextmanager
    def running(self) -> Iterator[None]:
        """Start the writers and the firing, and end them however the run goes."""
        self._writers = [self._loop.create_task(self._write(n)) for n in range(self.plan.timed_writers)]
        firing = [self._loop.create_task(self._fire(node)) for node in self._nodes if self._writers]
        try:
            with (
                mock.patch.object(timers, "new_event_id", partial(Random(self.plan.seed).randbytes, 16)),
                mock.patch.object(reading, "STALE_MAX", STALE_MAX),
                mock.patch.object(node_timers, "PAUSE_US", 5 * POLL_US),
            ):
                yield
        finally:
            for task in (*self._writers, *firing):
                task.cancel()
            self._loop.end()

    # -- the nodes

    async def _fire(self, node: SimNode) -> None:
        while True:
            await asyncio.sleep(POLL_US / SECOND)
            if not node.alive:
                continue
            handler, hosted = handler_of(node), dict[int, object](node.core.groups)
            fired = self._timers_of(node, handler, hosted)
            handler.on_death = hosted.clear
            try:
                while hosted:
                    if not node.paused:
                        fired.poll()
                    await asyncio.sleep(POLL_US / SECOND)
            finally:
                fired.stop()

    def _timers_of(self, node: SimNode, handler: NodeCode, hosted: dict[int, object]) -> node_timers.Timers:
        def submit(request: AppendRequest, **options: Any) -> None:
            streams = [part.stream for part in request.parts]
            partition = partition_of(streams[0], self.plan.partitions) if streams else request.partition
            self._history.appends.append(operation_of(request, FIRST_NUMBER - 1, partition, self.world.now))
            options["timeout_ms"] = max(1, self.plan.load.timeout_us // 1000)  # a forward can be lost
            if hosted:
                node.do(partial(handler.submit_system, request, **options))

        assert node.driver is not None
        return node_timers.Timers(
            NodeLog(node),  # type: ignore[arg-type]  # it has the part of `Storage` that is used
            node.driver.replica,
            hosted,
            submit,  # type: ignore[arg-type]  # only appends are submitted
            mock.Mock(policies=mock.AsyncMock(return_value=StoredPolicies())),
            self.plan.limits_of(node.number),
            background=Background(NodeLog(node)),  # type: ignore[arg-type]
            quarantine=lambda _, damage: self.exception(damage.message),
            namespaces=lambda: TEAMS if self.plan.seed % 2 else NO_NAMESPACES,
            clocks=node_timers.TimerClocks(node.clock, lambda: self.world.now, lambda: self.world.now),
            log=mock.Mock(exception=self.exception),
        )

    def exception(self, what: str, **fields: Any) -> None:
        """Report an unexpected error."""
        self.invariants.remember("timers go on", f"{what} {fields}: {sys.exception()!r}")

    # -- the writers

    async def _write(self, number: int) -> None:
        client, random = (
            self.client(FIRST_NUMBER + number, self._loop),
            Random(f"{self.plan.seed} {number}"),
        )
        streams = [f"timed-{number}-{round_}" for round_ in range(ROUNDS)]
        period_s = self.plan.duration_us / SECOND / ROUNDS

        def timer(name: str, event_type: str) -> Timer:
            delay_s = random.uniform(0, period_s)
            earliest_us = self.world.now + int(delay_s * SECOND) - 1
            return Timer(name, timedelta(seconds=delay_s), NewEvent.json(event_type, earliest_us))

        for stream in streams:
            append, both = partial(client.append, stream), [timer("t", "TimedOut"), timer("r", "Reminded")]
            await _until_known(partial(append, NewEvent.json("Placed", 0), timers=both))
            pending = await _until_known(partial(client.timers, stream))
            due_us = next((each.due_us for each in pending if each.name == "t"), 0)
            await asyncio.sleep(max(0, due_us - self.world.now + random.randrange(POLL_US)) / SECOND)
            outcome = random.choice(("Paid", "Extended"))
            events = [NewEvent.json(outcome, 0)] if outcome == "Paid" else []
            again = [] if events else [timer("t", outcome)]
            try:
                await _until_known(partial(append, events, cancel_timers=["t"], timers=again))
            except TimerFired:
                outcome = "TimedOut"
            self._expected[stream] = sorted(["Placed", "Reminded", outcome])
            self.invariants.counts[f"timed orders: {outcome}"] += 1
        for stream in streams:
            while await _until_known(partial(client.timers, stream)):  # noqa: ASYNC110
                await asyncio.sleep(POLL_US / SECOND)

    def are_done(self) -> bool:
        """Whether every writer knows its outcomes, and no timer is pending."""
        return all(task.done() for task in self._writers)

    def judge(self) -> None:
        """Compare the committed log with what the writers were told. Raises `Violation`, or their
        errors."""
        for task in self._writers:
            task.result()
        sent_us = {
            event_id: operation.invoked
            for operation in reversed(self._history.appends)
            for intent in operation.intents
            for event_id in intent.ids
        }
        stored: dict[str, list[str]] = {stream: [] for stream in self._expected}
        for entry in (entry for log in self.invariants.canonical for entry in log.entries):
            for event in (event for event in entry.events() if event.stream in stored):
                stored[event.stream].append(event.type)
                if min(sent_us[event.id], event.timestamp_us) < event.json():
                    raise Violation("rule 46, never early", f"{event} was sent at {sent_us[event.id]}")
        for stream, expected in self._expected.items():
            if sorted(stored[stream]) != expected:
                raise Violation("rule 46, one outcome", f"{stream} has {stored[stream]}, not {expected}")


async def _until_known[T](call: Callable[[], Awaitable[T]]) -> T:
    while True:
        try:
            return await call()
        except OutcomeUnknown, Overloaded, Unavailable:
            await asyncio.sleep(POLL_US / SECOND)


def _stored_timers(self: LogView, stream: str) -> Any:
    return reading.timers_at(self._indexes, self.partition, stream)


def _fires_anyway(before: timer_records.StreamTimers, ids: Any) -> Any:
    pending = ids & {timer.event[0] for timer in before.pending}
    return _fired(before, pending) if pending else before


def _forgets_firings(before: timer_records.StreamTimers, names: Any) -> Any:
    after = _cancelled(before, names)
    return before if isinstance(after, TimerFired) else after


def _fires_all(self: timed_append.DueStream, now_us: int, limits: Any) -> AppendRequest:
    return _firing(self, reading.NEVER, limits)._replace(after_us=0)


_fired, _cancelled, _firing = timer_updates.fired, timer_updates.cancelled, timed_append.DueStream.firing

TIMER_MUTANTS = {
    "timer-ignores-unwritten": (
        "A change of timers does not see the appends that are decided but not written",
        lambda: mock.patch.object(LogView, "timers", _stored_timers),
    ),
    "rule-46-fires-cancelled": (
        "A firing is accepted although its timer is no longer pending",
        lambda: mock.patch.object(timer_updates, "fired", _fires_anyway),
    ),
    "rule-46-cancels-fired": (
        "The cancellation of a timer that has fired succeeds",
        lambda: mock.patch.object(timer_updates, "cancelled", _forgets_firings),
    ),
    "timer-fires-early": (
        "All timers of a stream fire when the first is due",
        lambda: mock.patch.object(timed_append.DueStream, "firing", _fires_all),
    ),
}
"""By name: what is broken, and how to break it temporarily."""
