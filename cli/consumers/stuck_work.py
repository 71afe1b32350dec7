"""Decides which consumer groups need an operator, for `groups list --check` and `status`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import click

from allsource.cli.output import note
from allsource.client import GroupState
from allsource.storage.model.printable import pluralize

MAX_AGE_S = 300
"""The threshold of the alert `AllsourceConsumerGroupStalled`."""


class StuckWork(NamedTuple):
    """A warning. Programs compare its `kind`."""

    kind: str
    message: str
    group: str | None = None


class GroupsStuck(click.ClickException):
    """The store responds, but a group needs attention."""

    exit_code = 3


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


def check_groups(states: Sequence[GroupState], max_age_s: float) -> None:
    """Raise `GroupsStuck` for any warning. Events of unknown age count as old if nobody handles them."""
    problems = [each.message for each in stuck_in(states, max_age_s)]
    for state in states:
        if state.oldest_unhandled_age_s is None:
            note(
                f"allsource: the age of the events of group {state.name!r} is unknown without the role read"
            )
            if not state.members:
                problems.append(f"group {state.name!r} is {state.status}, and may have unhandled events")
    if problems:
        raise GroupsStuck(f"{'; '.join(problems)}. See `allsource groups show`")
