"""The loop of `Aggregate.update` and `Typed.update`: load, decide, append, and retry after a conflict."""

import inspect
import random
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass, replace
from typing import Any

from allsource.storage.model.answers import AppendResult
from allsource.storage.model.arguments import describe_value, whole_number
from allsource.storage.model.backoff import backoff_s
from allsource.storage.model.errors import (
    ConditionFailed,
    EventIdConflict,
    InvalidRequest,
    OutcomeUnknown,
    TimerFired,
    Unavailable,
    WrongExpectedVersion,
)
from allsource.storage.model.events import NewEvent
from allsource.storage.model.labels import Match
from allsource.storage.model.partition import tag_of
from allsource.storage.model.timers import TIMERS_UNCHANGED, Timer
from allsource.typed import command_queue
from allsource.typed.bases import Base
from allsource.typed.commands import Repeated
from allsource.typed.runners import Runner

type Values[V] = V | NewEvent | Sequence[V | NewEvent]
"""One value or several. A `NewEvent` from `EventTypes.to_event` keeps its id."""

ATTEMPTS = 20
_FIRST_WAIT_S, _LONGEST_WAIT_S = 0.002, 0.25


@dataclass(frozen=True)
class Decision[V]:
    """What the function of an `update` returns if it needs more than the values.

    `clear_timers` cancels the named timers that are still pending, whereas `cancel_timers` raises
    `TimerFired` for one that has fired. The other fields are the arguments of `Typed.append`.
    """

    values: Values[V]
    _: KW_ONLY
    labels: Sequence[str] = ()
    timers: Sequence[Timer] = ()
    cancel_timers: Sequence[str] = ()
    metadata: Mapping[str, Any] | None = None
    clear_timers: Sequence[str] = ()

    def __post_init__(self) -> None:
        for name in ("labels", "timers"):  # the append can be repeated
            if isinstance(given := getattr(self, name), Iterator):
                object.__setattr__(self, name, list(given))
        if not self.clear_timers:  # so that `vars(decision)` has only arguments of `Typed.append`
            vars(self).pop("clear_timers", None)


type Decided[V] = Decision[V] | Values[V] | None
type Decide[S, V] = Callable[[S], Decided[V] | Awaitable[Decided[V]]]


async def update[S, G, V](
    base: Base,
    runner: Runner,
    stream: str,
    load: Callable[[], Awaitable[tuple[S, G] | Repeated]],
    decide: Decide[S, V],
    append: Callable[[Decision[V], G], Awaitable[AppendResult | None]],
    attempts: int,
    *,
    query: Sequence[Match] = (),
    matched_by: Callable[[Decision[V]], Iterable[Match]] = lambda _: (),
) -> AppendResult | None:
    """`load` returns the state, and the expectation under which `append` stores a decision on that state.
    If it returns `Repeated` instead, the command was run before.

    Only a conflict of that append is retried. After `OutcomeUnknown`, a second decision could act twice.

    A command with a `query` runs beside other such commands. If it did, its conflict does not count,
    because one of them may be the cause. After the first such conflict, it waits for the repeated commands
    that have one of its matches, and after the second for all commands on the stream.

    `matched_by` returns the items of the query that a decision's own events match. Commands that read and
    write the same item always conflict, so after one conflict, later commands wait for that item at once.
    That ends with the first of them that does not write the item.
    """
    whole_number("attempts", attempts)
    key, conflicts, uncounted = (runner.store_id, stream), 0, 0
    items = sorted(set(query))  # one order prevents deadlocks
    contention = _Contention(runner, stream, items, matched_by)
    while True:
        queues: list[command_queue.CommandQueue] = []
        is_shared, decision = bool(query) and uncounted < 2, None
        try:
            await contention.enter()
            for match in items if uncounted == 1 else ():
                queues.append(await command_queue.enter((key, match), runner.new_waiter, is_shared=False))
            queues.append(await command_queue.enter(key, runner.new_waiter, is_shared=is_shared))
            if isinstance(loaded := await load(), Repeated):
                return loaded.result
            state, expectation = loaded
            decision = await _decision_of(decide(state))
            try:
                return await _store(base, stream, append, decision, expectation)
            except WrongExpectedVersion, ConditionFailed:
                contention.note_conflict(decision)
                if is_shared and queues[-1].has_overlap:
                    uncounted += 1
                    continue
                conflicts += 1
                if conflicts == attempts:
                    raise
        except Unavailable, OutcomeUnknown:
            for queue in queues:
                queue.give_up()
            decision = None
            raise
        finally:
            for queue in reversed(queues):
                queue.leave()
            contention.leave(decision)
        await runner.sleep(backoff_s(conflicts - 1, _FIRST_WAIT_S, _LONGEST_WAIT_S, random.random()))


