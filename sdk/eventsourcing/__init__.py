"""A persistence module for applications that use the `eventsourcing` library.

Two settings store their events in allsource::

    PERSISTENCE_MODULE=allsource.eventsourcing
    ALLSOURCE_URL=rocksdb:///var/lib/shop

factory       `AllsourceFactory`, which the library finds in this module, and its settings
recorders     the library's four recorders; async_recorders has them for asyncio
dcb           the recorder of applications with dynamic consistency boundaries
subscription  subscriptions to an application's sequence
context       the recorders' operations, which run in the repository's event loop
sequences     maps a context's events to streams, versions and tag numbers
notification_ids  maps tag numbers to ids that a restore never reuses
mapping       converts between the library's stored events and ours
sharing       one open repository, and its thread, for all recorders of a process
library       the library's errors, and the differences between its versions

The library is an optional dependency, so no other package imports this one.

An application is one tag, so all its events are in one partition. Its sequence is gapless and totally
ordered, and one call can save several aggregates; in return, one node takes all its appends. A tracking
record is a mark that moves in the same append as the events, so an upstream event is processed exactly
once.
"""

from allsource.eventsourcing import library as library  # first: its error says what to install
from allsource.eventsourcing.async_recorders import (
    AsyncAllsourceAggregateRecorder,
    AsyncAllsourceApplicationRecorder,
    AsyncAllsourceProcessRecorder,
    AsyncAllsourceTrackingRecorder,
)
from allsource.eventsourcing.dcb import AllsourceDCBRecorder
from allsource.eventsourcing.factory import AllsourceFactory
from allsource.eventsourcing.library import StaleAggregateError
from allsource.eventsourcing.recorders import (
    AllsourceAggregateRecorder,
    AllsourceApplicationRecorder,
    AllsourceProcessRecorder,
    AllsourceTrackingRecorder,
)

__all__ = [
    "AllsourceAggregateRecorder",
    "AllsourceApplicationRecorder",
    "AllsourceDCBRecorder",
    "AllsourceFactory",
    "AllsourceProcessRecorder",
    "AllsourceTrackingRecorder",
    "AsyncAllsourceAggregateRecorder",
    "AsyncAllsourceApplicationRecorder",
    "AsyncAllsourceProcessRecorder",
    "AsyncAllsourceTrackingRecorder",
    "StaleAggregateError",
]
