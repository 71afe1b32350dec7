"""Turns a checkpoint into an independent store: itself to restore it, or a temporary copy to read it.

Each partition is truncated to its commit index, which removes nothing from a repository's checkpoint. Votes
are cleared and the store gets a new identity, so no cluster can mistake it for the original. Each log
starts a new history (`model.history`), because the original may have later events.

Every step is idempotent. The database changes first, its replica id last, and is synced. Then one rename
removes the checkpoint marker from FORMAT. Until that rename the directory is still a checkpoint, and the
next open repeats the steps.
"""

import os
import shutil
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from tempfile import gettempdir

from allsource.storage.files.checkpoint import built_at, read_complete_from, scratch, sweep
from allsource.storage.files.directory import claim_existing
from allsource.storage.files.durable import DIRECTORY_MODE, explained, fsync, fsync_directory
from allsource.storage.files.format import STANDALONE, Format, now_rfc3339, read_format, write_format
from allsource.storage.files.later_erasures import ERASURES, undone_erasures
from allsource.storage.model.cleanup.scavenge import rewritten_as_of
from allsource.storage.model.errors import StorageFault
from allsource.storage.model.history import history_id
from allsource.storage.model.log import PartitionWrite
from allsource.storage.model.partition import PARTITION_COUNT
from allsource.storage.model.recovery.forced import start_history
from allsource.storage.rocksdb.storage import RocksStorage


class CheckpointCopy(RocksStorage):
    """The store in a temporary copy of a checkpoint, which `close` removes. A node's logs must be
    truncated before they are read, and the checkpoint itself must not change."""

    def __init__(self, path: Path, *, cluster_id: str, node_id: str) -> None:
        """Raises `StorageFault` or a subclass."""
        beside = path.resolve().parent
        with ExitStack() as undo, explained(path, "make a temporary copy of"):
            if not os.access(beside, os.W_OK):
                beside = Path(gettempdir())
            sweep(beside)
            copy = undo.enter_context(scratch(beside)) / "store"
            checkpoint = claim_existing(path, read_only=True)
            try:
                _copy_tree(path, copy)
            finally:
                checkpoint.release()
            _adopt(copy, cluster_id, node_id)
            self._undo = ExitStack()  # a failed opening calls `close`
            super().__init__(claim_existing(copy))
            self._undo = undo.pop_all()

    def close(self) -> None:
        with self._undo:
            super().close()


def copy_checkpoint(path: Path, target: Path) -> None:
    """Create `target` as a durable copy of a checkpoint. Raises `StorageFault`, or as `built_at` does."""
    if not is_checkpoint(path):
        raise StorageFault(f"{path} is neither the backup of a directory nor a checkpoint")
    checkpoint = claim_existing(path, read_only=True)
    try:
        with built_at(target) as place:
            _copy_tree(path, place)
            for each in place.rglob("*"):
                if each.is_dir():
                    fsync_directory(each)
                else:
                    with each.open("rb") as file:
                        fsync(file.fileno())
    finally:
        checkpoint.release()


def _copy_tree(source: Path, target: Path) -> None:
    """Copy a directory. RocksDB never changes a table or a blob file, so those are linked if possible."""
    target.mkdir(DIRECTORY_MODE, exist_ok=True)
    for path in source.iterdir():
        if path.is_dir():
            _copy_tree(path, target / path.name)
        elif not (path.suffix in (".sst", ".blob") and _link(path, target / path.name)):
            shutil.copyfile(path, target / path.name)


def _link(source: Path, target: Path) -> bool:
    try:
        os.link(source, target)
    except OSError:
        return False
    return True


def is_checkpoint(path: Path) -> bool:
    """Raises `StorageFault` or a subclass if the directory's format is unreadable."""
    format = read_format(path)
    return format is not None and format.checkpoint is not None


def is_log_complete(path: Path, format: Format, storage: RocksStorage, partition: int, end: int) -> bool:
    """Whether a checkpoint's log up to the index `end` is known to have the deletion record of each gap
    (rule 128)."""
    if not format.has_deletions:
        return True
    complete_from = 0 if format.cluster_id == STANDALONE else read_complete_from(path).get(partition)
    return complete_from is not None and max(complete_from, rewritten_as_of(storage, partition)) <= end


def prepare_repository(path: Path, *, cluster_id: str, node_id: str) -> int:
    """Adopt the checkpoint at `path`, if it is one. Returns the partition count of the existing or future
    store at `path`. Raises `StorageFault` or a subclass."""
    format = read_format(path)
    if format is None:
        return PARTITION_COUNT
    if format.checkpoint is not None:
        _adopt(path, cluster_id, node_id)
    return format.partitions


def _adopt(path: Path, cluster_id: str, node_id: str) -> None:
    if any(part.exists() and not os.access(part, os.W_OK) for part in (path, path / "db")):
        raise StorageFault(
            f"{path} is a read-only checkpoint, and restoring a checkpoint changes it. Copy it to a"
            " writable directory and restore the copy. Nothing was changed",
            path=str(path),
        )
    directory = claim_existing(path)
    format = directory.format
    if format.checkpoint is None:  # another process was faster
        directory.release()
        return
    storage = RocksStorage(directory)
    try:
        if undone_erasures(path, lambda partition: (storage, storage.load(partition).hard.commit)):
            raise StorageFault(
                "events were erased after this checkpoint was taken, and opening it would make them"
                f" readable again. To accept that, delete its file {ERASURES}"
            )
        storage.write([_cut(storage, partition) for partition in range(format.partitions + 1)])
        history = history_id(os.urandom(8))
        for partition in range(format.partitions):
            state = storage.load(partition)
            is_complete = is_log_complete(path, format, storage, partition, state.hard.commit)
            storage.write(start_history(state, (), history, is_complete=is_complete))
        storage.become(format.checkpoint.id)
        write_format(
            path,
            replace(
                format,
                cluster_id=cluster_id,
                node_id=node_id,
                replica_id=format.checkpoint.id,
                created=now_rfc3339(),
                checkpoint=None,
            ),
        )
    except OSError as error:
        raise StorageFault(
            f"the checkpoint {path} could not become a store: {error.strerror or error}; no data was"
            " lost. Fix the cause and open it again",
            path=str(path),
        ) from error
    finally:
        storage.close()


def _cut(storage: RocksStorage, partition: int) -> PartitionWrite:
    hard = storage.load(partition).hard
    return PartitionWrite(partition, hard._replace(vote=""), truncate_from=hard.commit + 1)
