"""The column families of a database, some of which were replaced: which one on the disk counts.

A family of ours (`keys`) lies under its own name until `mending` puts a copy in its place; the copy's name
has a number behind it, `events.1`. RocksDB's default family, which is not used otherwise, says which one
counts::

    events -> events.1

A family that does not count is what an interrupted copy has left. It is dropped at the next opening.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from rocksdict import Options, Rdict, WriteBatch

from allsource.storage.model.errors import BEGIN_ANEW, Corrupt
from allsource.storage.rocksdb.keys import COLUMN_FAMILIES

_DEFAULT = "default"
_NUMBER = "."


def role_of(name: str) -> str:
    """Which family of ours lies, or lay, under this name."""
    return name.partition(_NUMBER)[0]


def next_name(name: str) -> str:
    """The name of what is to take the place of the family with this one."""
    role, _, number = name.partition(_NUMBER)
    return f"{role}{_NUMBER}{int(number or 0) + 1}"


def options_on_disk(path: Path, options: Mapping[str, Options]) -> dict[str, Options]:
    """The families to open at `path`, with the options of their roles: those that are there, or those of a
    new database. `options` are by role. Raises `Corrupt` if an existing database lacks a role."""
    if not (path / "CURRENT").exists():
        return dict(options)
    there = [name for name in Rdict.list_cf(str(path)) if name != _DEFAULT]
    if missing := sorted(set(COLUMN_FAMILIES) - set(map(role_of, there))):
        raise Corrupt(
            f"the MANIFEST in {path} is truncated: it lacks the column family {missing[0]}; {BEGIN_ANEW}",
            path=str(path),
        )
    return {name: options[role_of(name)] for name in there}


def names_that_count(db: Rdict) -> dict[str, str]:
    """By role."""
    return {role: (db.get(role.encode()) or role.encode()).decode() for role in COLUMN_FAMILIES}


def make_count(batch: WriteBatch, name: str) -> None:
    """Have the family of this name count from now on, in the place of the one with its role."""
    batch.put(role_of(name).encode(), name.encode())


def drop_others(db: Rdict, there: Iterable[str], counting: Mapping[str, str]) -> None:
    """Drop the families that do not count."""
    for name in set(there) - set(counting.values()):
        db.drop_column_family(name)


class OneFamilyBatch:
    """A batch that keeps what is put into one family, for the copy of that family alone."""

    def __init__(self, source: Any, copy: Any) -> None:
        """The two handles."""
        self.batch = WriteBatch(raw_mode=True)
        self._source = source
        self._copy = copy

    def put(self, key: bytes, value: bytes, handle: Any) -> None:
        if handle is self._source:
            self.batch.put(key, value, self._copy)


class BothBatch:
    """A batch that changes a family and the copy of it that is being made alike.

    It stands where a `WriteBatch` does; `batch` is what RocksDB takes.
    """

    def __init__(self, source: Any, copy: Any) -> None:
        """The two handles."""
        self.batch = WriteBatch(raw_mode=True)
        self._source = source
        self._copy = copy

    def put(self, key: bytes, value: bytes, handle: Any) -> None:
        self.batch.put(key, value, handle)
        if handle is self._source:
            self.batch.put(key, value, self._copy)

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
