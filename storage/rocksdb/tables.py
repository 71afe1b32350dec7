"""Lists the table files of a column family."""

import re
from collections.abc import Iterator
from typing import NamedTuple

from rocksdict import Rdict

_TABLE = re.compile(r"^ (\d+):(\d+)\[[^]]*]\['(\w*)'[^']*'(\w*)'", re.MULTILINE)
"""A table's number, size, first key and last key in RocksDB's listing."""


class Table(NamedTuple):
    """A table file, with its first and last key."""

    first: bytes
    last: bytes
    size: int


def tables_of(family: Rdict) -> list[Table]:
    """The live tables of a family."""
    return list(tables_by_name(family).values())


def tables_by_name(family: Rdict) -> dict[str, Table]:
    """The same, by the names of their files."""
    return {
        f"{row[1]:0>6}.sst": Table(bytes.fromhex(row[3]), bytes.fromhex(row[4]), int(row[2]))
        for row in _listing(family)
    }


def table_names(family: Rdict) -> set[str]:
    """The file names of those tables."""
    return {f"{row[1]:0>6}.sst" for row in _listing(family)}


def _listing(family: Rdict) -> Iterator[re.Match[str]]:
    """rocksdict's `live_files` lists all families together, and holds the GIL meanwhile."""
    return _TABLE.finditer(family.property_value("rocksdb.sstables") or "")
