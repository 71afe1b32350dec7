"""Opens a storage backend by name.

To add a backend, add a row to `BACKENDS`. Each opener imports its own driver, so an unused backend costs
nothing, and a missing driver gives an error that says what to install.
"""

import os
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from allsource.storage.interface import Storage
from allsource.storage.memory import MemoryStorage
from allsource.storage.model.errors import StorageFault
from allsource.storage.model.partition import PARTITION_COUNT
from allsource.storage.platform import require_rocksdb


@dataclass(frozen=True, slots=True)
class StorageOptions:
    """The options for opening a storage. A value of 0 selects the backend's default."""

    cluster_id: str
    node_id: str
    data_dir: Path | None
    partitions: int
    durability: str
    disk_free_bytes_min: int
    write_buffer_bytes: int
    block_cache_bytes: int
    background_jobs: int
    stores_on_disk: int
    dsn: str = field(repr=False)


def open_storage(
    *,
    backend: str,
    data_dir: Path | str | None = None,
    cluster_id: str = "",
    node_id: str = "",
    partitions: int = PARTITION_COUNT,
    durability: str = "fsync",
    disk_free_bytes_min: int = 256 << 20,
    write_buffer_bytes: int = 0,
    block_cache_bytes: int = 0,
    background_jobs: int = 0,
    stores_on_disk: int = 1,
    dsn: str = "",
) -> Storage:
    """Open the storage of a node. Raises `StorageFault` or a subclass.

    With `durability="fsync"`, a write is durable after `sync`. With "os", it reaches the operating system
    before `write` returns, so it survives a process crash but not a power loss. `dsn` applies to
    PostgreSQL; the buffer and cache sizes, `background_jobs` and `stores_on_disk` apply to RocksDB.
    """
    opener = BACKENDS.get(backend)
    if opener is None:
        known = ", ".join(sorted(BACKENDS))
        raise StorageFault(f"unknown storage backend {backend!r}; choose one of: {known}", backend=backend)
    if durability not in ("fsync", "os"):
        raise StorageFault(f'unknown durability {durability!r}; choose "fsync" or "os"')
    return opener(
        StorageOptions(
            cluster_id=cluster_id,
            node_id=node_id,
            data_dir=None if data_dir is None else Path(data_dir),
            partitions=partitions,
            durability=durability,
            disk_free_bytes_min=disk_free_bytes_min,
            write_buffer_bytes=write_buffer_bytes,
            block_cache_bytes=block_cache_bytes,
            background_jobs=background_jobs,
            stores_on_disk=stores_on_disk,
            dsn=dsn,
        )
    )


_rocksdb_began_in = 0
"""The id of the process that runs RocksDB's threads, or 0 if none does yet."""


def check_rocksdb_can_run() -> None:
    """Raise `StorageFault` if RocksDB is missing, or this process was forked from one that ran it. Its
    background threads do not survive a fork, so any call that waits for them would hang."""
    global _rocksdb_began_in
    require_rocksdb()
    if _rocksdb_began_in not in (0, os.getpid()):
        raise StorageFault(
            "this process was forked from one that had a RocksDB store open, so it cannot use"
            " RocksDB: fork before the first store is opened, or use the multiprocessing start method"
            ' "spawn"'
        )
    _rocksdb_began_in = os.getpid()


def _open_memory(wanted: StorageOptions) -> Storage:
    return MemoryStorage(
        cluster_id=wanted.cluster_id, node_id=wanted.node_id, partition_count=wanted.partitions
    )


def _open_rocksdb(wanted: StorageOptions) -> Storage:
    if wanted.data_dir is None:
        raise StorageFault("the rocksdb backend needs a data_dir; set one for this node")
    check_rocksdb_can_run()
    from allsource.storage.rocksdb.options import RocksOptions
    from allsource.storage.rocksdb.storage import claim_and_open

    default = RocksOptions()
    return claim_and_open(
        wanted.data_dir,
        cluster_id=wanted.cluster_id,
        node_id=wanted.node_id,
        partitions=wanted.partitions,
        durability=wanted.durability,
        disk_free_bytes_min=wanted.disk_free_bytes_min,
        options=RocksOptions(
            write_buffer_bytes=wanted.write_buffer_bytes or default.write_buffer_bytes,
            block_cache_bytes=wanted.block_cache_bytes or default.block_cache_bytes,
            background_jobs=wanted.background_jobs or default.background_jobs,
            stores_on_disk=wanted.stores_on_disk,
        ),
    )


def _open_postgres(wanted: StorageOptions) -> Storage:
    from allsource.storage.postgres.storage import PostgresStorage
    from allsource.storage.postgres.target import node_target

    if not wanted.dsn:
        raise StorageFault("the postgres backend needs a connection string; set storage.dsn")
    return PostgresStorage(
        node_target(wanted.dsn, wanted.node_id),
        cluster_id=wanted.cluster_id,
        node_id=wanted.node_id,
        partition_count=wanted.partitions,
        durability=wanted.durability,
    )


BACKENDS: dict[str, Callable[[StorageOptions], Storage]] = {
    "memory": _open_memory,
    "postgres": _open_postgres,
    "rocksdb": _open_rocksdb,
}
"""Backend name in the config file -> the function that opens it."""
