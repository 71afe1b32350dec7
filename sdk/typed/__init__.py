"""Events as instances of an application's classes, over a client or a repository.

registry        `EventTypes`, which maps classes to event types, and upcasts old events (pure)
renames         applies filters and queries to the former names of types (pure)
codecs          encodes pydantic, msgspec, attrs and dataclass values (pure)
recursive_aliases decodes classes with a type alias that contains itself (pure)
text_values     reads numbers and booleans from their texts (pure)
fields          describes the fields of such classes, and their shape (pure)
comparison      finds what a value would lose in its encoding (pure)
equality        finds the classes whose own `==` makes that comparison unnecessary (pure)
columns         walks a large value with few Python calls (pure)
set_order       writes the members of sets in a fixed order (pure)
states          encodes a state for a snapshot (pure)
conversions     restores the classes in a state that JSON does not record (pure)
store           `Typed`, which appends and reads values, and `TypedSubscription`
equal_retries   recognizes a retry whose values are stored with other bytes
aggregate       `Aggregate`, which loads the state that a stream's events fold to, and runs commands
loading         folds a stream's events, and takes its snapshots
snapshot_store  stores, finds and deletes snapshots
blocking        `BlockingAggregate` and `BlockingTyped`
commands        the idempotency keys of commands
updates         the loop that loads, decides and appends, and its `Decision`
matching_events reads the events that `Typed.update` decides on
command_queue   lets the commands of one process on one stream wait for each other
runners         waiting as a task, or as a thread
bases           one interface to a client and a repository

This package loads nothing that a client does not: no storage backend, and pydantic only for pydantic
classes.

A value is decoded and compared before it is stored, which costs microseconds and keeps incomplete events
out of a permanent log. The schema version is stored in the metadata, so a filter by type also finds old
events. The registry closes at its first use, so broken upcasters are found at start-up; every module that
registers a type must be imported by then.
"""

from allsource.storage.model.etags import version_of_etag
from allsource.typed.aggregate import Aggregate, Loaded, Snapshots
from allsource.typed.blocking import BlockingAggregate, BlockingTyped
from allsource.typed.codecs import Codec
from allsource.typed.commands import KeyReused
from allsource.typed.registry import ErasedEvent, EventTypes, Recorded, UnreadableEvent
from allsource.typed.store import Typed, TypedBatch, TypedSubscription
from allsource.typed.updates import Decision

__all__ = [
    "Aggregate",
    "BlockingAggregate",
    "BlockingTyped",
    "Codec",
    "Decision",
    "ErasedEvent",
    "EventTypes",
    "KeyReused",
    "Loaded",
    "Recorded",
    "Snapshots",
    "Typed",
    "TypedBatch",
    "TypedSubscription",
    "UnreadableEvent",
    "version_of_etag",
]
