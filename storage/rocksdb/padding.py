"""Fills the write-ahead log with zeros to the end of its current block, which makes most syncs cheaper.

To sync a file that has grown, the file system must also write its size and its new extents. To sync bytes
that replace zeros, it writes only those. RocksDB writes at its own offset, so its next records replace the
padding. It reads zeros as unused space, and removes them when it closes the file.

Two properties make this safe:

* The zeros are written with `O_APPEND`, so they never replace a record, whichever file is current.
* They end with the block. Recovery skips from zeros to the next block, so it could skip a record that a
  power cut lost and replay a later one. A record in the next block still requires the file to grow, as it
  does without padding.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from allsource.storage.rocksdb.wal import BLOCK_BYTES, FRAGMENT_HEADER_BYTES, log_files

_WRITE_BYTES_MAX = BLOCK_BYTES // 2
"""After a larger write, the next one is unlikely to fit into the rest of the block."""


class Padding:
    """Pads the newest log file of one database. Call it from the writing thread."""

    def __init__(self, database: Path) -> None:
        self._database = database
        self._log: Path | None = None
        self._size = 0
        """The size of `_log` after it was last padded."""
        self._room = 0
        """The padding that is left. If negative, how much the file has grown at least."""

    def wrote(self, size: int) -> None:
        """Note that RocksDB has logged a batch of `size` bytes."""
        self._room -= FRAGMENT_HEADER_BYTES + size
        if self._room < 0 and size <= _WRITE_BYTES_MAX:
            # The log is complete without padding. If the disk has failed, RocksDB reports it.
            with suppress(OSError):
                if not self._pad(self._size - self._room):  # RocksDB has started another file
                    self._log = max(log_files(self._database), default=(0, None))[1]
                    self._pad(0)

    def _pad(self, size_min: int) -> bool:
        """Returns False, and changes nothing, if the file is gone or smaller than `size_min`."""
        if self._log is None:
            return False
        try:
            file = os.open(self._log, os.O_WRONLY | os.O_APPEND)
        except FileNotFoundError:
            return False
        try:
            size = os.lseek(file, 0, os.SEEK_END)
            if size < size_min:
                return False
            self._room = os.write(file, bytes(-size % BLOCK_BYTES))
            self._size = size + self._room
            return True
        finally:
            os.close(file)
