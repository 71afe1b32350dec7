"""Opens a repository, embedded or backed by a cluster, by its URL.

::

    async with open_repository("rocksdb:///var/lib/shop") as events:
        await events.append_to_stream("order-1", [NewEvent.json("OrderPlaced", {"total": 5})])
        for event in await events.read_stream("order-1"):
            print(event.version, event.json())

This module defines the concrete repositories and their URL schemes. `embedded.stream_repository` defines
the API that they share.
"""

import os
import re
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from urllib.parse import parse_qsl, unquote, urlsplit

from allsource.config.connection_string import is_connection_string, unwrapped
from allsource.config.placeholders import exists_literally, variable_in
from allsource.config.schema import Limits
from allsource.config.text_file import trimmed
from allsource.storage.copies import continue_predecessor, ids_marker
from allsource.storage.embedded.log_repository import LogRepository
from allsource.storage.embedded.scavenging import DEDUPLICATION_WINDOW_S
from allsource.storage.embedded.stream_repository import EventStreamRepository
from allsource.storage.files.format import STANDALONE, read_format
from allsource.storage.interface import Storage
from allsource.storage.migration.undated import repair_undated
from allsource.storage.model.arguments import flag, text
from allsource.storage.model.errors import InvalidRequest, StorageFault
from allsource.storage.open import check_rocksdb_can_run, open_storage
from allsource.storage.postgres.repository import PostgresEventStreamRepository

__all__ = (
    "EventStreamRepository",
    "InMemoryEventStreamRepository",
    "PostgresEventStreamRepository",
    "RocksDBEventStreamRepository",
    "open_repository",
)

# The ids stored in a repository's data directory. No cluster or node can have them.
_CLUSTER, _NODE = STANDALONE, STANDALONE


class InMemoryEventStreamRepository(LogRepository):
    """A repository in memory, for tests and caches. Its events are lost when the `async with` ends."""

    _compresses = False

    def __init__(
        self, *, limits: Limits | None = None, deduplication_window_s: float = DEDUPLICATION_WINDOW_S
    ) -> None:
        super().__init__(
            lambda: open_storage(backend="memory", cluster_id=_CLUSTER, node_id=_NODE),
            limits=limits,
            deduplication_window_s=deduplication_window_s,
        )


class RocksDBEventStreamRepository(LogRepository):
    """A repository in a local directory. Only one process at a time can open it.

    The directory can be a checkpoint of a repository or a node. It stays unchanged, and writes raise
    `StorageFault`, unless you pass `restore`.
    """

    def __init__(
        self,
        path: Path | str,
        *,
        durability: str = "fsync",
        restore: bool = False,
        limits: Limits | None = None,
        deduplication_window_s: float = DEDUPLICATION_WINDOW_S,
    ) -> None:
        """With `durability="os"`, an append returns before the fsync. Its events survive a crash of this
        process, but not a power loss. A retried append is recognized for at least `deduplication_window_s`
        after its events were deleted.

        `restore` turns a checkpoint into an independent store, in place. Its retention policies and timers
        are suspended until `resume_retention`. Any other store opens as usual, and a missing one is an
        error."""
        self._restores = flag("restore", restore)
        wanted = limits or Limits()
        self._path = Path(path)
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
        if self._restores and read_format(self._path) is None:
            raise StorageFault(f"{self._path} has no checkpoint to restore; nothing was created")
        if is_checkpoint(self._path) and not self._restores:
            self._why_read_only = (
                f"{self._path} is a checkpoint, so it is open only for reading; nothing was written. To"
                " make a store of it, copy it and open the copy with restore=True, or with ?restore=true"
                " in the address"
            )
            storage = CheckpointCopy(self._path, cluster_id=_CLUSTER, node_id=_NODE)
        else:
            self._why_read_only = ""
            storage = open_storage(
                backend="rocksdb",
                data_dir=self._path,
                cluster_id=_CLUSTER,
                node_id=_NODE,
                partitions=prepare_repository(self._path, cluster_id=_CLUSTER, node_id=_NODE),
                durability=self._durability,
                disk_free_bytes_min=disk_free_bytes_min,
            )
        try:
            if os.path.exists(ids_marker(self._path)):
                continue_predecessor(storage)
            repair_undated(storage, self._clock_us())
        except BaseException:
            storage.close()
            raise
        return storage

    def _mark_ids(self) -> None:
        """Tell a later store in this directory of this one (`ids_marker`), if its parent is writable."""
        if not self._why_read_only:
            with suppress(OSError):
                ids_marker(self._path).touch()


def open_repository(address: str) -> EventStreamRepository:
    """Return the repository at a URL. It opens when its `async with` begins.

    * ``memory://``
    * ``rocksdb:///absolute/path``; add ``?durability=os`` to skip the fsync,
      ``?deduplication_window_s=SECONDS``, or ``?restore=true`` to make a store of a checkpoint
    * ``postgresql://user:password@host/database``; add ``?schema=NAME`` for another schema. libpq's
      ``host=HOST dbname=DATABASE`` and SQLAlchemy's ``postgresql+DRIVER://`` work too
    * ``allsource://host:port,host:port?secret=...`` for a cluster; ``ALLSOURCE_SECRET`` can hold the secret

    Raises `InvalidRequest` for any other URL.
    """
    if not isinstance(given := unwrapped(address), str):  # its value may have a password
        raise InvalidRequest(f"address must be a string, not a {type(given).__name__}")
    address = text("address", given).lstrip("\ufeff \t").rstrip("\r\n")
    if is_connection_string(address):
        return _postgres(address)
    scheme = address.partition(":")[0].lower() if ":" in address else ""
    opener = ADDRESSES.get(scheme)
    if opener is None:
        known = ", ".join(f"{scheme}:" for scheme in sorted(ADDRESSES))
        raise InvalidRequest(
            f"unknown repository scheme {scheme!r}; the address must begin with one of {known}"
        )
    return opener(address)


def _cluster(address: str) -> EventStreamRepository:
    """Import the client lazily: an embedded store must not load it, and static imports point down."""
    repository: EventStreamRepository = import_module("allsource.repository.cluster").open_cluster(address)
    return repository


def _memory(address: str) -> EventStreamRepository:
    parts = urlsplit(address)
    if parts.netloc or parts.path or parts.query or parts.fragment:
        raise InvalidRequest("a memory repository takes no host, path or options; use memory://")
    return InMemoryEventStreamRepository()


def _rocksdb(address: str) -> EventStreamRepository:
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
    return RocksDBEventStreamRepository(
        path, durability=durability, restore=restore == "true", deduplication_window_s=int(window)
    )


def _postgres(address: str) -> EventStreamRepository:
    return PostgresEventStreamRepository(address)


ADDRESSES: dict[str, Callable[[str], EventStreamRepository]] = {
    "allsource": _cluster,
    "memory": _memory,
    "postgres": _postgres,
    "postgresql": _postgres,
    "rocksdb": _rocksdb,
}
"""URL scheme -> the function that creates its repository."""
