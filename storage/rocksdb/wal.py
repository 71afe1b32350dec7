"""The write-ahead log files: checks that they are complete before RocksDB replays them, and pads them.

RocksDB replays whichever log files it finds. If an older one is missing or short, the database has a hole,
yet it still ends at the sequence number that `SYNCED` expects. A truncated MANIFEST has the same effect: it
forgets tables whose log files were already deleted. `track_and_verify_wals_in_manifest` detects only the
first fault, and only in a database that was written with the option. So this module reads the files::

    MANIFEST   the oldest log file that is still needed, and the newest one that a flush started
    N.log      the first and the last sequence number; the files must form one unbroken chain

A file can also have a hole inside. A power cut keeps any subset of the unsynced pages, and the others may
read as zeros. Zeros in a fragment fail its checksum, which ends RocksDB's replay. At zeros in place of a
fragment's header, however, RocksDB silently continues with the next block. The file is therefore cut there.

Both kinds of file consist of 32 KiB blocks that hold fragments of records. Checksums are left to RocksDB.
The formats are those of RocksDB 9.8.4, which the pinned version of rocksdict contains.
"""

import os
import re
import struct
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

from allsource.storage.files.durable import fsync_directory, write_durably
from allsource.storage.model.errors import STORE_ADVICE, Corrupt

BLOCK_BYTES = 32 << 10
_FRAGMENT = struct.Struct("<IHB")
"""Checksum, length and type."""
FRAGMENT_HEADER_BYTES = _FRAGMENT.size
_FULL, _FIRST, _MIDDLE, _LAST = 1, 2, 3, 4
_BATCH = struct.Struct("<QI")
"""The start of a record in a log file: its first sequence number, and how many it uses."""

# The tags of the fields with which a record in the MANIFEST starts.
_LOG_NUMBER, _LAST_SEQUENCE, _MIN_LOG_NUMBER = 2, 4, 10
_NUMBERS = frozenset((_LOG_NUMBER, 3, _LAST_SEQUENCE, 9, _MIN_LOG_NUMBER, 203))
_STRINGS = frozenset((1, 8193))


class Replay(NamedTuple):
    """What recovery will find."""

    last_sequence: int
    """Where the database ends, if every checksum is correct."""
    cuts: dict[Path, int]
    """How many bytes of a log file precede the first hole, for each file that has more. Oldest first."""


class _Manifest(NamedTuple):
    number: int
    oldest_log: int
    """Older log files are obsolete."""
    newest_flush: int
    """The newest log file that a finished flush started. That flush synced all older ones."""
    last_sequence: int


def log_files(database: Path) -> list[tuple[int, Path]]:
    """The write-ahead log files with their numbers, oldest first."""
    return sorted((int(path.stem), path) for path in database.glob("*.log") if path.stem.isdigit())


def check_logs(database: Path, synced: int) -> Replay:
    """Raise `Corrupt` if a log file with durable writes is missing or short. Changes no file.

    `synced` is the sequence number up to which the database is known to be durable.
    """
    manifest = _read_manifest(database)
    logs = [log for log in log_files(database) if log[0] >= manifest.oldest_log]
    # A flush names the log file that it starts. A recovery names only a lower bound; it creates its log
    # file immediately before its MANIFEST.
    if logs:
        has_oldest = logs[0][0] in (manifest.oldest_log, manifest.number - 1)
    else:
        has_oldest = manifest.newest_flush <= manifest.oldest_log
    if not has_oldest:
        raise _lost(database, "the oldest write-ahead log file or the MANIFEST was damaged or removed")
    end: int | None = None
    cuts: dict[Path, int] = {}
    for at, (number, path) in enumerate(logs):
        span, hole = _read_log(path)
        if hole is not None:
            cuts[path] = hole
        if not span and number >= manifest.newest_flush:
            end = manifest.last_sequence if end is None else end
        elif span is None:  # RocksDB never replaces a log file without a record
            raise _lost(database, f"the write-ahead log file {path.name} is truncated")
        elif end is None or span.start <= end + 1:
            end = span.stop - 1
        elif span.start <= synced + 1 or number <= manifest.newest_flush:
            raise _lost(database, f"the write-ahead log file before {path.name} is missing or truncated")
        else:
            cuts |= {later: 0 for _, later in logs[at:]}
            break
    if end is not None and end < manifest.last_sequence:
        raise _lost(database, f"the write-ahead log files end at write {end}, before the newest table does")
    return Replay(manifest.last_sequence if end is None else end, cuts)


def cut_logs(cuts: Mapping[Path, int]) -> None:
    """Durably shorten log files. Each is replaced, so that a hard link to it keeps all its bytes."""
    for log, size in reversed(list(cuts.items())):
        _copy_start(log, size, shorter := log.with_suffix(".cut"))
        shorter.replace(log)
        fsync_directory(log.parent)


