"""Keeps what `extract` has selected from one partition in a temporary SQLite database. Several chains of
backups can each supply a part, in any order, and a stream can be larger than the memory."""

import pickle
from collections.abc import Iterable, Iterator
from itertools import starmap
from typing import NamedTuple

from allsource.cli.transfer.stream_state.deleted_copies import COPY_KEY_BYTES, may_be_copy
from allsource.cli.transfer.stream_state.deletions import copy_key
from allsource.cli.transfer.temporary import temporary_database
from allsource.storage.model.events import Event

_SCHEMA = """
    CREATE TABLE records (stream, number, log_index, timestamp_us, first_version, by_user, timer_revision);
    CREATE INDEX by_number ON records (stream, number);
    CREATE TABLE events (
        position INTEGER PRIMARY KEY, stream, version, id_start, copy_key, may_be_copy, event
    );
    CREATE UNIQUE INDEX by_version ON events (stream, version);
"""


class Recorded(NamedTuple):
    """A deletion record."""

    number: int
    """Its version in the partition's deletion stream."""
    log_index: int
    timestamp_us: int
    first_version: int
    """The stream's first remaining version after it."""
    by_user: bool
    timer_revision: int
    """The revision of the timer record whose timers it has cancelled, or 0."""


class Spool:
    """The methods raise `sqlite3.Error` if the temporary file fails."""

    def __init__(self) -> None:
        self._database = temporary_database()
        self._database.executescript(_SCHEMA)

    def close(self) -> None:
        self._database.close()

    def add_record(self, stream: str, record: Recorded) -> None:
        self._database.execute("INSERT INTO records VALUES (?, ?, ?, ?, ?, ?, ?)", (stream, *record))

    def records(self, stream: str) -> Iterator[Recorded]:
        """A stream's records, each once and oldest first."""
        query = """
            SELECT number, log_index, timestamp_us, first_version, by_user, max(timer_revision)
            FROM records WHERE stream = ? GROUP BY number ORDER BY number
        """
        return starmap(Recorded, self._database.execute(query, (stream,)))

    def add_events(self, events: Iterable[Event]) -> int:
        """Add those that are new, and return their number."""
        statement = "INSERT OR IGNORE INTO events VALUES (?, ?, ?, ?, ?, ?, ?)"
        return self._database.executemany(statement, map(_row_of, events)).rowcount

    def events(self) -> Iterator[Event]:
        """All events, in the order of the log."""
        return starmap(_event_of, self._database.execute("SELECT event FROM events ORDER BY position"))

    def last_event(self, stream: str) -> Event | None:
        query = "SELECT event FROM events WHERE stream = ? ORDER BY version DESC LIMIT 1"
        return next(starmap(_event_of, self._database.execute(query, (stream,))), None)

    def missing(self, stream: str, first: int, last: int) -> Iterator[tuple[int, int]]:
        """The ranges of versions from `first` to `last` that have no event."""
        query = "SELECT version FROM events WHERE stream = ? ORDER BY version"
        for (version,) in self._database.execute(query, (stream,)):
            if first < version:
                yield first, version - 1
            first = version + 1
        if first <= last:
            yield first, last

    def has_undeleted_copy(self, stream: str) -> bool:
        """Whether one of the stream's events is a copy of another."""
        query = """
            SELECT id_start FROM events WHERE stream = :stream
            INTERSECT SELECT copy_key FROM events WHERE stream = :stream LIMIT 1
        """
        return bool(self._database.execute(query, {"stream": stream}).fetchall())

    def has_only_originals(self, stream: str) -> bool:
        """Whether the stream's events have distinct ids, and none may be an undeleted copy of any event."""
        query = """
            SELECT count(*) = count(DISTINCT copy_key) AND NOT max(may_be_copy) FROM events WHERE stream = ?
        """
        return bool(self._database.execute(query, (stream,)).fetchone()[0])

    def drop(self, stream: str) -> None:
        self._database.execute("DELETE FROM events WHERE stream = ?", (stream,))


def _row_of(event: Event) -> tuple[int, str, int, bytes, bytes, bool, bytes]:
    keys = event.id[:COPY_KEY_BYTES], copy_key(event.stream, event.id), may_be_copy(event.id, event.version)
    return event.position, event.stream, event.version, *keys, pickle.dumps((tuple(event), event.labels))


def _event_of(packed: bytes) -> Event:
    fields, labels = pickle.loads(packed)
    return Event(*fields).with_labels(labels)
