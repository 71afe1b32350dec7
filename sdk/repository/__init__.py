"""repository: one API, wherever the events are.

::

    from allsource.repository import open_repository

    async with open_repository(os.environ["EVENTS"]) as events:
        await events.append_to_stream("order-1", NewEvent.json("OrderPlaced", {"total": 5}))

A program that begins with a store of its own (`memory://`, `rocksdb:`, `postgresql:`) and grows to a
cluster (`allsource:`) changes this address, and nothing else.

What lives here
    cluster   `ClusterRepository`: an `EventStreamRepository` over a cluster's nodes
    blocking  `BlockingRepository`: any of them without `await`
    address   `allsource://host:port,...?secret=...`, read with care for the secret (pure)
    link      the client that stands behind it, asked in a repository's questions

What may not
    Anything of a node. The repositories themselves are `allsource.storage`'s, the way to a cluster is
    `allsource.client`'s; neither may import the other, so both meet here. `allsource.storage.repository`
    knows the module that opens `allsource:` by its name, and loads it when such an address comes.

Trade-offs
    *The everyday part of a client.* A repository's reads are linearizable, and answer with whole lists. Who
    wants tokens, local reads or consumer groups takes a `Client`.
"""

from allsource.repository.blocking import BlockingRepository
from allsource.repository.cluster import ClusterRepository
from allsource.storage.embedded.stream_repository import EventStreamRepository
from allsource.storage.repository import open_repository

__all__ = ["BlockingRepository", "ClusterRepository", "EventStreamRepository", "open_repository"]
