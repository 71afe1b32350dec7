"""Reports the failures of an import's temporary SQLite databases."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager

from allsource.storage.model.errors import InvalidRequest


@contextmanager
def explaining_disk_errors() -> Iterator[None]:
    """Convert a failure of a temporary database, such as a full disk, to `InvalidRequest`."""
    try:
        yield
    except sqlite3.OperationalError as error:
        raise InvalidRequest(
            f"cannot sort the input in a temporary file: {error}. TMPDIR names its directory"
        ) from None
