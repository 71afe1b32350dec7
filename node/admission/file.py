"""Parses the users file (`auth.users_file`), and reports all its errors at once.

::

    - namespace: shop
      prefixes: [shop-]
      bytes: 10GiB                         # its quota
    - name: orders
      tokens:                              # two during a rotation; `allsource users` writes them
        - sha256:3de58269...
        - sha256:71c0a9e4... until 2030-01-31T12:00:00Z
      certificate: true                    # a client certificate with this name also authenticates
      grants:
        - roles: [read, append]
          streams: ["order-*"]
          tags: ["order-*"]
        - roles: [consume]
          groups: [billing]
        - roles: [read, append, consume, delete]
          namespace: shop
      limits: {connections: 50, inflight: 1024, bytes_per_s: 20MiB, events_per_s: 50000, tag_bytes: 10GiB}
"""

import re
from collections.abc import Iterator
from difflib import get_close_matches
from pathlib import Path
from typing import NamedTuple

from allsource.cluster.protocol.user_proof import TOKENS_MAX, read_access_token, without_tokens
from allsource.config.document import (
    FAULTS_MAX,
    ConfigFault,
    Fault,
    Item,
    Items,
    Keys,
    Text,
    expanded_size,
    invisible_characters,
    read_item,
    read_text,
)
from allsource.config.text_file import has_typographic_quotes, trimmed
from allsource.config.values import Boolean, Name, ValueKind
from allsource.node.admission.grants import NAMES_OF, ROLES, Grant, Role
from allsource.node.admission.users import AS_OF, LIMIT_KINDS, QUOTA, User, UserLimits, Users, revoked_in
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.partition import SYSTEM_PREFIX, check_beginning
from allsource.storage.model.stream_names.namespaces import (
    NAMESPACES_MAX,
    PREFIX_BYTES_MAX,
    PREFIXES_MAX,
    RESERVED,
    Namespace,
    Namespaces,
    overlap,
)
from allsource.storage.model.times import TIME_FORMS, as_microseconds, read_time

BYTES_MAX = 1 << 20
"""Enough for a few thousand users, which take about a second to parse, off the event loop."""
ENCODED_MAX = 4 * BYTES_MAX
"""The size of a file of that many characters in the widest encoding."""
_EXPANDED_MAX = 16 * BYTES_MAX

_DIGEST = re.compile("sha256:([0-9a-f]{64})(?: +until +(.+))?")
_USER_KEYS = ("name", "tokens", "certificate", "grants", "limits")
_GRANT_KEYS = ("roles", "streams", "tags", "groups", "namespace")
_NAMESPACE_KEYS = ("namespace", "prefixes", "bytes")


class UsersFile(NamedTuple):
    """The text of a users file, and what it defines."""

    text: str
    users: Users


def read_users(path: Path) -> Users:
    """The users of `read_users_file`."""
    return read_users_file(path).users


def read_users_file(path: Path, *, needs_content: bool = False) -> UsersFile:
    """Read the users file. Raises `ConfigFault` with every error found. With `needs_content`, a blank file
    is an error too: a failed copy leaves such a file. A comment is content."""
    faults: list[Fault] = []
    text = read_text(path, faults, ENCODED_MAX)
    users = users_in(text, faults) if text is not None else Users()
    if needs_content and text is not None and not trimmed(text):
        faults.append(Fault(0, "", "has no content; to remove all users, write [] or a comment"))
    if faults:
        raise ConfigFault(path, faults)
    return UsersFile(text or "", users)


def users_in(text: str, faults: list[Fault]) -> Users:
    """Parse the text of a users file, adding errors to `faults`. Tokens are masked in the errors, which may
    be logged."""
    own_faults: list[Fault] = []
    users = _users_in(text, own_faults)
    if own_faults:
        own_faults += invisible_characters(text)
    faults += [
        Fault(line, without_tokens(key), without_tokens(message)) for line, key, message in own_faults
    ]
    return users


