"""Users for tests: their grants, their tokens, and the users file."""

from collections.abc import Mapping, Sequence
from hashlib import sha256
from pathlib import Path
from typing import Any

import yaml

from allsource.cluster.protocol.user_proof import AccessToken
from allsource.node.admission.grants import Grant, Role


def grant(*roles: Role, **names: str) -> Grant:
    """A grant. `names` holds space-separated patterns, such as `streams="a-* b"`."""
    return Grant(frozenset(roles), **{kind: tuple(some.split()) for kind, some in names.items()})


def token_of(user: str, number: int = 1) -> AccessToken:
    """A deterministic token."""
    return AccessToken(user, sha256(f"{user} {number}".encode()).digest())


def listed(user: str, grants: Sequence[Grant], tokens: Sequence[int] = (1,)) -> dict[str, Any]:
    """A user's entry in the users file."""
    return {
        "name": user,
        "tokens": [f"sha256:{token_of(user, number).digest}" for number in tokens],
        "grants": [{key: sorted(value) for key, value in one._asdict().items() if value} for one in grants],
    }


def write_users(path: Path, *users: Mapping[str, Any]) -> Path:
    """Write the users file atomically."""
    new = path.with_suffix(".new")
    new.touch(0o600)
    new.write_text(yaml.safe_dump(list(users), sort_keys=False))
    return new.replace(path)
