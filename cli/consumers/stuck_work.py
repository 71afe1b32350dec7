"""Fails a `--check` for the consumer groups that need an operator."""

from collections.abc import Sequence

import click

from allsource.cli.output import note
from allsource.client import GroupState
from allsource.common.groups.stuck import MAX_AGE_S, stuck_in


class GroupsStuck(click.ClickException):
    """The store responds, but a group needs attention."""

    exit_code = 3


def problems_of(states: Sequence[GroupState], max_age_s: float = MAX_AGE_S) -> list[str]:
    """The warnings. Events of unknown age count as old if nobody handles them."""
    problems = [each.message for each in stuck_in(states, max_age_s)]
    for state in states:
        if state.oldest_unhandled_age_s is None:
            note(
                f"allsource: the age of the events of group {state.name!r} is unknown without the role read"
            )
            if not state.members:
                problems.append(f"group {state.name!r} is {state.status}, and may have unhandled events")
    return problems


def check_groups(states: Sequence[GroupState], max_age_s: float) -> None:
    """Raise `GroupsStuck` for any problem."""
    if problems := problems_of(states, max_age_s):
        raise GroupsStuck(f"{'; '.join(problems)}. See `allsource groups show`")
