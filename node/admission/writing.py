"""Formats users and namespaces as the entries of a users file."""

import math
from typing import Any

import yaml

from allsource.config.values import written_size
from allsource.node.admission.grants import ROLES, Grant
from allsource.node.admission.users import LIMIT_KINDS, User, UserLimits
from allsource.storage.model.stream_names.namespaces import Namespace
from allsource.storage.model.times import rfc3339


def user_in_file(user: User) -> dict[str, Any]:
    """A user's entry."""
    entry = {
        "name": user.name,
        "tokens": tokens_in_file(user),
        "certificate": user.certificate,
        "grants": [grant_in_file(grant) for grant in user.grants],
        "limits": limits_in_file(user.limits),
    }
    return {key: value for key, value in entry.items() if value}


def namespace_in_file(namespace: Namespace) -> dict[str, Any]:
    """A namespace's entry."""
    quota = {} if namespace.quota_bytes is None else {"bytes": written_size(namespace.quota_bytes)}
    return {"namespace": namespace.name, "prefixes": list(namespace.prefixes), **quota}


def tokens_in_file(user: User) -> list[str]:
    """The user's tokens."""
    until = {digest: f" until {written_expiry(end_us)}" for digest, end_us in user.expiries}
    return [f"sha256:{digest}{until.get(digest, '')}" for digest in user.tokens]


def written_expiry(end_us: int) -> str:
    """The end of a token, without a zero fraction of a second."""
    return rfc3339(end_us).replace(".000000", "")


def grant_in_file(grant: Grant) -> dict[str, Any]:
    """One of a user's grants."""
    roles = [role for role in ROLES if role in grant.roles]
    if grant.namespace is not None:
        return {"roles": roles, "namespace": grant.namespace.name}
    names = {"streams": grant.streams, "tags": grant.tags, "groups": grant.groups}
    return {"roles": roles, **{kind: list(some) for kind, some in names.items() if some}}


def limits_in_file(limits: UserLimits) -> dict[str, str]:
    """The limits that are set."""
    return {name: LIMIT_KINDS[name].show(n) for name, n in limits._asdict().items() if n is not None}


def in_yaml(value: Any, *, flow: bool | None = None) -> str:
    """Compact YAML without a trailing newline."""
    text: str = yaml.safe_dump(
        value, sort_keys=False, default_flow_style=flow, allow_unicode=True, width=math.inf
    )
    return text.rstrip("\n")
