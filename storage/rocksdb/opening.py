"""Opens the database of a claimed directory, and establishes its identity.

Before changing anything, it checks that a used directory still has its database, that the database holds
every synced write (`database.open_recovered`), and that the two belong together.
"""

import shutil
from contextlib import suppress
from math import ceil
from pathlib import Path
from time import monotonic
from typing import NamedTuple

from allsource.storage.files.checkpoint import sweep
from allsource.storage.files.directory import CHECKPOINTS, INCOMING, DataDirectory
from allsource.storage.files.durable import DIRECTORY_MODE, flush_drive_cache
from allsource.storage.files.site import keep_traces
from allsource.storage.files.synced import SyncedMark
from allsource.storage.model.errors import STORE_ADVICE, Corrupt, DiskFull
from allsource.storage.model.identity import Identity
from allsource.storage.model.log import INCOMPLETE, damage_key
from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.database import Database, open_recovered
from allsource.storage.rocksdb.options import RocksOptions
from allsource.storage.rocksdb.pressure import free_bytes

_START_BYTES = 1 << 20
"""For the new MANIFEST, options and log messages."""


class Opened(NamedTuple):
    """An open database with its sync marker and identity."""

    database: Database
    mark: SyncedMark
    identity: Identity

    def close(self) -> None:
        """Close the database and the sync marker."""
        self.database.close()
        self.mark.close()

    def sync(self) -> None:
        """Make everything written before durable, and mark how far that is."""
        covered = self.database.db.latest_sequence_number()
        began = monotonic()
        self.database.db.flush_wal(True)
        self.database.pause_gate.record_sync(monotonic() - began)
        flush_drive_cache(self.database.path)
        self.mark.advance(covered)

    def start_incarnation(self, replica_id: str, incarnation: int) -> Opened:
        """Durably store a new replica id and incarnation."""
        value = keys.pack_incarnation(incarnation, replica_id)
        self.database.put_meta({keys.INCARNATION: value})
        self.sync()
        identity = self.identity._replace(replica_id=replica_id, incarnation=incarnation)
        return self._replace(identity=identity)


def open_database(directory: DataDirectory, options: RocksOptions, *, read_only: bool = False) -> Opened:
    """Open or create the database of a directory, and start a new incarnation.

    With `read_only`, the incarnation stays and no file changes. Raises `StorageFault`, a subclass, or an
    exception of rocksdict.
    """
    if directory.is_new:
        # Remove what a crash left of an earlier attempt. It was never used.
        shutil.rmtree(directory.database, ignore_errors=True)
        directory.synced.unlink(missing_ok=True)
        directory.database.mkdir(DIRECTORY_MODE)  # its parent may have existed, open to other users
    elif not (directory.database / "CURRENT").exists():
        raise Corrupt(
            f"{directory.database} is missing or empty, but {directory.path} was in use before;"
            f" {STORE_ADVICE}"
        )
    elif not directory.synced.exists():
        raise Corrupt(
            f"{directory.synced} is missing, so the log cannot be checked for lost writes; {STORE_ADVICE}"
        )
    if not read_only:
        for place in (directory.path, directory.path / CHECKPOINTS):
            sweep(place)
    mark = SyncedMark(directory.synced, read_only=read_only)
    try:
        if not (read_only or directory.is_new):
            keep_traces(directory, mark)
        database = open_recovered(directory.database, options, mark, read_only=read_only)
    except BaseException:
        mark.close()
        raise
    opened = Opened(database, mark, Identity("", "", "", 0))
    try:
        opened = opened._replace(identity=_stored_identity(directory, database))
        if not read_only:
            opened = opened.start_incarnation(opened.identity.replica_id, opened.identity.incarnation + 1)
            _remove_ended_copies(directory, database)
        if directory.is_new:
            directory.made()
        elif not read_only:
            # After a flush, `wal` also detects a MANIFEST that lost the tables that recovery wrote.
            database.meta.flush(wait=True)
    except BaseException:
        opened.close()
        raise
    return opened


def fits_any_compaction(path: Path, reserve_bytes: int) -> bool:
    """Whether a closed database could write all its tables again, and those of its write-ahead log."""
    with suppress(FileNotFoundError):  # it is new
        sizes = (file.stat().st_size for file in path.iterdir() if file.suffix in (".sst", ".log"))
        return free_bytes(path) - reserve_bytes >= 2 * sum(sizes)
    return True


def with_missing_bytes(full: DiskFull, path: Path) -> DiskFull:
    """Add to the error of an opening how much to free. Recovery turns the write-ahead log into tables."""
    with suppress(OSError):
        missing = sum(log.stat().st_size for log in path.glob("*.log")) + _START_BYTES - free_bytes(path)
        if missing > 0:
            return DiskFull(
                f"{full.message}. A start needs {ceil(missing / (1 << 20))} MiB more", **full.details
            )
    return full


def _remove_ended_copies(directory: DataDirectory, database: Database) -> None:
    """Remove the received tables that no replica waits for. No erasure would reach them."""
    for folder in (directory.path / INCOMING).glob("*"):
        damage = folder.name.isdecimal() and database.meta.get(keys.named_key(damage_key(int(folder.name))))
        if damage != INCOMPLETE.encode():
            shutil.rmtree(folder, ignore_errors=True)


def _stored_identity(directory: DataDirectory, database: Database) -> Identity:
    made = directory.format
    stored = database.meta.get(keys.INCARNATION)
    incarnation, replica_id = keys.unpack_incarnation(stored) if stored else (0, made.replica_id)
    # An interrupted adoption (`adoption`) leaves the checkpoint's id in the database.
    known = {made.replica_id} | ({made.checkpoint.id} if made.checkpoint is not None else set())
    if replica_id not in known or (stored is None and not directory.is_new):
        raise Corrupt(
            f"{directory.database} is not the database that {directory.path} was made with;"
            " put back the one that belongs to it"
        )
    return Identity(made.cluster_id, made.node_id, replica_id, incarnation)
