"""Opens a repository, embedded or backed by a cluster, by its URL.

::

    async with open_repository("rocksdb:///var/lib/shop") as events:
        await events.append_to_stream("order-1", [NewEvent.json("OrderPlaced", {"total": 5})])
        for event in await events.read_stream("order-1"):
            print(event.version, event.json())

`ADDRESSES` has the schemes.
"""

import re
from collections.abc import Callable
from pathlib import Path
from urllib.parse import parse_qsl, unquote, urlsplit

from allsource.config.connection_string import is_connection_string, unwrapped
from allsource.config.placeholders import exists_literally, variable_in
from allsource.config.text_file import trimmed
from allsource.repository.api import EventStreamRepository
from allsource.repository.cluster import open_cluster
from allsource.repository.stores import (
    InMemoryEventStreamRepository,
    PostgresEventStreamRepository,
    RocksDBEventStreamRepository,
)
from allsource.storage.embedded.scavenging import DEDUPLICATION_WINDOW_S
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
    "allsource": open_cluster,
    "memory": _memory,
    "postgres": _postgres,
    "postgresql": _postgres,
    "rocksdb": _rocksdb,
}
"""URL scheme -> the function that creates its repository."""
