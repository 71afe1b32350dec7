"""Where a `LogEngine` keeps its logs: in memory, or in a directory. It also parses their addresses."""

import os
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from time import time_ns
from typing import NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit

from allsource.config.placeholders import exists_literally, variable_in
from allsource.config.schema import Limits
from allsource.config.text_file import trimmed
from allsource.storage.copies import continue_predecessor, ids_marker
from allsource.storage.embedded.log_engine import LogEngine
from allsource.storage.files.format import STANDALONE, read_format
from allsource.storage.interface import Storage
from allsource.storage.migration.undated import repair_undated
from allsource.storage.model.arguments import flag
from allsource.storage.model.errors import DirectoryInUse, InvalidRequest, StorageFault
from allsource.storage.model.partition import PARTITION_COUNT
from allsource.storage.open import check_rocksdb_can_run, open_storage
from allsource.storage.upkeep.scheduler import DEDUPLICATION_WINDOW_S

# The ids stored in a repository's data directory. No cluster or node can have them.
_CLUSTER, _NODE = STANDALONE, STANDALONE
_IN_THIS_PROCESS = (
    "Clients share a directory with each other, but a repository shares it with nothing: use clients, reuse"
    " the open object, or close it first"
)
_IN_ANOTHER_PROCESS = (
    "A directory has one process at a time. Stop that process, or run the workers inside the application"
    " with `allsource.worker.running`. For several processes, take the store to PostgreSQL or a node with"
    " `allsource move`"
)


class DirectoryAddress(NamedTuple):
    """What a `rocksdb:` address says. The fields are arguments of `DirectoryEngine`."""

    path: str
    durability: str
    restore: bool
    deduplication_window_s: int


def directory_address(address: str) -> DirectoryAddress:
    """Parse a `rocksdb:` address. Raises `InvalidRequest`."""
    parts = urlsplit(address)
    options = dict(parse_qsl(parts.query, keep_blank_values=True))
    durability = options.pop("durability", "fsync")
    restore = options.pop("restore", "false")
    window = options.pop("deduplication_window_s", str(int(DEDUPLICATION_WINDOW_S)))
    is_path = parts.path and not parts.netloc and not parts.fragment
    if (
        not is_path
        or options
        or durability not in ("fsync", "os")
        or restore not in ("true", "false")
        or not re.fullmatch("[0-9]{1,18}", window)
    ):
        raise InvalidRequest(
            "invalid address: use rocksdb:///absolute/path (three slashes), optionally with"
            " ?durability=fsync or os, restore=true, and deduplication_window_s=SECONDS; in the path,"
            " write #, ? and % as %23, %3F and %25"
        )
    path = unquote(parts.path)
    is_mistyped = ("$" in parts.path and variable_in(path)) or trimmed(parts.path) != parts.path
    if is_mistyped and not exists_literally(path, [Path()]):
        raise InvalidRequest(
            f"the path {path!r} has an unexpanded variable, or white space at its end; correct it, or keep"
            " it by writing $ as %24 and a space as %20"
        )
    return DirectoryAddress(path, durability, restore == "true", int(window))


def memory_name(address: str) -> str:
    """The name in a `memory:` address, or "". Raises `InvalidRequest`."""
    parts = urlsplit(address)
    if parts.path or parts.query or parts.fragment or not re.fullmatch(r"[\w.-]*", parts.netloc):
        raise InvalidRequest("invalid address: use memory://, without a path or options")
    return parts.netloc


def memory_engine(
    *,
    limits: Limits | None = None,
    deduplication_window_s: float = DEDUPLICATION_WINDOW_S,
    partitions: int = PARTITION_COUNT,
    clock_us: Callable[[], int] = lambda: time_ns() // 1000,
) -> LogEngine:
    """An engine whose events are lost when it is closed."""
    return LogEngine(
        lambda: open_storage(backend="memory", cluster_id=_CLUSTER, node_id=_NODE, partitions=partitions),
        compresses=False,
        clock_us=clock_us,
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
        self.description = f"the store in {os.path.abspath(path)}"
        self._durability = durability
        super().__init__(
            lambda: self._open_or_explain(wanted.disk_free_bytes_min),
            limits=wanted,
            deduplication_window_s=deduplication_window_s,
        )

    def _open_or_explain(self, disk_free_bytes_min: int) -> Storage:
        try:
            return self._open(disk_free_bytes_min)
        except DirectoryInUse as error:
            if not (holder := error.details.get("holder")):
                raise
            advice = _IN_THIS_PROCESS if holder.startswith("this") else _IN_ANOTHER_PROCESS
            raise DirectoryInUse(f"{self.path} is in use by {holder}. {advice}", **error.details) from None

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
