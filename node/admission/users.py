"""Users with their credentials, grants and limits, and what a change of the users file revokes."""

import hashlib
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Literal, NamedTuple

from allsource.cluster.protocol.user_proof import CERTIFICATE, digest_of
from allsource.config.values import KIB, TIB, Count, Size, ValueKind
from allsource.node.admission.grants import Grant, Rights, Role
from allsource.storage.model.deletion.erasure_scope import ErasureScope
from allsource.storage.model.stream_names.namespaces import NO_NAMESPACES, Namespace, Namespaces

LimitName = Literal["connections", "inflight", "bytes_per_s", "events_per_s", "tag_bytes"]


class UserLimits(NamedTuple):
    """A user's limits on each node. None means unlimited."""

    connections: int | None = None
    """Connections to both ports together."""
    inflight: int | None = None
    """Requests in flight, over all connections. Further ones wait."""
    bytes_per_s: int | None = None
    """Bytes of events appended and read."""
    events_per_s: int | None = None
    tag_bytes: int | None = None
    """Bytes stored under one tag, across the whole cluster."""

    @property
    def has_rate(self) -> bool:
        """Whether events or bytes per second are limited."""
        return self.events_per_s is not None or self.bytes_per_s is not None


NO_LIMITS = UserLimits()

LIMIT_KINDS: Mapping[str, ValueKind] = {
    "connections": Count(1, 100_000),
    "inflight": Count(1, 100_000),
    "bytes_per_s": Size(KIB, TIB),
    "events_per_s": Count(1, 1_000_000_000),
    "tag_bytes": Size(KIB, 1 << 60),
}
"""The syntax and range of each limit."""
QUOTA = Size(KIB, 1 << 60)
"""The syntax and range of a namespace's quota."""


@dataclass(frozen=True)
class User:
    """An application or a person."""

    name: str
    tokens: tuple[str, ...] = field(default=(), repr=False)
    """The digests of its tokens: two at most."""
    certificate: bool = False
    """Whether a client certificate with this name authenticates as the user."""
    grants: tuple[Grant, ...] = ()
    limits: UserLimits = NO_LIMITS
    is_superuser: bool = False
    """The caller presented the client secret or the cluster secret, and may make any request."""
    expiries: tuple[tuple[str, int], ...] = field(default=(), repr=False)
    """The digest of each token that expires, and its end in microseconds since 1970."""

    @cached_property
    def rights(self) -> Rights:
        """The merged grants."""
        return Rights.of(self.grants)

    def has(self, role: Role) -> bool:
        """Whether the user has the role on anything."""
        return role in self.rights.roles

    def namespaces(self, role: Role | None = None) -> tuple[Namespace, ...]:
        """The namespaces in which a grant gives the user this role, or any."""
        grants = [grant for grant in self.grants if role is None or role in grant.roles]
        return tuple(dict.fromkeys([grant.namespace for grant in grants if grant.namespace is not None]))

    @cached_property
    def is_in_namespace(self) -> bool:
        """Whether a grant names a namespace."""
        return bool(self.namespaces())

    @cached_property
    def sees_all_policies(self) -> bool:
        """False for the user of a namespace, unless it has `ops` or a grant on all streams."""
        streams = self.rights.read_streams, self.rights.delete_streams
        return not self.is_in_namespace or self.has("ops") or any(each.covers_all() for each in streams)

    def sees_policy(self, prefix: str) -> bool:
        """Whether the user sees all retention policies, or may read or delete a stream with this prefix."""
        return self.sees_all_policies or any(
            streams.covers_all(prefix)
            or any(name.startswith(prefix) for name in (*streams.beginnings, *streams.whole))
            for streams in (self.rights.read_streams, self.rights.delete_streams)
        )

    @cached_property
    def erasure_scope(self) -> ErasureScope | None:
        """None if the user has the role `delete` in no namespace, or on all streams."""
        names, streams = sorted(each.name for each in self.namespaces("delete")), self.rights.delete_streams
        if not names or streams.covers_all():
            return None
        return ErasureScope(tuple(names), tuple(sorted(streams.whole)), streams.beginnings)

    @cached_property
    def reads_erasure_scope(self) -> bool:
        """Whether it may read all streams of the namespaces in which it may delete."""
        covers_all = self.rights.read_streams.covers_all
        return all(all(map(covers_all, each.stream_prefixes)) for each in self.namespaces("delete"))

    def with_tokens(self, tokens: Mapping[str, int | None]) -> User:
        """With these digests, each with its end or None."""
        expiries = tuple((digest, end_us) for digest, end_us in tokens.items() if end_us is not None)
        return replace(self, tokens=tuple(tokens), expiries=expiries)

    @property
    def token_ends(self) -> dict[str, int | None]:
        """The argument of `with_tokens`."""
        return dict.fromkeys(self.tokens) | dict(self.expiries)

    @property
    def is_operator(self) -> bool:
        """Whether the user may see the state of a node whose users are not confirmed."""
        return self.has("ops") or self.has("admin")

    @property
    def credentials(self) -> tuple[str, ...]:
        """What authenticates as this user: the token digests, and `CERTIFICATE` if allowed."""
        return (*self.tokens, CERTIFICATE) if self.certificate else self.tokens


