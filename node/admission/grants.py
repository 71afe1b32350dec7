"""Grants: the roles of a user, each on a set of names.

A *pattern* is a full name, or a prefix followed by `*`. A grant without patterns covers everything;
otherwise it covers only what its patterns match. No pattern covers the system streams, which begin with
`$`; `authorization` handles those.
"""

from collections.abc import Iterable
from typing import Literal, NamedTuple, get_args

from allsource.storage.model.stream_names.namespaces import Namespace

Role = Literal["read", "append", "consume", "ops", "admin", "delete"]
Names = Literal["streams", "tags", "groups"]

ROLES: tuple[Role, ...] = get_args(Role)
"""`read` and `append`: events. `consume`: join consumer groups and move marks. `ops`: metrics, checkpoints
and system streams. `admin`: change the cluster's members. `delete`: truncate, delete and erase streams."""

NAMES_OF: dict[Role, tuple[Names, ...]] = {
    "read": ("streams", "tags"),
    "append": ("streams", "tags"),
    "consume": ("groups",),
    "ops": (),
    "admin": (),
    "delete": ("streams",),
}
"""The kinds of name to which each role can be restricted. A mark counts as a group with its name."""


class Grant(NamedTuple):
    """Some roles, on everything or on what the patterns cover."""

    roles: frozenset[Role]
    streams: tuple[str, ...] = ()
    tags: tuple[str, ...] = ()
    groups: tuple[str, ...] = ()
    namespace: Namespace | None = None
    """The namespace from which the patterns derive, if any."""

    @classmethod
    def within(cls, namespace: Namespace, roles: Iterable[Role]) -> Grant:
        """These roles on everything in the namespace."""
        streams, tags, groups = (
            tuple([f"{prefix}*" for prefix in prefixes])
            for prefixes in (namespace.stream_prefixes, namespace.prefixes, namespace.name_prefixes)
        )
        return cls(frozenset(roles), streams, tags, groups, namespace)

    @property
    def is_unscoped(self) -> bool:
        """Whether it covers everything."""
        return not (self.streams or self.tags or self.groups)


class Coverage(NamedTuple):
    """The names of one kind that a user's grants cover for one role."""

    whole: frozenset[str]
    beginnings: tuple[str, ...]

    def covers(self, name: str) -> bool:
        """Whether this name is covered."""
        return name.startswith(self.beginnings) or name in self.whole

    def covers_all(self, beginning: str = "") -> bool:
        """Whether every name with this prefix is covered."""
        return beginning.startswith(self.beginnings)

    def includes(self, other: Coverage) -> bool:
        """Whether this covers everything that `other` covers."""
        return all(map(self.covers, other.whole)) and all(map(self.covers_all, other.beginnings))

    def under(self, beginning: str) -> Coverage:
        """The patterns that begin with this, without those that another one covers."""
        beginnings: list[str] = []
        for each in self.beginnings:  # they are sorted
            if each.startswith(beginning) and not (beginnings and each.startswith(beginnings[-1])):
                beginnings.append(each)
        kept = tuple(beginnings)
        whole = [name for name in self.whole if name.startswith(beginning) and not name.startswith(kept)]
        return Coverage(frozenset(whole), kept)

    @property
    def is_empty(self) -> bool:
        """Whether nothing is covered."""
        return not (self.whole or self.beginnings)


class Rights(NamedTuple):
    """All grants of a user, merged for fast checks."""

    roles: frozenset[Role]
    """The roles that the user has on at least one name."""
    plain_roles: frozenset[Role]
    """Those of them that a grant without a namespace gives."""
    read_streams: Coverage
    read_tags: Coverage
    append_streams: Coverage
    append_tags: Coverage
    consume: Coverage
    delete_streams: Coverage

    @classmethod
    def of(cls, grants: Iterable[Grant]) -> Rights:
        """Merge these grants."""
        grants = tuple(grants)
        return cls(
            frozenset(role for grant in grants for role in grant.roles),
            frozenset(role for grant in grants if grant.namespace is None for role in grant.roles),
            _reach(grants, "read", "streams"),
            _reach(grants, "read", "tags"),
            _reach(grants, "append", "streams"),
            _reach(grants, "append", "tags"),
            _reach(grants, "consume", "groups"),
            _reach(grants, "delete", "streams"),
        )

    def include(self, others: Rights) -> bool:
        """Whether these rights cover all of `others`, however the grants were written."""
        return others.roles <= self.roles and all(
            mine.includes(its) for mine, its in zip(self[2:], others[2:], strict=True)
        )


def _reach(grants: tuple[Grant, ...], role: Role, names: Names) -> Coverage:
    patterns: set[str] = set()
    for grant in grants:
        if role in grant.roles:
            patterns |= {"*"} if grant.is_unscoped else set(getattr(grant, names))
    beginnings = sorted(pattern[:-1] for pattern in patterns if pattern.endswith("*"))
    return Coverage(
        frozenset(pattern for pattern in patterns if not pattern.endswith("*")), tuple(beginnings)
    )
