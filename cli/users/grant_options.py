"""Grants as people give them with options, and as they read them in a list."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import click

from allsource.node.admission.grants import NAMES_OF, ROLES, Grant, Names, Role

OPTIONS: Mapping[Names, str] = {"streams": "--stream", "tags": "--tag", "groups": "--group"}


def grants_of(roles: Sequence[Role], names: Mapping[Names, tuple[str, ...]]) -> tuple[Grant, ...]:
    """The grants that give these roles on these names: one for each kind of names.

    Either none of the roles is narrowed down, or all that can be. Raises `UsageError` for any other
    wish: somebody who narrows one role down rarely means to give another one on everything.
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
    """What grants give, such as `read, append on streams order-*; ops`."""
    return "; ".join(map(_in_words, grants)) or "nothing"


def _in_words(grant: Grant) -> str:
    roles = ", ".join(role for role in ROLES if role in grant.roles)
    names = [f"{kind} {', '.join(some)}" for kind in OPTIONS if (some := getattr(grant, kind))]
    if names:
        return f"{roles} on {' and '.join(names)}"
    return f"{roles} on everything" if any(NAMES_OF[role] for role in grant.roles) else roles
