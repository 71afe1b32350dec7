"""Twenty writers with random conditions that run the real client code, and the mutants that they catch.

They write at the same instants, so that a loop iteration of the leader decides several of their appends.
"""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any
from unittest import mock

from allsource.storage.model.partition import tag_of
from allsource.storage.reading import conditions
from allsource.storage.reading.log_view import LogView
from tests.simulation.history import History
from tests.simulation.invariants import Invariants, Violation
from tests.simulation.plan import SECOND, Plan
from tests.simulation.process import ProcessLoop
from tests.simulation.workers import Programs
from tests.simulation.world import World
from tests.support.conditional_writers import TAG, Record, Writer, complaints

if TYPE_CHECKING:
    from tests.simulation.node import SimNode

FIRST_NUMBER = 3_000_000
"""The first client number that these writers use in a history."""
ROUNDS = 8
WORK_MAX = 30
"""Replaces the default, so that many searches take several steps."""


class ConditionalWriters(Programs):
    """The writers of a plan, in one process that never fails."""

    def __init__(
        self, world: World, plan: Plan, nodes: Sequence[SimNode], history: History, invariants: Invariants
    ) -> None:
        super().__init__(world, plan, nodes, history, invariants)
        self._record = Record()
        self._loop = ProcessLoop(world, self._failed)
        self._tasks: list[asyncio.Task[None]] = []

    @contextmanager
    def running(self) -> Iterator[None]:
        """Start the writers, and end them however the run goes."""
        self._tasks = [self._loop.create_task(self._write(n)) for n in range(self.plan.conditional_writers)]
        try:
            with mock.patch.object(conditions, "WORK_MAX", WORK_MAX):
                yield
        finally:
            for task in self._tasks:
                task.cancel()
            self._loop.end()

    async def _write(self, number: int) -> None:
        writer = Writer(
            self.client(FIRST_NUMBER + number, self._loop), self.plan.seed, number, self._record
        )
        period_us = self.plan.duration_us // (ROUNDS + 1)
        for _ in range(ROUNDS):
            await asyncio.sleep((period_us - self.world.now % period_us) / SECOND)
            await writer.write()

    def _failed(self, context: dict[str, Any]) -> None:
        self.invariants.remember("writers go on", f"{context['message']}: {context.get('exception')!r}")

    def are_done(self) -> bool:
        """Whether every writer knows the outcome of all its appends."""
        return all(task.done() for task in self._tasks)

    def judge(self) -> None:
        """Replay the committed log. Raises `Violation`, or a writer's error."""
        for task in self._tasks:
            task.result()
        entries = [entry for log in self.invariants.canonical for entry in log.entries]
        events = [event for entry in entries for event in entry.events() if tag_of(event.stream) == TAG]
        if complaint := next(complaints(self._record, events), ""):
            raise Violation("conditions", complaint)
        self.invariants.counts["conditions that failed"] += len(self._record.rejected)


_forget = LogView.forget


def _forget_all_but_labels(self: LogView) -> None:
    labels, self._labels = self._labels, type(self._labels)(0)
    _forget(self)
    self._labels = labels


def _end_is_conflict(self: conditions.ConditionSearch, store: Any, partition: int, lookups: Any) -> Any:
    found = _in_storage(self, store, partition, lookups)
    return conditions.Matched(found.checked_to, 0) if isinstance(found, conditions.Unfinished) else found


def _end_is_success(self: conditions.ConditionSearch, store: Any, partition: int, lookups: Any) -> Any:
    found = _in_storage(self, store, partition, lookups)
    return None if isinstance(found, conditions.Unfinished) else found


_in_storage = conditions.ConditionSearch.in_storage

CONDITION_MUTANTS = {
    "condition-ignores-unwritten": (
        "A condition does not see the appends that are decided but not written",
        lambda: mock.patch.object(LogView, "_first_unwritten", return_value=None),
    ),
    "condition-stale-labels": (
        "A label's newest number is remembered over a change of leadership",
        lambda: mock.patch.object(LogView, "forget", _forget_all_but_labels),
    ),
    "condition-bound-conflicts": (
        "A search that reaches its bound rejects the append",
        lambda: mock.patch.object(conditions.ConditionSearch, "in_storage", _end_is_conflict),
    ),
    "condition-bound-passes": (
        "A search that reaches its bound accepts the append",
        lambda: mock.patch.object(conditions.ConditionSearch, "in_storage", _end_is_success),
    ),
}
"""By name: what is broken, and how to break it temporarily."""
