"""Finds the ids that an export has more than once in a partition.

A cluster indexes only the first id of each part, so a source can have an id twice. An import that indexed
the earlier event could not store the later one. The ids wait in a temporary SQLite database.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable

from allsource.cli.records import Place
from allsource.cli.transfer.lines import Stored
from allsource.cli.transfer.sorting import explaining_disk_errors
from allsource.storage.model.partition import partition_of

_EARLIER = """
WITH reused AS (SELECT id, max(rowid) AS last FROM ids GROUP BY id HAVING count(*) > 1)
SELECT line, item FROM ids JOIN reused USING (id) WHERE ids.rowid < last"""


class ReusedIds:
    """For a cluster with this number of `partitions`. Its methods raise `InvalidRequest` if the temporary
    file fails."""

    def __init__(self, partitions: int) -> None:
        self._partitions = partitions
        self._database = sqlite3.connect("")  # deleted when it is closed, or the process ends
        self._database.execute("CREATE TABLE ids (id, line, item)")

    def add(self, events: Iterable[Stored]) -> None:
        """Take the next events of one export, in the order in which each partition stores them."""
        rows = [
            (each.event.id + partition_of(each.stream, self._partitions).to_bytes(2), *each.place)
            for each in events
        ]
        with explaining_disk_errors():
            self._database.executemany("INSERT INTO ids VALUES (?, ?, ?)", rows)

    def take(self) -> set[Place]:
        """Forget the events, and return those whose id a later one has too."""
        with explaining_disk_errors():
            earlier = {Place(*row) for row in self._database.execute(_EARLIER)}
            self._database.execute("DELETE FROM ids")
        return earlier

    def close(self) -> None:
        self._database.close()
