"""The connections of a consumer's threads. Django itself checks them only around a request."""

from __future__ import annotations

from django.db import connections


class Connections:
    """Closes a thread's connections, and probes the databases on which they have failed."""

    def __init__(self) -> None:
        self._failed: set[str] = set()

    def release_thread(self) -> None:
        """Close the calling thread's connections."""
        for connection in connections.all(initialized_only=True):
            if connection.errors_occurred:
                self._failed.add(connection.alias)
        connections.close_all()

    def probe_database(self) -> None:
        """Raise unless each database that has failed accepts a connection again."""
        for alias in self._failed.copy():
            connections[alias].ensure_connection()
            connections[alias].close()
            self._failed.discard(alias)
