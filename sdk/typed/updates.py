"""The loop of `Aggregate.update` and `Typed.update`: load, decide, append, and retry after a conflict."""

from __future__ import annotations

import inspect
import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Any, Generic, TypeAlias, TypeVar

from allsource.storage.model.answers import AppendResult
from allsource.storage.model.arguments import whole_number
from allsource.storage.model.backoff import backoff_s
from allsource.storage.model.errors import (
    ConditionFailed,
    OutcomeUnknown,
    Unavailable,
    WrongExpectedVersion,
)
from allsource.storage.model.events import NewEvent
from allsource.storage.model.timers import Timer
from allsource.typed import command_queue
from allsource.typed.runners import Runner

V = TypeVar("V")
S = TypeVar("S")
G = TypeVar("G")

Values: TypeAlias = V | NewEvent | Sequence[V | NewEvent]
"""One value or several. A `NewEvent` from `EventTypes.to_event` keeps its id."""

ATTEMPTS = 20
_FIRST_WAIT_S, _LONGEST_WAIT_S = 0.002, 0.25


@dataclass(frozen=True)
class Decision(Generic[V]):
    """What the function of an `update` returns if it needs more than the values. The fields are the
    arguments of `Typed.append`."""

    values: Values[V]
    _: KW_ONLY
    labels: Sequence[str] = ()
    timers: Sequence[Timer] = ()
    cancel_timers: Sequence[str] = ()
    metadata: Mapping[str, Any] | None = None


Decided: TypeAlias = Decision[V] | Values[V] | None
Decide: TypeAlias = Callable[[S], Decided[V] | Awaitable[Decided[V]]]


async def update(
    runner: Runner,
    stream: str,
    load: Callable[[], Awaitable[tuple[S, G] | AppendResult]],
    decide: Decide[S, V],
    append: Callable[[Decision[V], G], Awaitable[AppendResult]],
    attempts: int,
) -> AppendResult | None:
    """`load` returns the state, and the expectation under which `append` stores a decision on that state.
    If it returns a result instead, the command was run before.

    Only a conflict of that append is retried. After `OutcomeUnknown`, a second decision could act twice.
    """
    whole_number("attempts", attempts)
    conflicts = 0
    while True:
        queue = await command_queue.enter((runner.store_id, stream), runner.new_waiter)
        try:
            if isinstance(loaded := await load(), AppendResult):
                return loaded
            state, expectation = loaded
            decided: Any = decide(state)
            if (
                decision := _decision_of(await decided if inspect.isawaitable(decided) else decided)
            ) is None:
                return None
            try:
                return await append(decision, expectation)
            except (WrongExpectedVersion, ConditionFailed):
                conflicts += 1
                if conflicts == attempts:
                    raise
        except (Unavailable, OutcomeUnknown):
            queue.give_up()
            raise
        finally:
            queue.leave()
        await runner.sleep(backoff_s(conflicts - 1, _FIRST_WAIT_S, _LONGEST_WAIT_S, random.random()))


def _decision_of(decided: Any) -> Decision[Any] | None:
    """None if there is nothing to append."""
    decision = decided if isinstance(decided, Decision) else Decision([] if decided is None else decided)
    has_no_values = type(decision.values) in (list, tuple) and not decision.values
    return None if has_no_values and not (decision.timers or decision.cancel_timers) else decision
