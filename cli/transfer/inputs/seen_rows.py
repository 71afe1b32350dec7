"""Recognizes a row that occurs twice in one input with the same id, as in concatenated dumps that
overlap."""

import weakref
from typing import TYPE_CHECKING

from allsource.cli.event_text.records import Place
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.temporary import explaining_disk_errors, temporary_database
from allsource.storage.model.errors import InvalidRequest

if TYPE_CHECKING:
    import sqlite3

IN_MEMORY = 100_000
"""At least this many of the last rows are in memory. Older ones are in a temporary SQLite database."""
_Key = tuple[str, int, bytes]
"""A stream, a version and an id."""


class SeenRows:
    """The rows of one pass over an input."""

    def __init__(self) -> None:
        self._recent: dict[_Key, tuple[int, Place]] = {}
        self._older: dict[_Key, tuple[int, Place]] = {}
        self._database: sqlite3.Connection | None = None

    def is_repeat(self, row: Stored, content: int) -> bool:
        """Remember a row, and return whether it was seen before. `content` is a hash of its content. Raises
        `InvalidRequest` if a row in memory has its id with other content, or if the temporary file
        fails."""
        key = row.stream, row.version, row.event.id
        if earlier := self._recent.get(key) or self._older.get(key):
            earlier_content, earlier_place = earlier
            if earlier_content != content:
                raise InvalidRequest(
                    f"a different event on {earlier_place} has the same id; give each its own, or remove"
                    " one if they are the same event"
                )
            return True
        if self._database is not None:
            with explaining_disk_errors():
                found = self._database.execute("SELECT 1 FROM rows WHERE key = ?", _packed(key, content))
                if found.fetchone():
                    return True
        if len(self._recent) >= IN_MEMORY:
            self._spill()
        self._recent[key] = content, row.place
        return False

    def _spill(self) -> None:
        """Move the older rows to the database, and make the recent rows the older ones."""
        rows = sorted(_packed(key, content) for key, (content, _) in self._older.items())
        self._older, self._recent = self._recent, {}
        if not rows:
            return
        with explaining_disk_errors():
            if self._database is None:
                self._database = temporary_database(check_same_thread=False)
                weakref.finalize(self, self._database.close)
                self._database.execute("CREATE TABLE rows (key PRIMARY KEY) WITHOUT ROWID")
            self._database.executemany("INSERT OR IGNORE INTO rows VALUES (?)", rows)


def _packed(key: _Key, content: int) -> tuple[bytes]:
    """A row's key in the database, as the parameters of a statement. The key covers the content, so a row
    that reuses the id with other content is not found there."""
    _, _, event_id = key
    return (event_id + hash((key, content)).to_bytes(8, signed=True),)
