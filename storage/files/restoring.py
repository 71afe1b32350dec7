"""Keeps a data directory from being used until its restore from checkpoints is complete.

A node that started with only some of the events could win an election against one that has all. The
directory therefore holds the marker file RESTORING from before the first write until every directory of the
new cluster is complete. `directory.claim_directory` rejects a marked directory. Another restore empties it,
which is safe because it was never used.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Sequence
from pathlib import Path

from allsource.storage.files.directory import (
    HARMLESS,
    RESTORING,
    DataDirectory,
    claim_directory,
    take_lock,
)
from allsource.storage.files.durable import DIRECTORY_MODE, explained, fsync_directory, write_durably
from allsource.storage.files.format import read_format
from allsource.storage.model.errors import ForeignDirectory


def check_empty(paths: Sequence[Path], cluster_id: str) -> None:
    """Raise `ForeignDirectory` unless each directory is missing, empty, or left by an interrupted restore.
    `cluster_id` is the id of the new cluster."""
    names: dict[Path, set[str]] = {}
    for path in paths:
        with explained(path, "use"):
            names[path] = {entry.name for entry in path.iterdir()} if path.exists() else set()
    left = [path for path in paths if RESTORING in names[path]]
    for path in paths:
        if path in left or not (found := sorted(names[path] - HARMLESS)):
            continue
        made = read_format(path) if left else None
        if made is not None and made.cluster_id == cluster_id:  # the markers are removed one by one
            raise ForeignDirectory(
                f"{path} is already restored: the previous attempt was interrupted just before it"
                " finished. Nothing was changed; restore only the remaining nodes (--id), from the"
                " same checkpoints",
                path=str(path),
            )
        raise ForeignDirectory(
            f"{path} is not empty (it holds {found[0]!r}); restore into an empty or new directory."
            " Nothing was changed",
            path=str(path),
        )


def claim_to_restore(path: Path, cluster_id: str, node_id: str, partitions: int) -> DataDirectory:
    """Claim an empty directory (`check_empty`) for this node, and mark it. Removes what an earlier attempt
    left, or raises `DirectoryInUse` if that attempt is still running."""
    with explained(path, "prepare"):
        path.mkdir(DIRECTORY_MODE, parents=True, exist_ok=True)
        lock = take_lock(path)
        try:
            check_empty([path], cluster_id)  # check again under the lock
            for entry in path.iterdir():
                if entry.name not in HARMLESS and entry.name != RESTORING:
                    shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
            write_durably(path / RESTORING, b"")
            fsync_directory(path)
        finally:
            os.close(lock)
    return claim_directory(
        path, cluster_id=cluster_id, node_id=node_id, partitions=partitions, restores=True
    )


def restored(path: Path) -> None:
    """Remove the marker from a claimed directory, once all directories are completely restored."""
    with explained(path, "finish restoring"):
        (path / RESTORING).unlink()
        fsync_directory(path)
