"""`SyncedMark`: a file beside the database that records how far it is known to be synced."""

import os
import zlib
from pathlib import Path

from allsource.storage.files.durable import explained, write_durably
from allsource.storage.model.errors import STORE_ADVICE, Corrupt


class SyncedMark:
    """The sequence number that the last completed sync covered. It distinguishes a torn tail from
    corruption.

    A write-ahead log that ends early looks the same after a power loss in the middle of a record (harmless,
    because the record was never acknowledged) and after later corruption or truncation. The mark is written
    *after* each sync and is not synced itself, so it can lag but never runs ahead. A database that ends
    before its mark has lost durable data (RULES.md rule 17).
    """

    def __init__(self, path: Path, *, read_only: bool = False) -> None:
        """Open the mark, creating it at 0 unless `read_only`; raises `Corrupt` if it is malformed."""
        with explained(path.parent, "open the file SYNCED in"):
            if not read_only and not path.exists():
                self.write(path, 0)
            self._file = os.open(path, (os.O_RDONLY if read_only else os.O_RDWR) | os.O_CLOEXEC)
            raw = os.pread(self._file, 64, 0)
        self.sequence = int.from_bytes(raw[:8], "big")
        if raw != self._packed(self.sequence):
            os.close(self._file)
            raise Corrupt(
                f"{path} is unreadable, so the log cannot be checked for lost writes; {STORE_ADVICE}"
            )

    @classmethod
    def write(cls, path: Path, sequence: int) -> None:
        """Durably create the mark for a database that holds everything up to `sequence`."""
        write_durably(path, cls._packed(sequence))

    def advance(self, sequence: int) -> None:
        """Record that everything up to `sequence` is synced. Any thread can call it, but not
        concurrently."""
        os.pwrite(self._file, self._packed(sequence), 0)
        self.sequence = sequence

    def make_durable(self) -> int:
        """Sync the file, and return a sequence number behind which no power cut can take it."""
        sequence = self.sequence
        os.fsync(self._file)
        return sequence

    def close(self) -> None:
        os.close(self._file)

    @classmethod
    def _packed(cls, sequence: int) -> bytes:
        raw = sequence.to_bytes(8, "big")
        return raw + zlib.crc32(raw).to_bytes(4, "big")
