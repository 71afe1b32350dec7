"""Decides whether a store was restored, and what its timers and retention then do (rule 132).

Each engine records `Facts` about where its data is, and later passes them to `continuity` together with
those that it finds. No time, and no position in a log, affects that decision.
"""

from typing import Literal, NamedTuple

from allsource.storage.model.deletion.retention import Policies

RETENTION_WAIT_S = 900.0
"""How long retention waits after an interruption."""
WAITS_SINCE = "retention waits since"
"""A key of a store's metadata: when that wait began, in seconds since 1970. Retention empties it after the
wait, and no other wait begins until then, so frequent restarts cannot stop retention for ever."""
WAITING = (
    "the store cannot tell its last outage from a restore, so retention waits for up to"
    f" {RETENTION_WAIT_S / 60:.0f} minutes and then resumes by itself. Timers fire meanwhile"
)

Continuity = Literal["unbroken", "interrupted", "copied"]
"""`interrupted` is an outage, or a restore that has left no proof, such as that of a disk snapshot."""


class Site(NamedTuple):
    """Where a store is. The values mean nothing, except that they change."""

    files: str
    """Changes when the files or the tables are copied."""
    device: str
    """Changes with the machine's boot and the device, or with each start of a PostgreSQL server."""
    mount: str = ""
    """Changes whenever the device is mounted, as at each start of a container."""
    is_exact: bool = True
    """Whether only a copy changes `files`. Some file systems renumber their files at each mount."""


class Server(NamedTuple):
    """The PostgreSQL server of a store. A value is empty if it is unknown."""

    database: str = ""
    """The object id of the database. A copy from a template has another, but the same ids of tables."""
    system: str = ""
    """The identifier that `initdb` has chosen. Standbys and base backups share it."""
    catalog: str = ""
    """The version of the system catalogs, which changes with a major release."""


class Facts(NamedTuple):
    """What an engine knows of its data's whereabouts."""

    site: Site
    server: Server = Server()
    is_overwritten: bool = False
    """Whether older files were written over the store's own."""


def continuity(recorded: Facts, found: Facts) -> Continuity:
    """What has happened to a store since it recorded its facts.

    Two new servers give a dump the same object ids. `pg_upgrade` also takes the ids to a new server, but
    to one of another release, and that is no copy.
    """
    old, new = recorded.server, found.server
    if (
        found.is_overwritten
        or (found.site.is_exact and found.site.files != recorded.site.files)
        or _differ(old.database, new.database)
        or (_differ(old.system, new.system) and old.catalog == new.catalog)
    ):
        return "copied"
    return "unbroken" if found.site == recorded.site else "interrupted"


def _differ(old: str, new: str) -> bool:
    return "" != old != new != ""


def retention_waits(since: bytes, now_s: float) -> bool:
    """Whether the wait with this value of `WAITS_SINCE` still lasts. A clock that has stepped back does
    not prolong it without bound."""
    return abs(now_s - float(since)) < RETENTION_WAIT_S


class WaitingPolicies:
    """The policies that a process has found waiting. A user who changes them has seen their effect."""

    def __init__(self) -> None:
        self._first: Policies | None = None
        self._have_changed = False

    def still_wait(self, policies: Policies, *, is_recorded: bool) -> bool:
        """Whether these policies wait. `is_recorded` is the result of `retention_waits`."""
        if not is_recorded:
            self._first, self._have_changed = None, False
        elif self._first is None:
            self._first = policies
        self._have_changed |= is_recorded and policies != self._first
        return is_recorded and not self._have_changed
