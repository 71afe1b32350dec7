"""Users and their access tokens for the tests of the HTTP API."""

from pathlib import Path

import structlog

from allsource.node.admission.watcher import UsersWatcher
from allsource.node.observe.audit import Audit
from tests.node.admission.matrix import USERS
from tests.node.users import listed, write_users

KEY, CLIENT_KEY = "the nodes' key", "the clients' key"


def users_of_matrix(directory: Path) -> Path:
    return write_users(directory / "users.yaml", *(listed(name, grants) for name, grants in USERS.items()))


def watcher(directory: Path) -> UsersWatcher:
    """A `UsersWatcher` with all the users of the matrix."""
    return UsersWatcher(users_of_matrix(directory), Audit(structlog.get_logger()))


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}
