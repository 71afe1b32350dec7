"""Turns a checkpoint into an independent store when it is first opened as a repository.

Each partition is truncated to its commit index, which removes nothing from a repository's checkpoint. Votes
are cleared and the store gets a new identity, so no cluster can mistake it for the original. Each log
starts a new history (`model.history`), because the original may have later events.

Every step is idempotent. The database changes first, its replica id last, and is synced. Then one rename
removes the checkpoint marker from FORMAT. Until that rename the directory is still a checkpoint, and the
next open repeats the steps.
"""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

from allsource.storage.files.directory import claim_existing
from allsource.storage.files.format import now_rfc3339, read_format, write_format
from allsource.storage.model.errors import StorageFault
from allsource.storage.model.history import history_id
from allsource.storage.model.log import PartitionWrite
from allsource.storage.model.partition import PARTITION_COUNT
from allsource.storage.model.recovery.forced import start_history
from allsource.storage.rocksdb.storage import RocksStorage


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
            f"{path} is a read-only checkpoint, and opening a checkpoint as a repository changes it. Copy"
            " it to a writable directory and open the copy. Nothing was changed",
            path=str(path),
        )
    directory = claim_existing(path)
    format = directory.format
    if format.checkpoint is None:  # another process was faster
        directory.release()
        return
    storage = RocksStorage(directory)
    try:
        storage.write([_cut(storage, partition) for partition in range(format.partitions + 1)])
        history = history_id(os.urandom(8))
        for partition in range(format.partitions):
            storage.write(start_history(storage.load(partition), (), history))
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
