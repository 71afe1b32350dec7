"""Edits the text of a users file and leaves the rest of it as written.

PyYAML supplies the positions. Each entry must start with a dash. A list in brackets is not edited
correctly; `files` detects that before it writes.
"""

import re
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import yaml

from allsource.config.values import written_size
from allsource.config.yaml_loader import Loader
from allsource.node.admission.grants import Grant
from allsource.node.admission.users import AS_OF, REVOKED, User, revoked_in
from allsource.node.admission.writing import (
    grant_in_file,
    in_yaml,
    limits_in_file,
    namespace_in_file,
    tokens_in_file,
    user_in_file,
)
from allsource.storage.model.stream_names.namespaces import Namespace


class UsersDocument(NamedTuple):
    """The text of a users file, and the users and namespaces that it defines."""

    text: str
    users: tuple[User, ...]
    namespaces: tuple[Namespace, ...] = ()

    def with_user(self, user: User) -> UsersDocument:
        """Add a user at the end."""
        return self._replace(text=self._text_with(user_in_file(user)), users=(*self.users, user))

    def with_namespace(self, namespace: Namespace) -> UsersDocument:
        """Add a namespace at the end."""
        entry = namespace_in_file(namespace)
        return self._replace(text=self._text_with(entry), namespaces=(*self.namespaces, namespace))

    def without(self, gone: User | Namespace) -> UsersDocument:
        """Remove an entry. Comments above it stay. A blank file gets a comment, because a node would not
        reload it."""
        text, number = self.text, self._number_of(gone)
        if number < len(spans := _spans(text)):
            is_revoked = isinstance(gone, User) and gone.certificate and gone.name not in revoked_in(text)
            text = _with_lines(text, spans[number], f"{REVOKED.format(gone.name)}\n" if is_revoked else "")
        return UsersDocument(
            text if text.strip() else "# No users.\n",
            tuple(user for user in self.users if user != gone),
            tuple(namespace for namespace in self.namespaces if namespace != gone),
        )

    def with_tokens(self, user: User, tokens: Mapping[str, int | None]) -> UsersDocument:
        """Replace a user's tokens; see `User.with_tokens`."""
        entry, changed = _entries(self.text)[self._number_of(user)], user.with_tokens(tokens)
        return self._with_changed(
            _with_value(self.text, entry, "tokens", in_yaml(tokens_in_file(changed))), changed
        )

    def with_grants(self, user: User, grants: Sequence[Grant]) -> UsersDocument:
        """Replace a user's grants. Those that stay keep their lines, and new ones follow them."""
        added = [grant for grant in dict.fromkeys(grants) if grant not in user.grants]
        after = (*[grant for grant in user.grants if grant in grants], *added)
        text, entry = self.text, _entries(self.text)[self._number_of(user)]
        old = _value_of(entry, "grants")
        if after and isinstance(old, yaml.SequenceNode) and not old.flow_style:
            spans = _spans(text, old)
            margin = " " * (spans[0].start - _start_of_line(text, spans[0].start))
            lines = f"\n{in_yaml([grant_in_file(grant) for grant in added])}" if added else ""
            at = _end_of_line(text, spans[-1].end)
            text = text[:at] + textwrap.indent(lines, margin) + text[at:]
            for span, grant in reversed(list(zip(spans, user.grants, strict=True))):
                text = text if grant in grants else _with_lines(text, span, "")
        else:
            text = _with_value(text, entry, "grants", in_yaml(list(map(grant_in_file, after)), flow=True))
        return self._with_changed(text, replace(user, grants=after))

    def with_limit(self, user: User, name: str, value: int | None) -> UsersDocument:
        """Set one of a user's limits, or remove it."""
        limits = user.limits._replace(**{name: value})
        shown, entry = limits_in_file(limits), _entries(self.text)[self._number_of(user)]
        old = _value_of(entry, "limits")
        if shown and isinstance(old, yaml.MappingNode) and old.value:
            text = _with_value(self.text, old, name, shown.get(name))
        else:
            text = _with_value(self.text, entry, "limits", f"{{{name}: {shown[name]}}}" if shown else None)
        return self._with_changed(text, replace(user, limits=limits))

    def with_changed_namespace(self, old: Namespace, new: Namespace) -> UsersDocument:
        """Replace a namespace's prefixes and quota. The grants that name it follow."""
        text, number = self.text, self._number_of(old)
        if new.prefixes != old.prefixes:
            text = _with_value(text, _entries(text)[number], "prefixes", in_yaml(list(new.prefixes)))
        if new.quota_bytes != old.quota_bytes:
            quota = None if new.quota_bytes is None else written_size(new.quota_bytes)
            text = _with_value(text, _entries(text)[number], "bytes", quota)

        def followed(grant: Grant) -> Grant:
            return Grant.within(new, grant.roles) if grant.namespace == old else grant

        users = tuple(replace(user, grants=tuple(map(followed, user.grants))) for user in self.users)
        return UsersDocument(text, users, tuple(new if each == old else each for each in self.namespaces))

    def _with_changed(self, text: str, user: User) -> UsersDocument:
        users = tuple(user if each.name == user.name else each for each in self.users)
        return self._replace(text=text, users=users)

    def _text_with(self, entry: dict[str, Any]) -> str:
        has_entries = bool(self.users or self.namespaces or AS_OF.search(self.text))
        text = self.text if has_entries else _EMPTY_LIST.sub("", self.text)
        lines = text if text.endswith("\n") or not text else f"{text}\n"
        added = textwrap.indent(in_yaml([entry]), " " * _margin(self.text))
        end = _CLOSING.search(lines) if has_entries else None
        at = end.start() if end else len(lines)
        return f"{lines[:at]}{added}\n{lines[at:]}"

    def _number_of(self, one: User | Namespace) -> int:
        """Its index in the file's list, where users and namespaces can alternate."""
        names = [_value_of(entry, "name") for entry in _entries(self.text)]
        alike = [
            number
            for number, name in enumerate(names)
            if (name is not None) == isinstance(one, User) and not (name and AS_OF.fullmatch(name.value))
        ]
        return alike[self.users.index(one) if isinstance(one, User) else self.namespaces.index(one)]


