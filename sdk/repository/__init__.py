"""One API for embedded stores and clusters.

::

    from allsource import NewEvent, open_repository

    async with open_repository(os.environ["EVENTS"]) as events:
        await events.append("order-1", NewEvent.json("OrderPlaced", {"total": 5}))

A program that uses only this API can move from an embedded store (`memory://`, `rocksdb:`, `postgresql:`)
to a cluster (`allsource:`) by changing the address. Its calls take the arguments of a `Client`'s, and its
reads return lists. Consumer groups need a `Client`.

cluster   `ClusterRepository`, an `EventStreamRepository` over a cluster
blocking  `BlockingRepository`, the synchronous form of any repository

`allsource.storage` and `allsource.client` must not import each other, so they meet in this package.
`allsource.storage.repository` loads it by name for an `allsource:` address.
"""

from allsource.repository.blocking import BlockingRepository
from allsource.repository.cluster import ClusterRepository
from allsource.storage.embedded.stream_repository import EventStreamRepository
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
from allsource.storage.repository import open_repository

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
