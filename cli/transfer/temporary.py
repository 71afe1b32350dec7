"""The temporary SQLite databases of an import. Python may lack SQLite, and not every import needs one."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from allsource.storage.model.errors import InvalidRequest

if TYPE_CHECKING:
    from sqlite3 import Connection


def temporary_database(*, check_same_thread: bool = True) -> Connection:
    """A database that is deleted when it is closed, or the process ends."""
    import sqlite3

    return sqlite3.connect("", check_same_thread=check_same_thread)


@contextmanager
def explaining_disk_errors() -> Iterator[None]:
    """Convert a failure of a temporary database, such as a full disk, to `InvalidRequest`."""
    import sqlite3

    try:
        yield
    except sqlite3.OperationalError as error:
        raise InvalidRequest(
            f"cannot sort the input in a temporary file: {error}. TMPDIR names its directory"
        ) from None
