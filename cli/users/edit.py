"""Edits the text of a users file and leaves the rest of it as written.

PyYAML supplies the positions. Each user must start with a dash. A list in brackets is not edited correctly;
`files` detects that before it writes.
"""

from __future__ import annotations

import math
import re
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple, cast

import click
import yaml

from allsource.config.yaml_loader import Loader
from allsource.node.admission.grants import NAMES_OF, ROLES, Grant, Names, Role
from allsource.node.admission.users import REVOKED, User, revoked_in

OPTIONS: Mapping[Names, str] = {"streams": "--stream", "tags": "--tag", "groups": "--group"}


class UsersDocument(NamedTuple):
    """The text of a users file and the users that it defines."""

    text: str
    users: tuple[User, ...]

    def with_user(self, user: User) -> UsersDocument:
        """Add a user at the end."""
        text = self.text if self.users else _EMPTY_LIST.sub("", self.text)
        lines = text if text.endswith("\n") or not text else f"{text}\n"
        entry = textwrap.indent(_in_yaml([_entry_of(user)]), " " * _margin(self.text))
        end = _CLOSING.search(lines) if self.users else None
        at = end.start() if end else len(lines)
        return UsersDocument(f"{lines[:at]}{entry}\n{lines[at:]}", (*self.users, user))

    def without(self, user: User) -> UsersDocument:
        """Remove a user. Comments above it stay. A blank file gets a comment, because a node would not
        reload it."""
        number = self.users.index(user)
        left = self.users[:number] + self.users[number + 1 :]
        if number >= len(spans := _spans(self.text)):
            return UsersDocument(self.text, left)
        start = self.text.rfind("\n", 0, spans[number].start) + 1
        is_revoked = user.certificate and user.name not in revoked_in(self.text)
        record = f"{REVOKED.format(user.name)}\n" if is_revoked else ""
        text = self.text[:start] + record + self.text[_end_of_line(self.text, spans[number].end) + 1 :]
        return UsersDocument(text if text.strip() else "# No users.\n", left)

    def with_tokens(self, user: User, digests: tuple[str, ...]) -> UsersDocument:
        """Replace a user's tokens."""
        number = self.users.index(user)
        after = list(self.users)
        after[number] = replace(user, tokens=digests)
        value = _in_yaml(_listed(digests))
        return UsersDocument(
            _with_value(self.text, _entry_at(self.text, number), "tokens", value), tuple(after)
        )


_EMPTY_LIST = re.compile(r"^ *\[ *\][ \t]*(?:\r?$\n?|(?=#))", re.MULTILINE)
_CLOSING = re.compile(r"^(?:\.\.\.|---)\s*\Z", re.MULTILINE)
"""A document marker after the last user."""
_ENDS = (yaml.BlockEndToken, yaml.DocumentStartToken, yaml.DocumentEndToken, yaml.StreamEndToken)
"""Tokens that PyYAML places after any trailing comments."""


class _Span(NamedTuple):
    """A user's range in the text, from its dash to its last word."""

    start: int
    end: int


def _spans(text: str) -> list[_Span]:
    """The ranges of all users."""
    spans: list[_Span] = []
    margin = _margin(text)
    for token in _tokens(text):
        if _is_dash(token) and token.start_mark.column == margin:
            spans.append(_Span(token.start_mark.index, token.end_mark.index))
        elif spans and not isinstance(token, _ENDS):
            spans[-1] = spans[-1]._replace(end=token.end_mark.index)
    return spans


def _tokens(text: str) -> Iterator[Any]:
    """PyYAML's stubs say that a token's marks may be None, which those of a scan never are."""
    yield from yaml.scan(text, Loader=Loader)


def _is_dash(token: object) -> bool:
    return isinstance(token, yaml.BlockEntryToken)


def _margin(text: str) -> int:
    """The column of the users' dashes."""
    for token in _tokens(text):
        if _is_dash(token):
            return int(token.start_mark.column)
    return 0


def _entry_at(text: str, number: int) -> yaml.MappingNode:
    top = next(document for document in yaml.compose_all(text, Loader=Loader) if document.value != "")
    assert isinstance(top, yaml.SequenceNode), "it was read as a list before"
    entry: yaml.MappingNode = top.value[number]
    return entry


def _with_value(text: str, entry: yaml.MappingNode, name: str, value: str) -> str:
    """Set a key of the entry. A new key is inserted after the first one."""
    for key, old in entry.value:
        if key.value == name:
            start, end = text.index(":", key.end_mark.index) + 1, old.end_mark.index
            if isinstance(old, yaml.SequenceNode) and not old.flow_style:
                # PyYAML ends the list where the next item starts, after comments that do not belong to it.
                end = _end_of_line(text, old.value[-1].end_mark.index)
            return f"{text[:start]} {value}{text[end:]}"
    key, first = entry.value[0]
    if entry.flow_style:
        at, between = first.end_mark.index, ", "
    else:
        at, between = _end_of_line(text, first.end_mark.index), f"\n{' ' * key.start_mark.column}"
    return f"{text[:at]}{between}{name}: {value}{text[at:]}"


def _end_of_line(text: str, at: int) -> int:
    end = text.find("\n", at)
    return len(text) if end < 0 else end


def _entry_of(user: User) -> dict[str, Any]:
    """A user in the file's format."""
    entry: dict[str, Any] = {"name": user.name}
    if user.tokens:
        entry["tokens"] = _listed(user.tokens)
    if user.certificate:
        entry["certificate"] = True
    if user.grants:
        entry["grants"] = [grant_in_file(grant) for grant in user.grants]
    return entry


def grant_in_file(grant: Grant) -> dict[str, list[str]]:
    """A grant in the file's format."""
    names = {"streams": grant.streams, "tags": grant.tags, "groups": grant.groups}
    return {
        "roles": [role for role in ROLES if role in grant.roles],
        **{kind: list(some) for kind, some in names.items() if some},
    }


def _listed(digests: tuple[str, ...]) -> list[str]:
    return [f"sha256:{digest}" for digest in digests]


def _in_yaml(value: Any) -> str:
    """Compact YAML without a trailing newline."""
    text: str = yaml.safe_dump(
        value, sort_keys=False, default_flow_style=None, allow_unicode=True, width=math.inf
    )
    return text.rstrip("\n")


# -- grants as command options, and as text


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
        Grant(frozenset(some))._replace(**cast(Any, {kind: names.get(kind, ()) for kind in kinds}))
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