def link_files(database: Path, links: Path, cuts: Mapping[Path, int]) -> None:
    """Fill a directory with symbolic links to the files of a database, as `cut_logs` would leave them.
    rocksdict writes its settings into the directory that it opens, even in read-only mode."""
    for file in database.iterdir():
        if file in cuts:
            _copy_start(file, cuts[file], links / file.name)
        elif file.suffix != ".json" and not file.is_dir():
            (links / file.name).symlink_to(file.absolute())


def _copy_start(source: Path, size: int, target: Path) -> None:
    with source.open("rb") as file:
        write_durably(target, file.read(size))


def _lost(database: Path, what: str) -> Corrupt:
    return Corrupt(
        f"{database} has lost acknowledged writes: {what}. Nothing was changed. Put the file back if you"
        f" have it. Otherwise, {STORE_ADVICE}",
        path=str(database),
    )


def _read_manifest(database: Path) -> _Manifest:
    current = re.fullmatch(rb"(MANIFEST-(\d+))\n", (database / "CURRENT").read_bytes())
    if current is None:
        raise _lost(database, "the file CURRENT is truncated or corrupt")
    path = database / current[1].decode()
    if not path.exists():
        raise _lost(database, f"the file {path.name} is missing")
    highest = dict.fromkeys(_NUMBERS, 0)
    with path.open("rb") as file:
        for record, _ in _records(file):
            for tag, value in _leading_numbers(record):
                highest[tag] = max(highest[tag], value)
    return _Manifest(
        int(current[2]), highest[_MIN_LOG_NUMBER], highest[_LOG_NUMBER], highest[_LAST_SEQUENCE]
    )


def _leading_numbers(record: bytes) -> Iterator[tuple[int, int]]:
    """The numeric fields that precede the lists of files in a record of the MANIFEST."""
    at = 0
    while at < len(record):
        tag, at = _varint(record, at)
        value, at = _varint(record, at)
        if tag in _NUMBERS:
            yield tag, value
        elif tag in _STRINGS:
            at += value
        else:
            return


def _varint(raw: bytes, at: int) -> tuple[int, int]:
    """The number at an offset, and the offset after it."""
    value = 0
    for count, byte in enumerate(raw[at : at + 10]):
        value |= (byte & 0x7F) << 7 * count
        if byte < 0x80:
            return value, at + count + 1
    return value, len(raw)


def _read_log(log: Path) -> tuple[range | None, int | None]:
    """The sequence numbers of the records before the first zeros or malformed fragment, or None without a
    record. If another block follows that place, also the offset at which those records end.

    An empty write has a record too. It names the next sequence number, and does not use it."""
    span: range | None = None
    size = 0
    with log.open("rb") as file:
        for record, end in _records(file):
            size = end
            if len(record) >= _BATCH.size:
                sequence, count = _BATCH.unpack_from(record)
                if not span:
                    span = range(sequence, sequence + count)
                elif count:
                    span = range(span.start, max(span.stop, sequence + count))
        return span, size if file.read(1) else None


def _records(file: BinaryIO) -> Iterator[tuple[bytes, int]]:
    """Each complete record and the offset of its end, up to zeros or a malformed fragment. The blocks after
    that stay unread."""
    fragments: list[bytes] = []
    while raw := file.read(BLOCK_BYTES):
        block, at = file.tell() - len(raw), 0
        while at + _FRAGMENT.size <= len(raw):
            _, length, kind = _FRAGMENT.unpack_from(raw, at)
            start = at + _FRAGMENT.size
            at = start + length
            if at > len(raw) or kind not in (_FULL, _FIRST, _MIDDLE, _LAST):
                return
            if kind in (_FULL, _FIRST):
                fragments = [raw[start:at]]
            elif fragments:
                fragments.append(raw[start:at])
            if fragments and kind in (_FULL, _LAST):
                yield b"".join(fragments), block + at
                fragments = []


# -- padding

_WRITE_BYTES_MAX = BLOCK_BYTES // 2
"""After a larger write, the next one is unlikely to fit into the rest of the block."""


class Padding:
    """Fills the newest log file with zeros to the end of its current block, which makes most syncs cheaper.
    Call it while no other thread writes.

    To sync a file that has grown, the file system must also write its size and its new extents. To sync
    bytes that replace zeros, it writes only those. RocksDB writes at its own offset, so its next records
    replace the padding. It reads zeros as unused space, and removes them when it closes the file.

    Two properties make this safe:

    * The zeros are written with `O_APPEND`, so they never replace a record, whichever file is current.
    * If a power cut leaves zeros in place of a record, `check_logs` ends the log there.

    The zeros end with the block, so that a log which is merely padded needs no cut.
    """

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
