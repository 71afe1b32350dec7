"""Keeps a node from starting again after a failed fsync, until an operator has checked the disk.

The kernel reports a failed write-back once, and may keep the lost pages in its cache as if they were
stored. A node that restarted at once would read them back, and vouch for entries that are not on the disk
(RULES.md rule 16). Kubernetes and Docker restart a process whatever its exit status, so the node leaves a
marker file, and does not open its store while that file exists.

The disk that failed may refuse the marker too. The name alone counts, so an empty or unsynced file is
enough. A node that `waits` also has a second place, in memory.
"""

import os
import shlex
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

from structlog.typing import FilteringBoundLogger

from allsource.config.schema import Settings
from allsource.storage.files.durable import FILE_MODE, write_durably
from allsource.storage.files.format import now_rfc3339

NAME = "SYNC_FAILED"
MEMORY = Path("/dev/shm")
"""Outlives a restart of a pod's container, and of a process outside a container."""
WRITE_TIMEOUT_S = 2.0
"""How long the exit waits for a disk that hangs."""
POLL_S = 0.2


class SyncMarker:
    """The marker files of one node.

    A node that `waits` stays idle instead of exiting when it finds a marker. That suits a container: an
    operator can run a command in it only while its process lives.
    """

    def __init__(self, settings: Settings, node_id: str, log: FilteringBoundLogger, *, waits: bool) -> None:
        self._log = log
        self._on_disk: Path | None = None
        self._in_memory: Path | None = None
        if settings.storage.traits.in_data_dir:  # a database server answers for its own disk
            self._on_disk = settings.node(node_id).data_dir.absolute() / NAME
            if waits:
                self._in_memory = MEMORY / f"{NAME}-{settings.cluster_name}-{node_id}"

    def refusal(self) -> str:
        """Why the node must not start, or empty if it may."""
        paths = [str(path) for path in (self._on_disk, self._in_memory) if path and os.path.lexists(path)]
        if not paths:
            return ""
        return (
            "an fsync failed in an earlier run, so recent writes may be missing from the disk. Check the"
            " disk, and replace the node if it is faulty. Otherwise mount the file system again or reboot,"
            f" run `allsource verify`, and let the node start with: rm {shlex.join(paths)}"
        )

    def wait_until_removed(self) -> None:
        """Block while there is a marker."""
        if refusal := self.refusal():
            self._log.error("waiting for an operator", reason=refusal)
            while self.refusal():
                time.sleep(POLL_S)

    def record(self, error: BaseException) -> None:
        """Leave a marker, just before the exit. If only memory takes it, run the node's command again in
        this process instead of returning, because Docker empties `MEMORY` when a container exits."""
        if self._on_disk is None or _write_in_time(self._on_disk, f"{now_rfc3339()} {error!r}\n"):
            return
        if self._in_memory is not None:
            with suppress(OSError):
                os.close(os.open(self._in_memory, os.O_CREAT | os.O_WRONLY | os.O_NOFOLLOW, FILE_MODE))
                self._log.critical("the disk failed to sync, and refuses the marker", error=repr(error))
                os.execv(sys.executable, sys.orig_argv)
        self._log.critical(
            "the marker of the failed sync is not safely stored, so it may not prevent the next start",
            path=str(self._on_disk),
        )


def _write_in_time(path: Path, text: str) -> bool:
    """Whether the file became durable. A file that was only created stays."""
    is_durable = threading.Event()

    def write() -> None:
        with suppress(OSError):
            write_durably(path, text.encode(errors="replace"))
            is_durable.set()

    writer = threading.Thread(target=write, daemon=True)
    writer.start()
    writer.join(WRITE_TIMEOUT_S)
    return is_durable.is_set()
