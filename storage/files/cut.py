"""CUT: the file in a checkpoint that records the commit index of every partition at one instant.

A cluster's checkpoints are taken one after another, so each holds more than the cut. A restore that ends
every log at the cut gets a state that the cluster really had. The file is separate from FORMAT because
earlier releases reject unknown fields there, and ignore unknown files.
"""

from __future__ import annotations

import zlib
from pathlib import Path
from typing import NamedTuple

import msgspec

from allsource.storage.files.durable import explained, write_durably

CUT = "CUT"


class Cut(NamedTuple):
    """A consistent cut of a cluster."""

    name: str
    """The name that the checkpoint was given. The directory may have been renamed since."""
    indexes: tuple[int, ...]
    """The commit index of each partition."""


class _Stored(msgspec.Struct):
    name: str
    indexes: tuple[int, ...]
    crc32: int


def write_cut(checkpoint: Path, cut: Cut) -> None:
    """Store a cut in a finished checkpoint. Raises `DiskFull` or `StorageFault`."""
    with explained(checkpoint, "write to"):
        write_durably(checkpoint / CUT, msgspec.json.encode(_Stored(*cut, _checksum(cut))) + b"\n")


def read_cut(checkpoint: Path) -> Cut | None:
    """The cut of a checkpoint; None if the file is missing, incomplete or corrupt."""
    with explained(checkpoint, "read"):
        try:
            stored = msgspec.json.decode((checkpoint / CUT).read_bytes(), type=_Stored)
        except (FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError):
            return None
    cut = Cut(stored.name, stored.indexes)
    return cut if stored.crc32 == _checksum(cut) else None


def _checksum(cut: Cut) -> int:
    return zlib.crc32(msgspec.json.encode(cut))
