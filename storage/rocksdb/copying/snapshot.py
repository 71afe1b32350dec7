"""Makes a sender's checkpoint from the files of a running store, without a call into RocksDB.

RocksDB's own checkpoint holds the GIL during its links and syncs. That stops a node just when its
partitions lack a replica, and their quorums need it.

While the MANIFEST does not change, RocksDB deletes no file that it needs, and all other changes are
appended to the write-ahead log. So the tables, the MANIFEST and a prefix of the log from such an interval
are what a kill would have left: one instant of all column families. The newest log file can be read during
a write, which leaves a torn record or padding in its copy. Recovery ends there (`wal`).

The result is not durable, and is only fit to be opened read-only.
"""

import os
import re
import shutil
from contextlib import suppress
from pathlib import Path

from allsource.storage.files.checkpoint import CheckpointFailed, marked
from allsource.storage.files.durable import DIRECTORY_MODE, explained
from allsource.storage.files.format import read_format, write_format
from allsource.storage.files.synced import SyncedMark
from allsource.storage.rocksdb.wal import log_files

_ATTEMPTS_MAX = 50
_LINKED = re.compile(r"\d+\.(sst|blob)|OPTIONS-\d+|IDENTITY")
"""These files never change once they are in use, and their names are not reused."""


def take_snapshot(data_dir: Path, incarnation: int, sequence: int, target: Path) -> None:
    """Create a checkpoint that opens only if it has all writes up to `sequence`, which have returned.
    After an `AllsourceError`, the caller removes `target`."""
    with explained(target, "create"):
        for folder in (target, target / "db"):
            folder.mkdir(DIRECTORY_MODE)
        if not any(_try_to_copy(data_dir / "db", target / "db") for _ in range(_ATTEMPTS_MAX)):
            raise CheckpointFailed(f"the files in {data_dir} change too often for a checkpoint")
        if (format := read_format(data_dir)) is None:  # read last: its flags precede the data
            raise CheckpointFailed(f"{data_dir} has lost its FORMAT")
        SyncedMark.write(target / "SYNCED", sequence)
        write_format(target, marked(format, incarnation))


def _try_to_copy(database: Path, target: Path) -> bool:
    """Returns whether the copy is consistent. The links of an earlier attempt stay, so a retry is short."""
    for _, log in log_files(target):
        log.unlink()
    with suppress(FileNotFoundError), _manifest_of(database).open("rb") as manifest:
        edits = manifest.read()
        _update_links(database, target)
        for _, log in log_files(database):  # all but the last were complete when they were listed
            with suppress(FileNotFoundError):  # it was obsolete, or the MANIFEST has changed
                shutil.copy(log, target)
        if (current := _manifest_of(database)) == Path(manifest.name) and not manifest.read(1):
            (target / current.name).write_bytes(edits)
            (target / "CURRENT").write_text(f"{current.name}\n")
            return True
    return False


def _manifest_of(database: Path) -> Path:
    return database / (database / "CURRENT").read_text().strip()


def _update_links(database: Path, target: Path) -> None:
    wanted, linked = set(filter(_LINKED.fullmatch, os.listdir(database))), set(os.listdir(target))
    for name in wanted - linked:
        with suppress(FileNotFoundError):
            os.link(database / name, target / name)
    for name in linked - wanted:
        (target / name).unlink()