_EMPTY_LIST = re.compile(r"^ *\[ *\][ \t]*(?:\r?$\n?|(?=#))", re.MULTILINE)
_CLOSING = re.compile(r"^(?:\.\.\.|---)\s*\Z", re.MULTILINE)
"""A document marker after the last entry."""
_ENDS = (yaml.BlockEndToken, yaml.DocumentStartToken, yaml.DocumentEndToken, yaml.StreamEndToken)
"""Tokens that PyYAML places after any trailing comments."""


class _Span(NamedTuple):
    """A list item's range in the text, from its dash to its last word."""

    start: int
    end: int


def _spans(text: str, inner: yaml.SequenceNode | None = None) -> list[_Span]:
    """The ranges of the items of the file's list, or of an inner one."""
    spans: list[_Span] = []
    start, end = (inner.start_mark.index, inner.end_mark.index) if inner else (0, len(text))
    tokens = [token for token in _tokens(text) if start <= token.start_mark.index < end]
    margin = next((token.start_mark.column for token in tokens if _is_dash(token)), 0)
    for token in tokens:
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
    """The column of the entries' dashes."""
    for token in _tokens(text):
        if _is_dash(token):
            return int(token.start_mark.column)
    return 0


def _entries(text: str) -> list[yaml.MappingNode]:
    top = next(document for document in yaml.compose_all(text, Loader=Loader) if document.value != "")
    assert isinstance(top, yaml.SequenceNode), "it was read as a list before"
    return list(top.value)


def _value_of(entry: yaml.MappingNode, name: str) -> yaml.Node | None:
    return next((value for key, value in entry.value if key.value == name), None)


def _with_value(text: str, entry: yaml.MappingNode, name: str, value: str | None) -> str:
    """Set a key of the entry, or remove it if it has others. A new key is inserted after the first one."""
    for number, (key, old) in enumerate(entry.value):
        if key.value != name:
            continue
        end = _end_of(text, old)
        if value is not None:
            return f"{text[: text.index(':', key.end_mark.index) + 1]} {value}{text[end:]}"
        if number == 0:
            return text[: key.start_mark.index] + text[entry.value[1][0].start_mark.index :]
        if entry.flow_style:
            return text[: entry.value[number - 1][1].end_mark.index] + text[end:]
        return _with_lines(text, _Span(key.start_mark.index, end), "")
    if value is None:
        return text
    key, first = entry.value[0]
    if entry.flow_style:
        at, between = first.end_mark.index, ", "
    else:
        at, between = _end_of_line(text, _end_of(text, first)), f"\n{' ' * key.start_mark.column}"
    return f"{text[:at]}{between}{name}: {value}{text[at:]}"


def _end_of(text: str, node: yaml.Node) -> int:
    """PyYAML ends a block where the next item starts, after comments that do not belong to the block."""
    if not isinstance(node, yaml.CollectionNode) or node.flow_style:
        return int(node.end_mark.index)
    last = node.value[-1]
    return _end_of_line(text, _end_of(text, last[1] if isinstance(node, yaml.MappingNode) else last))


def _with_lines(text: str, span: _Span, lines: str) -> str:
    """Replace the lines that a span touches."""
    return text[: _start_of_line(text, span.start)] + lines + text[_end_of_line(text, span.end) + 1 :]


def _start_of_line(text: str, at: int) -> int:
    return text.rfind("\n", 0, at) + 1


def _end_of_line(text: str, at: int) -> int:
    end = text.find("\n", at)
    return len(text) if end < 0 else end