WITH_CLIENT_SECRET = User("(the clients' key)", is_superuser=True)
WITH_CLUSTER_SECRET = User(
    "(the nodes' key)", grants=(Grant(frozenset(("ops", "admin"))),), is_superuser=True
)
"""The caller of a signed request (`config.admin_key`). No real user can have either name."""
WITH_OPERATOR_LINK = replace(WITH_CLUSTER_SECRET, name="(the console's link)")
"""The caller whose token was made with the cluster secret (`config.sign_in`)."""


class Users:
    """All users of a cluster, by name, and its namespaces."""

    def __init__(self, users: Sequence[User] = (), namespaces: Namespaces = NO_NAMESPACES) -> None:
        self.namespaces = namespaces
        self._by_name = {user.name: user for user in users}
        self._by_digest = {digest: user for user in users for digest in user.tokens}

    def __iter__(self) -> Iterator[User]:
        return iter(self._by_name.values())

    def __len__(self) -> int:
        return len(self._by_name)

    @cached_property
    def digest(self) -> int:
        """A positive number that identifies these users, whatever the order and the layout of their file.
        Nodes compare it, so a later release must compute the same number for the same file."""
        users: dict[str, object] = {
            user.name: [
                sorted((*user.credentials, *(f"{digest} {end}" for digest, end in user.expiries))),
                sorted([sorted(names) for names in grant[:4]] for grant in user.grants),
                {name: limit for name, limit in user.limits._asdict().items() if limit is not None},
            ]
            for user in self
        }
        for each in self.namespaces:  # no user's name has a space
            users[f"namespace {each.name}"] = [sorted(each.prefixes), each.quota_bytes]
        return 1 + int.from_bytes(hashlib.sha256(json.dumps(users, sort_keys=True).encode()).digest()[:6])

    def unexpired(self, now_us: int) -> Users:
        """Without the tokens that have expired."""
        ended = {digest for user in self for digest, end_us in user.expiries if end_us <= now_us}

        def valid(user: User) -> User:
            tokens = {digest: end for digest, end in user.token_ends.items() if digest not in ended}
            return user if len(tokens) == len(user.tokens) else user.with_tokens(tokens)

        return Users(list(map(valid, self)), self.namespaces) if ended else self

    @cached_property
    def expiries(self) -> list[tuple[int, str]]:
        """The end of each token that has one, with its user, the earliest first."""
        return sorted((end_us, user.name) for user in self for _, end_us in user.expiries)

    def named(self, name: str) -> User | None:
        """The user of this name."""
        return self._by_name.get(name)

    def with_token(self, text: str) -> User | None:
        """The user who has this token. Digests are compared, so timing reveals nothing about a token."""
        return self._by_digest.get(digest_of(text))

    def digests_of(self, user: str) -> Sequence[str]:
        """The digests of the user's tokens (`KnownUsers`)."""
        known = self._by_name.get(user)
        return known.tokens if known is not None else ()

    def is_certified(self, user: str) -> bool:
        """Whether a certificate authenticates as the user."""
        known = self._by_name.get(user)
        return known is not None and known.certificate

    def keeps(self, before: User, credential: str) -> bool:
        """Whether the credential is still valid and its user still has all the rights of `before`."""
        now = self._by_name.get(before.name)
        if now is None or credential not in now.credentials:
            return False
        return now is before or now.rights.include(before.rights)


AS_OF = re.compile(r"as-of-(\d{8}T\d{6}\.\d{6}Z)")
"""The name of the entry that gives the revision of the cluster's users that a file was written from. It is
data, so that a YAML tool keeps it, and 0.13 takes it for a user who can do nothing."""
REVOKED = "# Revoked: the certificates of {}. Keep this line."
"""Takes the place of a removed user with certificates, so that no later one of that name accepts
them. Users files have this text, so it must not change."""


def revoked_in(text: str) -> set[str]:
    """The names of removed users who had certificates."""
    before, _, after = map(re.escape, REVOKED.partition("{}"))
    return set(re.findall(rf"{before}(\S+){after}", text))


def changes(before: Users, after: Users) -> str:
    """Describe for the log what a new users file changes. Empty if nothing changed."""
    old, new = _by_name(before), _by_name(after)
    changed = {name for name in old.keys() & new.keys() if old[name] != new[name]}
    by_change = {"added": new.keys() - old.keys(), "removed": old.keys() - new.keys(), "changed": changed}
    return "; ".join(f"{what} {', '.join(sorted(some))}" for what, some in by_change.items() if some)


def _by_name(users: Users) -> dict[str, User | Namespace]:
    namespaces = {f"namespace {each.name}": each for each in users.namespaces}
    return {**namespaces, **{user.name: user for user in users}}
