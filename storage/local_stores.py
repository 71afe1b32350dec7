"""Where a `LogEngine` keeps its logs: in memory, or in a directory."""

import os
from contextlib import suppress
from pathlib import Path

from allsource.config.schema import Limits
from allsource.storage.copies import continue_predecessor, ids_marker
from allsource.storage.embedded.log_engine import LogEngine
from allsource.storage.embedded.scavenging import DEDUPLICATION_WINDOW_S
from allsource.storage.files.format import STANDALONE, read_format
from allsource.storage.interface import Storage
from allsource.storage.migration.undated import repair_undated
from allsource.storage.model.arguments import flag
from allsource.storage.model.errors import StorageFault
from allsource.storage.open import check_rocksdb_can_run, open_storage

# The ids stored in a repository's data directory. No cluster or node can have them.
_CLUSTER, _NODE = STANDALONE, STANDALONE


def memory_engine(
    *, limits: Limits | None = None, deduplication_window_s: float = DEDUPLICATION_WINDOW_S
) -> LogEngine:
    """An engine whose events are lost when it is closed."""
    return LogEngine(
        lambda: open_storage(backend="memory", cluster_id=_CLUSTER, node_id=_NODE),
        compresses=False,
        limits=limits,
        deduplication_window_s=deduplication_window_s,
    )


class DirectoryEngine(LogEngine):
    """An engine on RocksDB. The arguments are those of `RocksDBEventStreamRepository`."""

    def __init__(
        self,
        path: Path | str,
        *,
        durability: str = "fsync",
        restore: bool = False,
        limits: Limits | None = None,
        deduplication_window_s: float = DEDUPLICATION_WINDOW_S,
    ) -> None:
        self._restores = flag("restore", restore)
        wanted = limits or Limits()
        self.path = Path(path)
        self._durability = durability
        super().__init__(
            lambda: self._open(wanted.disk_free_bytes_min),
            limits=wanted,
            deduplication_window_s=deduplication_window_s,
        )

    def _open(self, disk_free_bytes_min: int) -> Storage:
        check_rocksdb_can_run()
        from allsource.storage.rocksdb.adoption import CheckpointCopy, is_checkpoint, prepare_repository

        storage: Storage
        if self._restores and read_format(self.path) is None:
            raise StorageFault(f"{self.path} has no checkpoint to restore; nothing was created")
        if is_checkpoint(self.path) and not self._restores:
            self._why_read_only = (
                f"{self.path} is a checkpoint, so it is open only for reading; nothing was written. To"
                " make a store of it, copy it and open the copy with restore=True, or with ?restore=true"
                " in the address"
            )
            storage = CheckpointCopy(self.path, cluster_id=_CLUSTER, node_id=_NODE)
        else:
            self._why_read_only = ""
            storage = open_storage(
                backend="rocksdb",
                data_dir=self.path,
                cluster_id=_CLUSTER,
                node_id=_NODE,
                partitions=prepare_repository(self.path, cluster_id=_CLUSTER, node_id=_NODE),
                durability=self._durability,
                disk_free_bytes_min=disk_free_bytes_min,
            )
        try:
            if os.path.exists(ids_marker(self.path)):
                continue_predecessor(storage)
            repair_undated(storage, self._clock_us())
        except BaseException:
            storage.close()
            raise
        return storage

    def mark_ids(self) -> None:
        """Tell a later store in this directory of this one (`ids_marker`), if its parent is writable."""
        if not self._why_read_only:
            with suppress(OSError):
                ids_marker(self.path).touch()
