"""eventsourcing: persistence for applications that are written with the library `eventsourcing`.

One setting, and their events are in allsource::

    PERSISTENCE_MODULE=allsource.eventsourcing
    ALLSOURCE_URL=rocksdb:///var/lib/shop

What lives here
    factory       `AllsourceFactory`, which the library finds in this module, and its settings
    recorders     the library's four recorders · `async_recorders`: the same for asyncio
    subscription  an application's sequence as it grows, for both
    context       what they do, in the event loop of the repository
    sequences     the events of one context: streams, versions, numbers under its tag
    mapping       stored events of the library as events of ours, and back
    retrying      appends whose outcome is unknown · `errors`: what ours are called there
    sharing       one open repository for all recorders of a process, and the thread of its event loop
    library       what differs between the library's versions

What may not
    Anything that the base install needs: the library is an extra. This room imports `client` (for the
    thread) and `storage`, and nobody imports it.

    The folder is not called like the module, `allsource.eventsourcing`: whatever is run from the top of the
    checkout would find it in the place of the library.

Trade-offs
    *An application is one tag*, so all its events are in one partition: its sequence has no gaps and one
    order, and one call saves several aggregates. In return one node takes all its appends. Other
    applications have other partitions.

    *Tracking is a mark.* It moves in the append that holds the events, so an event of another application
    is processed once, whatever dies.
"""

from allsource.eventsourcing import library as library  # first: it says what to install
from allsource.eventsourcing.async_recorders import (
    AsyncAllsourceAggregateRecorder,
    AsyncAllsourceApplicationRecorder,
    AsyncAllsourceProcessRecorder,
    AsyncAllsourceTrackingRecorder,
)
from allsource.eventsourcing.factory import AllsourceFactory
from allsource.eventsourcing.recorders import (
    AllsourceAggregateRecorder,
    AllsourceApplicationRecorder,
    AllsourceProcessRecorder,
    AllsourceTrackingRecorder,
)

__all__ = [
    "AllsourceAggregateRecorder",
    "AllsourceApplicationRecorder",
    "AllsourceFactory",
    "AllsourceProcessRecorder",
    "AllsourceTrackingRecorder",
    "AsyncAllsourceAggregateRecorder",
    "AsyncAllsourceApplicationRecorder",
    "AsyncAllsourceProcessRecorder",
    "AsyncAllsourceTrackingRecorder",
]
