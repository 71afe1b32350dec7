"""Finds the ids that an input has more than once in a partition.

The source may have accepted the appends A B and C B, because it indexes only the first id of each part.
An import usually begins a part with each event, and the second B would then be rejected. So of the
events with one id, only one may begin a part. A temporary SQLite database holds the ids.
"""

from collections.abc import Iterable

from allsource.cli.event_text.records import Place
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.temporary import explaining_disk_errors, temporary_database
from allsource.storage.model.partition import partition_of

_REUSED = """
SELECT id, may_continue_part, line, item FROM ids
WHERE id IN (SELECT id FROM ids GROUP BY id HAVING count(*) > 1) ORDER BY rowid"""


class ReusedIds:
    """Collects the ids of an input, for a cluster with this number of `partitions`. Its methods raise
    `InvalidRequest` if the temporary file fails."""

    def __init__(self, partitions: int) -> None:
        self._partitions = partitions
        self._database = temporary_database()
        self._database.execute("CREATE TABLE ids (id, may_continue_part, line, item)")
        self._previous_stream_and_time: tuple[str, int] = ("", 0)

    def add(self, events: Iterable[Stored]) -> None:
        """Remember the ids of the next events. The events must still have their original times."""
        rows, previous = [], self._previous_stream_and_time
        for stream, _, event, (line, item), time_us, _, _ in events:
            key = event.id + partition_of(stream, self._partitions).to_bytes(2)
            rows.append((key, int(previous == (stream, time_us)), line, item))
            previous = stream, time_us
        self._previous_stream_and_time = previous
        with explaining_disk_errors():
            self._database.executemany("INSERT INTO ids VALUES (?, ?, ?, ?)", rows)

    def take(self) -> set[Place]:
        """Return the lines of the events that must not begin a part, and start over. For each reused id,
        these are all its events except the last one that certainly began a part in the source."""
        reused: set[Place] = set()
        indexed: dict[bytes, Place] = {}
        with explaining_disk_errors():
            for key, may_continue_part, *place in self._database.execute(_REUSED):
                reused.add(Place(*place))
                if not may_continue_part:
                    indexed[key] = Place(*place)
            self._database.execute("DELETE FROM ids")
        return reused.difference(indexed.values())

    def close(self) -> None:
        self._database.close()
