"""Converts the options of a command to grants and limits, and grants to text."""

from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from typing import Any, NamedTuple

import click

from allsource.config.values import Size, ValueKind
from allsource.node.admission.grants import NAMES_OF, ROLES, Grant, Names, Rights, Role
from allsource.node.admission.users import User
from allsource.storage.model.stream_names.namespaces import Namespace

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
    return tuple(_grant_on(some, names) for some in together.values())


def _grant_on(roles: Iterable[Role], names: Mapping[Names, tuple[str, ...]]) -> Grant:
    """The roles on those of the names that they can have."""
    kinds = {kind for role in roles for kind in NAMES_OF[role]}
    streams, tags, groups = (names.get(kind, ()) if kind in kinds else () for kind in OPTIONS)
    return Grant(frozenset(roles), streams, tags, groups)


class Selection(NamedTuple):
    """The roles and names that a command line gives."""

    roles: tuple[Role, ...]
    names: Mapping[Names, tuple[str, ...]]
    namespaces: tuple[Namespace, ...]

    def grants(self) -> tuple[Grant, ...]:
        """What `add` and `grant` give. In a namespace, the default is every role that it can restrict."""
        if not self.namespaces:
            return grants_of(self.roles, self.names)
        if any(self.names.values()):
            raise click.UsageError(
                "--namespace covers all its names; add other names with `allsource users grant`"
            )
        if not (inside := [role for role in self.roles or ROLES if NAMES_OF[role]]):
            raise click.UsageError("the roles ops and admin apply to the whole cluster; omit --namespace")
        outside = grants_of([role for role in self.roles if role not in inside], {})
        return (*[Grant.within(namespace, inside) for namespace in self.namespaces], *outside)

    def revoked_from(self, user: User) -> list[Grant]:
        """The grants that `revoke` leaves. Raises `UsageError` if it would leave all."""
        left = [rest for grant in user.grants for rest in self._rest_of(grant)]
        if tuple(left) == user.grants:
            raise click.UsageError(f"no grant has these roles and names; {user.name} may: {in_words(left)}")
        return left

    def still_allowed(self, user: User) -> list[Role]:
        """The selected roles that the user has on any of the selected names."""
        inside = [Grant.within(namespace, ()) for namespace in self.namespaces]
        return [
            role
            for role in self.roles or ROLES
            if any(
                user.rights.include(Rights.of([_grant_on([role], {kind: (name,)})]))
                for kind in NAMES_OF[role]
                for name in chain(self.names[kind], *[getattr(grant, kind) for grant in inside])
            )
        ]

    def _rest_of(self, grant: Grant) -> list[Grant]:
        """No roles stand for all roles, and no names for all names."""
        old: dict[Names, tuple[str, ...]] = {kind: getattr(grant, kind) for kind in OPTIONS}
        taken = grant.roles & set(self.roles or ROLES)
        new: dict[Names, tuple[str, ...]] = dict.fromkeys(OPTIONS, ())
        if (self.namespaces or any(self.names.values())) and grant.namespace not in self.namespaces:
            new = {kind: tuple(n for n in old[kind] if n not in self.names[kind]) for kind in old}
            if grant.namespace is not None or new == old:
                return [grant]
        if not taken:
            return [grant]
        left = []
        if kept := grant.roles - taken:
            left.append(Grant.within(grant.namespace, kept) if grant.namespace else _grant_on(kept, old))
        # A role without any names left must go, because it would apply to everything.
        if narrowed := [role for role in taken if any(new[kind] for kind in NAMES_OF[role])]:
            left.append(_grant_on(narrowed, new))
        return left


class LimitValue(click.ParamType):  # type: ignore[type-arg]  # not generic in the oldest supported click
    """A limit or a quota in the file's syntax. `none` becomes 0."""

    def __init__(self, kind: ValueKind) -> None:
        self._kind, self.name = kind, "size" if isinstance(kind, Size) else "n"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        try:
            return 0 if value == "none" else int(self._kind.parse(value))
        except ValueError:
            self.fail(f"{value!r} is neither `none` nor {self._kind.allowed}", param, ctx)


def in_words(grants: Sequence[Grant]) -> str:
    """Describe grants, for example `read, append on streams order-*; ops`."""
    return "; ".join(map(_in_words, grants)) or "nothing"


def _in_words(grant: Grant) -> str:
    roles = ", ".join(role for role in ROLES if role in grant.roles)
    if grant.namespace is not None:
        return f"{roles} in namespace {grant.namespace.name}"
    names = [f"{kind} {', '.join(some)}" for kind in OPTIONS if (some := getattr(grant, kind))]
    if names:
        return f"{roles} on {' and '.join(names)}"
    return f"{roles} on everything" if any(NAMES_OF[role] for role in grant.roles) else roles
