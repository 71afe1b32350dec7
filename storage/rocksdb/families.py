"""Tracks which column family on disk is active for each role.

A family (`keys`) is stored under its role's name until `repair` replaces it with a numbered copy, such as
`events.1`. RocksDB's otherwise unused default family maps each role to its active family::

    events -> events.1

An inactive family is left over from an interrupted repair. If it holds `CURSOR`, the repair continues with
it. Otherwise it is dropped at the next open. No process writes to a database without mirroring the
write into such a copy or dropping the copy, so a copy that has a cursor has missed no write.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from rocksdict import Options, Rdict, WriteBatch

from allsource.storage.model.errors import STORE_ADVICE, Corrupt
from allsource.storage.rocksdb.keys import COLUMN_FAMILIES

CURSOR = b"\xff\xff\xffcursor"
"""The key in an unfinished copy that says where copying continues. It sorts after all partitions."""
_DEFAULT = "default"
_NUMBER = "."


def role_of(name: str) -> str:
    """The role of the column family with this name."""
    return name.partition(_NUMBER)[0]


def next_name(name: str) -> str:
    """The name for the copy that replaces this family."""
    role, _, number = name.partition(_NUMBER)
    return f"{role}{_NUMBER}{int(number or 0) + 1}"


def options_on_disk(path: Path, options: Mapping[str, Options]) -> dict[str, Options]:
    """The families to open at `path`, with their options: the existing ones, or those of a new database.
    `options` is keyed by role. Raises `Corrupt` if an existing database lacks a role."""
    if not (path / "CURRENT").exists():
        return dict(options)
    on_disk = [name for name in Rdict.list_cf(str(path)) if name != _DEFAULT]
    if missing := sorted(set(COLUMN_FAMILIES) - set(map(role_of, on_disk))):
        raise Corrupt(
            f"the MANIFEST in {path} is truncated: it lacks the column family {missing[0]}; {STORE_ADVICE}",
            path=str(path),
        )
    return {name: options[role_of(name)] for name in on_disk}


def active_names(db: Rdict) -> dict[str, str]:
    """The name of the active family for each role."""
    return {role: (db.get(role.encode()) or role.encode()).decode() for role in COLUMN_FAMILIES}


def activate(batch: WriteBatch, name: str) -> None:
    """Make this family the active one for its role."""
    batch.put(role_of(name).encode(), name.encode())


def drop_inactive(db: Rdict, on_disk: Iterable[str], active: Mapping[str, str]) -> str | None:
    """Drop the inactive families, except a copy that a repair can continue. Returns the name of that."""
    inactive, kept = set(on_disk) - set(active.values()), None
    for name in inactive.intersection(map(next_name, active.values())):
        with suppress(Exception):  # an unreadable copy is dropped
            if db.get_column_family(name).get(CURSOR):
                kept = name
    for name in inactive:
        if name != kept:
            db.drop_column_family(name)
    return kept


class OneFamilyBatch:
    """A batch that redirects one family's puts to its copy, and discards all others."""

    def __init__(self, source: Any, copy: Any) -> None:
        """`source` and `copy` are column family handles."""
        self.batch = WriteBatch(raw_mode=True)
        self._source = source
        self._copy = copy

    def put(self, key: bytes, value: bytes, handle: Any) -> None:
        if handle is self._source:
            self.batch.put(key, value, self._copy)


class MirroredBatch(OneFamilyBatch):
    """A `WriteBatch` wrapper that applies one family's changes to its copy too. Pass `batch` to RocksDB."""

    def put(self, key: bytes, value: bytes, handle: Any) -> None:
        self.batch.put(key, value, handle)
        super().put(key, value, handle)

    def delete(self, key: bytes, handle: Any) -> None:
        self.batch.delete(key, handle)
        if handle is self._source:
            self.batch.delete(key, self._copy)

    def delete_range(self, begin: bytes, end: bytes, handle: Any) -> None:
        self.batch.delete_range(begin, end, handle)
        if handle is self._source:
            self.batch.delete_range(begin, end, self._copy)

    def size_in_bytes(self) -> int:
        size: int = self.batch.size_in_bytes()
        return size
