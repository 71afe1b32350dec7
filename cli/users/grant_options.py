"""Converts command options to grants, and grants to text."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import click

from allsource.node.admission.grants import NAMES_OF, ROLES, Grant, Names, Role

OPTIONS: Mapping[Names, str] = {"streams": "--stream", "tags": "--tag", "groups": "--group"}


def grants_of(roles: Sequence[Role], names: Mapping[Names, tuple[str, ...]]) -> tuple[Grant, ...]:
    """The grants that give these roles on these names, one for each kind of name.

    Either no role is restricted, or every role that can be. Any other combination raises `UsageError`: a
    user who restricts one role rarely means to grant another on everything.
    """
    narrowed = {kind for kind, some in names.items() if some}
    for kind in sorted(narrowed):
        if not any(kind in NAMES_OF[role] for role in roles):
            takes = " or ".join(f"--role {role}" for role in ROLES if kind in NAMES_OF[role])
            raise click.UsageError(f"{OPTIONS[kind]} restricts a role that was not given; add {takes}")
    together: dict[tuple[Names, ...], set[Role]] = {}
    for role in roles:
        kinds = NAMES_OF[role]
        if narrowed and kinds and not narrowed & set(kinds):
            options = " or ".join(OPTIONS[kind] for kind in kinds)
            raise click.UsageError(
                f"--role {role} needs {options} when other roles are restricted ('*' matches all)"
            )
        together.setdefault(kinds, set()).add(role)
    return tuple(
        Grant(frozenset(some), **{kind: names.get(kind, ()) for kind in kinds})
        for kinds, some in together.items()
    )


def in_words(grants: Sequence[Grant]) -> str:
    """Describe grants, for example `read, append on streams order-*; ops`."""
    return "; ".join(map(_in_words, grants)) or "nothing"


def _in_words(grant: Grant) -> str:
    roles = ", ".join(role for role in ROLES if role in grant.roles)
    names = [f"{kind} {', '.join(some)}" for kind in OPTIONS if (some := getattr(grant, kind))]
    if names:
        return f"{roles} on {' and '.join(names)}"
    return f"{roles} on everything" if any(NAMES_OF[role] for role in grant.roles) else roles