def _users_in(text: str, faults: list[Fault]) -> Users:
    if len(text) > BYTES_MAX:
        faults.append(Fault(0, "", f"has {len(text)} characters; allowed: {BYTES_MAX}"))
        return Users()
    reader = _UsersReader(faults, revoked_in(text))
    top = read_item(text, faults, "users")
    if isinstance(top, Text) and top.text is None:
        return Users()
    if top is not None and expanded_size(top) > _EXPANDED_MAX:
        faults.append(
            Fault(0, "", f"is too large with its aliases expanded; allowed: {_EXPANDED_MAX} bytes")
        )
        return Users()
    entries = {f"users[{i}]": item for i, item in enumerate(reader.items(top, "users"))}
    for key, item in list(entries.items()):  # first, because a grant may precede its namespace
        if isinstance(item, Keys) and "namespace" in item.values and "name" not in item.values:
            reader.namespace(entries.pop(key), key)
    users = [reader.user(item, key) for key, item in entries.items()]
    users = [user for user in users if not (AS_OF.fullmatch(user.name) and user == User(user.name))]
    return Users(users, Namespaces(reader.namespaces.values()))


class _UsersReader:
    """Reads one users file. After an error it continues with an empty value."""

    def __init__(self, faults: list[Fault], revoked: set[str]) -> None:
        self._faults, self._revoked = faults, revoked
        self._taken: dict[str, str] = {}
        """The names and digests seen so far, each with the key that uses it."""
        self.namespaces: dict[str, Namespace] = {}

    def namespace(self, item: Item, key: str) -> None:
        """Add a namespace of the list to `namespaces`."""
        if (keys := self._keys(item, key, _NAMESPACE_KEYS)) is None:
            return
        if len(self.namespaces) == NAMESPACES_MAX:
            self._fault(item, key, f"{NAMESPACES_MAX} namespaces at most")
            return
        name, quota = self._name(keys, key, "namespace"), keys.values.get("bytes")
        listed = keys.values.get("prefixes", Text(keys.line, None))
        entries = self.items(listed, f"{key}.prefixes")
        if isinstance(listed, Items) and not 0 < len(listed.items) <= PREFIXES_MAX:
            self._fault(listed, f"{key}.prefixes", f"a list of 1 to {PREFIXES_MAX} prefixes")
        quota_bytes = None if quota is None else self._number(QUOTA, quota, f"{key}.bytes")
        self.namespaces[name] = Namespace(name, (), quota_bytes)
        for i, entry in enumerate(entries[:PREFIXES_MAX]):
            if allowed := self._allowed_instead(entry):
                self._fault(entry, f"{key}.prefixes[{i}]", allowed)
            else:
                prefixes = (*self.namespaces[name].prefixes, _text(entry))
                self.namespaces[name] = Namespace(name, prefixes, quota_bytes)

    def _allowed_instead(self, entry: Item) -> str:
        """What a namespace's prefix must be; empty if the entry is valid."""
        text = _text(entry)
        is_name = _is_pattern(text) and not (_is_mistyped(entry) or text[0].isspace())
        if not is_name or set(text) & set("*{}") or len(text.encode()) > PREFIX_BYTES_MAX:
            return f"the first 1 to {PREFIX_BYTES_MAX} bytes of names, without *, {SYSTEM_PREFIX} or braces"
        for reserved in RESERVED:
            if overlap(text, reserved):
                return f"a prefix that does not overlap {reserved!r}, which the store itself uses"
        for other in self.namespaces.values():
            for prefix in other.prefixes:
                if overlap(text, prefix):
                    return f"a prefix that does not overlap {prefix!r} of the namespace {other.name}"
        return ""

    def user(self, item: Item, key: str) -> User:
        """One user of the list."""
        keys = self._keys(item, key, _USER_KEYS)
        if keys is None:
            return User("")
        certificate = keys.values.get("certificate")
        name, tokens = self._name(keys, key), dict(self._tokens(keys.values.get("tokens"), f"{key}.tokens"))
        user = User(
            name,
            (),
            certificate is not None and self._boolean(certificate, f"{key}.certificate"),
            tuple(
                self._grant(grant, f"{key}.grants[{i}]")
                for i, grant in enumerate(self.items(keys.values.get("grants"), f"{key}.grants"))
            ),
            self._limits(keys.values.get("limits"), f"{key}.limits"),
        ).with_tokens(tokens)
        if user.certificate and user.name in self._revoked:
            message = f"the revoked certificates of {user.name} would work again; allowed: another name"
            self._faults.append(Fault(keys.line, f"{key}.name", message))
        return user

    def items(self, item: Item | None, key: str) -> list[Item]:
        """The elements of a list; none if there is no list."""
        if isinstance(item, Items):
            return item.items if len(self._faults) < FAULTS_MAX else []
        if item is not None:
            self._fault(item, key, "a list")
        return []

    def _keys(self, item: Item, key: str, allowed: tuple[str, ...]) -> Keys | None:
        """The item as a mapping. If it is not one, report an error and return None."""
        if not isinstance(item, Keys):
            self._fault(item, key, f"a mapping of {', '.join(allowed)}")
            return None
        for name, line in item.lines.items():
            if name not in allowed and len(self._faults) < FAULTS_MAX:
                close = get_close_matches(name, allowed, n=1)
                hint = f"did you mean {close[0]}?" if close else f"allowed: {', '.join(allowed)}"
                self._faults.append(Fault(line, f"{key}.{name}", f"unknown key; {hint}"))
        return item

    def _name(self, keys: Keys, key: str, field: str = "name") -> str:
        entry, key = keys.values.get(field, Text(keys.line, None)), f"{key}.{field}"
        try:
            name: str = Name().parse(_text(entry))
        except ValueError:
            self._fault(entry, key, Name().allowed)
            return ""
        if without_tokens(name) != name:  # names are printed and logged
            self._fault(entry, key, "a name that contains no token")
        self._take(f"{field} {name}", entry, key)
        return name

    def _take(self, what: str, item: Item, key: str) -> None:
        """Report an error if another user has the same name or token."""
        if what in self._taken:
            self._faults.append(Fault(item.line, key, f"is the same as {self._taken[what]}"))
        self._taken.setdefault(what, key)

    def _tokens(self, item: Item | None, key: str) -> Iterator[tuple[str, int | None]]:
        for i, token in enumerate(self.items(item, key)):
            text = _text(token)
            if digest := _DIGEST.fullmatch(text):
                self._take(digest[1], token, f"{key}[{i}]")
                try:
                    yield digest[1], as_microseconds(read_time(digest[2])) if digest[2] else None
                except ValueError:
                    message = f"found {digest[2]!r} after `until`; allowed: {TIME_FORMS}"
                    self._faults.append(Fault(token.line, f"{key}[{i}]", message))
            else:
                what = "a token itself" if read_access_token(text) else "something else"
                allowed = "sha256: and the 64 hexadecimal digits of a token's SHA-256"
                message = f"found {what}; allowed: {allowed} (`allsource users` writes it)"
                self._faults.append(Fault(token.line, f"{key}[{i}]", message))
            if i == TOKENS_MAX:
                message = f"has more than {TOKENS_MAX}; remove those that are no longer used"
                self._faults.append(Fault(token.line, key, message))

    def _boolean(self, item: Item, key: str) -> bool:
        try:
            return Boolean().parse(_text(item))
        except ValueError:
            self._fault(item, key, Boolean().allowed)
            return False

    def _grant(self, item: Item, key: str) -> Grant:
        keys = self._keys(item, key, _GRANT_KEYS)
        if keys is None:
            return Grant(frozenset())
        if "namespace" in keys.values:
            return self._grant_within(keys, key)
        grant = Grant(
            self._roles(keys, f"{key}.roles"),
            self._patterns(keys.values.get("streams"), f"{key}.streams"),
            self._patterns(keys.values.get("tags"), f"{key}.tags"),
            self._patterns(keys.values.get("groups"), f"{key}.groups"),
        )
        for role in () if grant.is_unscoped else sorted(grant.roles):
            if not any(getattr(grant, names) for names in NAMES_OF[role]):
                where = " or ".join(NAMES_OF[role]) or "no names"
                message = f"{role} is granted on {where}: give it in a separate grant"
                self._faults.append(Fault(keys.line, f"{key}.roles", message))
        return grant

    def _grant_within(self, keys: Keys, key: str) -> Grant:
        roles, named = self._roles(keys, f"{key}.roles"), keys.values["namespace"]
        extra = [name for name in ("streams", "tags", "groups") if name in keys.values]
        for name in extra + [role for role in sorted(roles) if not NAMES_OF[role]]:
            message = f"{name} cannot be combined with a namespace: give it in a separate grant"
            self._faults.append(Fault(keys.line, key, message))
        if (namespace := self.namespaces.get(_text(named))) is None or not namespace.prefixes:
            if namespace is None:
                known = ", ".join(self.namespaces) or "none"
                self._fault(named, f"{key}.namespace", f"a namespace of this file, which has {known}")
            return Grant(frozenset())
        return Grant.within(namespace, roles)

    def _roles(self, keys: Keys, key: str) -> frozenset[Role]:
        listed = keys.values.get("roles", Text(keys.line, None))
        roles: set[Role] = set()
        for i, entry in enumerate(self.items(listed, key)):
            role = next((role for role in ROLES if role == _text(entry).lower()), None)
            if role is None:
                self._fault(entry, f"{key}[{i}]", ", ".join(ROLES))
            else:
                roles.add(role)
        return frozenset(roles)

    def _patterns(self, listed: Item | None, key: str) -> tuple[str, ...]:
        patterns = []
        for i, entry in enumerate(self.items(listed, key)):
            text = _text(entry)
            if _is_mistyped(entry):
                self._fault(
                    entry, f"{key}[{i}]", 'a name; if these characters belong to it, put it in "..."'
                )
            elif _is_pattern(text):
                patterns.append(text)
            else:
                self._fault(
                    entry,
                    f"{key}[{i}]",
                    f"a name, or a prefix followed by *; it must not begin with {SYSTEM_PREFIX}",
                )
        if isinstance(listed, Items) and not listed.items:  # it would cover everything
            message = "is empty; allowed: at least one. Leave the key out to cover everything"
            self._faults.append(Fault(listed.line, key, message))
        return tuple(patterns)

    def _limits(self, item: Item | None, key: str) -> UserLimits:
        limits: dict[str, int | None] = {}
        keys = self._keys(item, key, tuple(LIMIT_KINDS)) if item is not None else None
        for name, entry in keys.values.items() if keys is not None else ():
            if (kind := LIMIT_KINDS.get(name)) is not None:
                limits[name] = self._number(kind, entry, f"{key}.{name}")
        return UserLimits(**limits)

    def _number(self, kind: ValueKind, item: Item, key: str) -> int | None:
        try:
            return int(kind.parse(_text(item)))
        except ValueError:
            self._fault(item, key, kind.allowed)
            return None

    def _fault(self, item: Item, key: str, allowed: str) -> None:
        if len(self._faults) < FAULTS_MAX:
            self._faults.append(Fault(item.line, key, f"found {item}; allowed: {allowed}"))


def _text(item: Item) -> str:
    """The item's text; empty for a list, a mapping or null."""
    return item.text or "" if isinstance(item, Text) else ""


def _is_mistyped(item: Item) -> bool:
    """Whether typographic quotes or invisible characters would become part of a name."""
    if not isinstance(item, Text) or item.is_quoted:
        return False
    return has_typographic_quotes(_text(item)) or trimmed(_text(item)) != _text(item)


def _is_pattern(text: str) -> bool:
    try:
        check_beginning(text, "a pattern")
    except InvalidRequest:
        return False
    return bool(text) and text[0] != SYSTEM_PREFIX and "*" not in text[:-1]
