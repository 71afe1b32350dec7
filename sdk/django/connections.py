"""The connections of a consumer's threads. Django itself checks and returns them only around a request."""

import sys
from collections.abc import Iterator
from contextlib import suppress
from traceback import walk_tb

from django.db import Error, connections
from django.db.utils import DatabaseErrorWrapper

from allsource.client.consuming.database_errors import (
    OWN_READ_ONLY,
    Cause,
    ReadOnlyDatabase,
    cause_of,
    error_chain,
)
from allsource.client.read_models.blocking_tables import drain_pool
from allsource.client.read_models.tables import CHOSE_READ_ONLY, IMPOSES_READ_ONLY


def return_pooled() -> None:
    """Give the calling thread's pooled connections back. An idle thread would keep others waiting."""
    for connection in connections.all(initialized_only=True):
        if connection.settings_dict["OPTIONS"].get("pool"):
            connection.close()


def replace_pooled(alias: str) -> None:
    """Replace the connections of a database's pool, if it has one."""
    if (pool := getattr(connections[alias], "pool", None)) is not None:
        drain_pool(pool)


class Connections:
    """Closes a thread's connections, and probes the databases whose errors have ended a call."""

    def __init__(self) -> None:
        self._failed: dict[tuple[str, bool], object] = {}
        """A token of the last failure, by the alias and by whether it has refused a write."""
        self._were_read_only: set[str] = set()

    after_call = staticmethod(return_pooled)

    def release_thread(self) -> None:
        """Close the calling thread's connections. After a failure, its exception must be active."""
        if (error := sys.exception()) is not None:
            aliases, is_read_only = set(_aliases_in(error)), cause_of(error) is Cause.READ_ONLY
            if is_read_only and aliases and all(map(_chose_read_only, aliases)):
                for each in error_chain(error):
                    vars(each)[OWN_READ_ONLY] = True
            else:
                self._failed.update({(alias, is_read_only): object() for alias in aliases})
        connections.close_all()

    def replace_connections(self) -> None:
        """As a table does, for the databases that have refused a write."""
        for alias in self._were_read_only.copy():
            replace_pooled(alias)

    def probe_database(self) -> None:
        """Raise unless each database that has failed is available again."""
        for (alias, needs_primary), token in self._failed.copy().items():
            with connections[alias].cursor() as cursor:
                if needs_primary:
                    self._were_read_only.add(alias)
                    cursor.execute(f"SELECT pg_is_in_recovery() OR {IMPOSES_READ_ONLY}")
                    if cursor.fetchone()[0]:
                        raise ReadOnlyDatabase(
                            "the server is a standby or read-only, and accepts no writes"
                        )
            connections[alias].close()
            if self._failed.get((alias, needs_primary)) is token:  # else it has failed again meanwhile
                del self._failed[alias, needs_primary]


def _chose_read_only(alias: str) -> bool:
    """Ask the calling thread's connection. If it cannot tell, the probe decides."""
    with suppress(Error), connections[alias].cursor() as cursor:
        cursor.execute(f"SELECT {CHOSE_READ_ONLY}")
        return bool(cursor.fetchone()[0])
    return False


def _aliases_in(error: BaseException) -> Iterator[str]:
    """The databases that have raised an error. Only the frame that has translated it names them."""
    for each in error_chain(error):
        for frame, _ in walk_tb(each.__traceback__):
            if isinstance(translator := frame.f_locals.get("self"), DatabaseErrorWrapper):
                yield vars(translator)["wrapper"].alias
