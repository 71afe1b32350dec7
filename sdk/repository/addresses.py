"""Opens a repository, embedded or backed by a cluster, by its URL.

::

    async with open_repository("rocksdb:///var/lib/shop") as events:
        await events.append_to_stream("order-1", [NewEvent.json("OrderPlaced", {"total": 5})])
        for event in await events.read_stream("order-1"):
            print(event.version, event.json())

`ADDRESSES` has the schemes.
"""

from collections.abc import Callable

from allsource.config.connection_string import is_connection_string, unwrapped
from allsource.repository.api import EventStreamRepository
from allsource.repository.cluster import open_cluster
from allsource.repository.stores import (
    InMemoryEventStreamRepository,
    PostgresEventStreamRepository,
    RocksDBEventStreamRepository,
)
from allsource.storage.local_stores import directory_address, memory_name
from allsource.storage.model.arguments import text
from allsource.storage.model.errors import InvalidRequest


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


def _memory(address: str) -> EventStreamRepository:
    if memory_name(address):
        raise InvalidRequest("a memory repository is never shared, so it takes no name; use memory://")
    return InMemoryEventStreamRepository()


def _rocksdb(address: str) -> EventStreamRepository:
    return RocksDBEventStreamRepository(**directory_address(address)._asdict())


def _postgres(address: str) -> EventStreamRepository:
    return PostgresEventStreamRepository(address)


ADDRESSES: dict[str, Callable[[str], EventStreamRepository]] = {
    "allsource": open_cluster,
    "memory": _memory,
    "postgres": _postgres,
    "postgresql": _postgres,
    "rocksdb": _rocksdb,
}
"""URL scheme -> the function that creates its repository."""
