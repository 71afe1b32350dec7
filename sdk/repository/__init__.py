"""One API for embedded stores and clusters.

::

    from allsource import NewEvent, open_repository

    async with open_repository(os.environ["EVENTS"]) as events:
        await events.append("order-1", NewEvent.json("OrderPlaced", {"total": 5}))

A program that uses only this API can move from an embedded store (`memory://`, `rocksdb:`, `postgresql:`)
to a cluster (`allsource:`) by changing the address. Its calls take the arguments of a `Client`'s, and its
reads return lists. Consumer groups need a `Client`.

api             `EventStreamRepository`, a plain class over an engine
engine          what it needs from that engine
stores          the repositories in memory, on RocksDB and in PostgreSQL
cluster         `ClusterRepository`, and its address
cluster_engine  its engine, which is a client
addresses       `open_repository`
blocking        `BlockingRepository`, the synchronous form of any repository
"""

from allsource.repository.addresses import open_repository
from allsource.repository.api import EventStreamRepository
from allsource.repository.blocking import BlockingRepository
from allsource.repository.cluster import ClusterRepository
from allsource.storage.files.checkpoint import CheckpointExists, CheckpointFailed
from allsource.storage.model.answers import ScavengeResult
from allsource.storage.model.errors import (
    CheckpointsUnsupported,
    Corrupt,
    DirectoryInUse,
    DiskRanFull,
    ForeignDirectory,
    FormatTooNew,
    FormatTooOld,
    StorageFault,
)
from allsource.storage.model.streams import EventStream

__all__ = [
    "BlockingRepository",
    "CheckpointExists",
    "CheckpointFailed",
    "CheckpointsUnsupported",
    "ClusterRepository",
    "Corrupt",
    "DirectoryInUse",
    "DiskRanFull",
    "EventStream",
    "EventStreamRepository",
    "ForeignDirectory",
    "FormatTooNew",
    "FormatTooOld",
    "ScavengeResult",
    "StorageFault",
    "open_repository",
]
