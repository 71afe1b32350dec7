"""Decides which consumer groups need an operator, for the commands, the HTTP API and the metrics."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from allsource.common.groups.group_control import GroupState
from allsource.storage.model.printable import pluralize

MAX_AGE_S = 300
"""The threshold of the alert `AllsourceConsumerGroupStalled`."""


class StuckWork(NamedTuple):
    """A warning. Programs compare its `kind`."""

    kind: str
    message: str
    group: str | None = None


def stuck_in(states: Sequence[GroupState], max_age_s: float = MAX_AGE_S) -> Iterator[StuckWork]:
    """The warnings about these groups. One without members has none until an event waits."""
    for state in states:
        age_s = state.oldest_unhandled_age_s or 0
        for kind, applies, text in (
            ("failed", state.failures, "has failed"),
            ("parked", state.parked, f"has {pluralize(state.parked, 'parked event')}"),
            ("unhandled", age_s > max_age_s, f"is {state.status}, and an event has waited {age_s:,.0f} s"),
        ):
            if applies:
                yield StuckWork(kind, f"group {state.name!r} {text}", state.name)


def is_stuck(state: GroupState) -> bool:
    """Whether the group has any warning."""
    return any(stuck_in([state]))