class _Contention:
    """The turns of one command at the contended items of its query."""

    def __init__(
        self,
        runner: Runner,
        stream: str,
        items: Sequence[Match],
        matched_by: Callable[[Decision[Any]], Iterable[Match]],
    ) -> None:
        self._runner, self._matched_by = runner, matched_by
        self._keys = {match: (runner.store_id, tag_of(stream), match) for match in items}
        self._held: dict[Match, command_queue.CommandQueue] = {}

    async def enter(self) -> None:
        for match, key in self._keys.items():
            if command_queue.is_contended(key):
                self._held[match] = await command_queue.enter(key, self._runner.new_waiter, is_shared=False)

    def note_conflict(self, decision: Decision[Any]) -> None:
        for match in self._matched_by(decision):
            command_queue.note_conflict(self._keys[match])

    def leave(self, decision: Decision[Any] | None) -> None:
        """End the attempt, and the contention of each item that its decision does not write."""
        written: set[Match] = set()
        if self._held and decision is not None:
            with suppress(Exception):  # the append has raised it
                written.update(self._matched_by(decision))
        while self._held:
            match, queue = self._held.popitem()
            if match not in written:
                queue.end_contention()
            queue.leave()


async def _decision_of(decided: Any) -> Decision[Any]:
    if inspect.isawaitable(decided):
        decided = await decided
    return decided if isinstance(decided, Decision) else Decision([] if decided is None else decided)


async def _store[V, G](
    base: Base,
    stream: str,
    append: Callable[[Decision[V], G], Awaitable[AppendResult | None]],
    decision: Decision[V],
    expectation: G,
) -> AppendResult | None:
    """Append the decision.

    It cancels all `clear_timers`, and repeats the append without those that the store reports as fired. The
    store checks the expectation first, so a firing that has changed the state is a conflict instead.
    """
    if not decision.clear_timers:
        return await append(decision, expectation)
    required = _names("cancel_timers", decision.cancel_timers)
    optional = [name for name in _names("clear_timers", decision.clear_timers) if name not in required]
    while True:
        cancelling = replace(decision, cancel_timers=(*required, *optional), clear_timers=())
        try:
            return await _store(base, stream, append, cancelling, expectation)
        except (TimerFired, EventIdConflict) as error:
            fired = await _fired(base, stream, error)
            if fired.isdisjoint(optional):
                raise
            optional = [name for name in optional if name not in fired]


async def _fired(base: Base, stream: str, error: TimerFired | EventIdConflict) -> set[str]:
    """The fired timers that have caused the error. If the events are stored already, as when a handler is
    repeated, the store reports the timers that the first append left out."""
    if isinstance(error, TimerFired):
        return set(error.details["names"])
    if error.details.get("reason") != TIMERS_UNCHANGED:
        return set()
    return {name for _, name in error.details["timers"]} - {each.name for each in await base.timers(stream)}


def _names(argument: str, names: object) -> list[str]:
    if isinstance(names, str | bytes) or not isinstance(names, Iterable):
        raise InvalidRequest(f"{argument} must be a list of names, not {describe_value(names)}")
    return list(names)
