"""A users file as a set of independent *facts*, so that two changes of one user can be merged.

A fact is a user, a token, a certificate, one role on one pattern, a limit, a namespace, a prefix, a quota,
or a name whose certificates are revoked. Order, layout and comments are no facts.
"""

import hashlib
import json
import re
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from allsource.config.document import ConfigFault, Fault
from allsource.node.admission.file import users_in
from allsource.node.admission.grants import NAMES_OF
from allsource.node.admission.users import AS_OF, REVOKED, Users, revoked_in
from allsource.node.admission.writing import in_yaml, namespace_in_file, user_in_file
from allsource.storage.model.times import as_datetime, as_microseconds

_AS_OF_ENTRY = "- name: {}  # the revision of the cluster's users; keep this entry"
_NO_REVISION = "as-of-19700101T000000.000000Z"


class Fact(NamedTuple):
    """The key of a fact. Its value is the text of a token, a limit or a quota, and otherwise empty."""

    entry: str
    """`name`, `namespace` or `revoked`."""
    owner: str
    """The name of the user or the namespace."""
    field: str = ""
    """Empty for the entry itself."""
    item: str = ""

    @property
    def gives_access(self) -> bool:
        """Whether somebody may do more with this fact than without it."""
        return self.entry != "revoked" and self.field not in ("limits", "bytes")

    @property
    def is_credential(self) -> bool:
        """Whether it is a token or a certificate."""
        return self.field in ("tokens", "certificate")

    @property
    def digest(self) -> int:
        """A short and stable name."""
        return _digest(self)


type Facts = dict[Fact, str]


class UsersText:
    """A valid users file."""

    def __init__(self, text: str, users: Users | None = None) -> None:
        """Parses the text, unless its `users` are given. Raises `ConfigFault`."""
        self.text = text
        self.users = _users_in(AS_OF.sub(_NO_REVISION, text)) if users is None else users

    @cached_property
    def revision(self) -> int:
        """The revision that the file was written from, whatever was edited since; 0 if it names none."""
        with suppress(ValueError):
            if entry := AS_OF.search(self.text):
                return max(0, as_microseconds(datetime.fromisoformat(entry[1])))
        return 0

    @cached_property
    def facts(self) -> Facts:
        """Its facts, in the order of the file."""
        entries = (*map(namespace_in_file, self.users.namespaces), *map(user_in_file, self.users))
        revoked = {Fact("revoked", name): "" for name in sorted(revoked_in(self.text))}
        return revoked | {fact: value for entry in entries for fact, value in _facts_in(entry)}

    @cached_property
    def fingerprint(self) -> int:
        """Equal for files with the same facts."""
        return _digest(sorted(self.facts.items()))

    @cached_property
    def text_fingerprint(self) -> int:
        """Equal for the copies of a file, whatever their line endings."""
        return _digest(self.text.split())

    def at(self, revision: int) -> str:
        """The text with this revision. A file whose style allows no further entry is reformatted."""
        name = f"as-of-{as_datetime(revision):%Y%m%dT%H%M%S.%fZ}"
        if AS_OF.search(self.text):
            return AS_OF.sub(name, self.text)
        entry = f"{_AS_OF_ENTRY.format(name)}\n"
        if first := re.search(r"^( *)-\s", self.text, re.MULTILINE):
            text = f"{self.text[: first.start()]}{first[1]}{entry}{self.text[first.start() :]}"
            with suppress(ConfigFault):
                if UsersText(text).facts == self.facts:
                    return text
        return entry + UsersText.of(self.facts).text.removesuffix("[]\n")

    @classmethod
    def of(cls, facts: Facts) -> UsersText:
        """A file with these facts, except those of an absent user or namespace. Raises `ConfigFault`."""
        entries: dict[tuple[str, str], dict[str, Any]] = {
            (fact.entry, fact.owner): {fact.entry: fact.owner} for fact in facts if not fact.field
        }
        for fact, value in facts.items():
            if not fact.field or (entry := entries.get((fact.entry, fact.owner))) is None:
                continue
            if fact.field == "grants":
                role, *scope = json.loads(fact.item)
                if scope[:1] != ["namespace"] or tuple(scope) in entries:
                    entry.setdefault("grants", []).append((role, *scope))
            elif fact.field == "limits":
                entry.setdefault("limits", {})[fact.item] = value
            elif fact.field in ("tokens", "prefixes"):
                entry.setdefault(fact.field, []).append(value or fact.item)
            else:
                entry[fact.field] = value or True
        lines = [REVOKED.format(name) for kind, name in entries if kind == "revoked"]
        listed = [entry for entry in entries.values() if "revoked" not in entry]
        for entry in listed:
            entry |= {"grants": _grants(entry["grants"])} if "grants" in entry else {}
        return cls("\n".join([*lines, in_yaml(listed), ""]))


@lru_cache(maxsize=3)
def _users_in(text: str) -> Users:
    """One change meets the same text several times, and a large file takes seconds."""
    faults: list[Fault] = []
    users = users_in(text, faults)
    if faults:
        raise ConfigFault(Path("the cluster's users"), faults)
    return users


def _facts_in(entry: dict[str, Any]) -> Iterator[tuple[Fact, str]]:
    kind, owner = next(iter(entry.items()))
    yield Fact(kind, owner), ""
    for token in entry.get("tokens", ()):
        yield Fact(kind, owner, "tokens", token.split()[0]), token
    for prefix in entry.get("prefixes", ()):
        yield Fact(kind, owner, "prefixes", prefix), ""
    for grant in entry.get("grants", ()):
        for role in grant["roles"]:
            scopes: list[tuple[str, ...]] = [
                (key, name) for key in NAMES_OF[role] for name in grant.get(key, ())
            ]
            for scope in scopes or [("namespace", grant["namespace"]) if "namespace" in grant else ()]:
                yield Fact(kind, owner, "grants", json.dumps([role, *scope])), ""
    for name, limit in entry.get("limits", {}).items():
        yield Fact(kind, owner, "limits", name), limit
    if "certificate" in entry:
        yield Fact(kind, owner, "certificate"), ""
    if "bytes" in entry:
        yield Fact(kind, owner, "bytes"), entry["bytes"]


def _grants(items: list[tuple[str, ...]]) -> list[dict[str, Any]]:
    """The fewest grants for these roles, each with a kind of names and a name, or with neither."""
    patterns: dict[str, dict[str, list[str]]] = {}
    roles: dict[str, list[str]] = {}
    for role, *scope in items:
        if scope and scope[0] != "namespace":
            patterns.setdefault(role, {}).setdefault(scope[0], []).append(scope[1])
        else:
            roles.setdefault(json.dumps({scope[0]: scope[1]} if scope else {}), []).append(role)
    for role, names in patterns.items():
        roles.setdefault(json.dumps(names), []).append(role)
    return [{"roles": some, **json.loads(names)} for names, some in roles.items()]


def _digest(value: object) -> int:
    return int.from_bytes(hashlib.sha256(json.dumps(value).encode()).digest()[:6])
