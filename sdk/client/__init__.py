"""The client library for a running cluster.

client                 `Client`, the asynchronous API: opening, closing and consumer groups
writes, reads, base    the classes that `Client` inherits its other calls from
blocking               `BlockingClient`, the same API without `await`
consuming/             consumer groups
schedules, due_times   append the events of a schedule, and compute when (pure)
group_names            finds the groups of a store
asgi                   `ContextMiddleware`, which gives each web request its own context
errors                 the client's own errors
arguments              validates a call's arguments and builds its request, or a TLS context
keywords               declares and checks the further arguments of consumers
calls                  decides what one attempt's error means for the whole call (pure)
call_tracking          starts and completes calls, on a cluster and on a database
outcomes               records which clients have had requests accepted or refused
dispatch               sends calls to nodes, and retries them until their deadline
inflight               bounds the calls in flight
paging, unpacking      reads of several pages, and their results, decompressed within bounds
feed                   the long polls behind subscriptions
ordered_scan           a scan with causes before effects
connection, dialler    one connection, and reconnecting
opening                the first connection, and the check that all nodes are of one cluster
cluster_map, monitor   which node leads each partition, and how the client finds out

This package is installed in other people's services, so it imports only the protocol and the event types:
no server code, storage backend or consensus. Consumers, tables, schedules and the blocking client are
loaded when a program imports or declares one.

The client caches the partition map and sends each call straight to the leader. Any node forwards a
misdirected call, so a stale map costs time but never correctness. An append without a response is sent
again with the same event ids until its deadline, and only then raises `OutcomeUnknown`. A call has no task
or timer of its own; in return, deadlines are accurate to 20 ms.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from allsource.client.arguments import tls_context
from allsource.client.asgi import ContextMiddleware
from allsource.client.client import Client
from allsource.client.consuming.options import Backoff, Context
from allsource.client.errors import (
    ClientClosed,
    ConnectionRefused,
    EventNotHandled,
    HandlerFailed,
    Park,
    PartitionLost,
    RetryAfter,
    UnreadableAnswer,
    WaitTimeout,
)
from allsource.client.unpacking import PartitionEvents, StreamEvents, TagEvents
from allsource.cluster.protocol.requests import MarkState
from allsource.common.appending.contexts import context
from allsource.common.label_erasure import LabelErasure
from allsource.common.subscriptions.subscription import Batch, Subscription
from allsource.storage.model.answers import (
    AppendedStream,
    AppendResult,
    PartitionStats,
    StreamAppend,
    StreamInfo,
)
from allsource.storage.model.appends.stored_ids import StoredPart
from allsource.storage.model.batches import EventBatch, StoredBatch
from allsource.storage.model.deletion.erasure_receipt import DataCopy, ErasureReceipt
from allsource.storage.model.deletion.retention import RetentionPolicy
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import (
    AccessDenied,
    AllsourceError,
    ConditionFailed,
    DiskFull,
    ErasureIncomplete,
    EventIdConflict,
    EventsDeleted,
    HistoryChanged,
    InvalidRequest,
    MarkRefused,
    NoMajority,
    NoOwner,
    NotFound,
    OutcomeUnknown,
    Overloaded,
    QueueFull,
    QuotaExceeded,
    Rejected,
    ShuttingDown,
    StreamDeleted,
    TimerFired,
    TimestampAhead,
    TooLarge,
    Unavailable,
    UpgradeRequired,
    WrongExpectedTag,
    WrongExpectedVersion,
)
from allsource.storage.model.events import BINARY, JSON, Event, NewEvent
from allsource.storage.model.labels import Condition, Match
from allsource.storage.model.reads.notices import Notice
from allsource.storage.model.stream_names.group_filter import GroupFilter
from allsource.storage.model.timers import PendingTimer, Timer

if TYPE_CHECKING:
    from allsource.client.blocking import BlockingClient
    from allsource.client.consuming.consumer import Consumer
    from allsource.client.consuming.group import (
        ConsumerGroup,
        DiscardedEvent,
        Gap,
        GroupPartition,
        GroupState,
        ParkedEvent,
        UnavailablePartition,
    )
    from allsource.client.consuming.running_calls import handler_time_left_s
    from allsource.client.read_models.blocking_tables import PsycopgTable
    from allsource.client.read_models.sqlalchemy_table import SqlAlchemyTable
    from allsource.client.read_models.tables import PostgresTable, SqliteTable
    from allsource.client.schedules import Schedule
    from allsource.common.groups.stream_standing import StreamStanding
    from allsource.storage.groups.group_records import GroupFailure, GroupRetry

_DEFERRED = {
    "allsource.client.blocking": ("BlockingClient",),
    "allsource.client.consuming.consumer": ("Consumer",),
    "allsource.client.consuming.group": (
        "ConsumerGroup",
        "DiscardedEvent",
        "Gap",
        "GroupPartition",
        "GroupState",
        "ParkedEvent",
        "UnavailablePartition",
    ),
    "allsource.client.consuming.running_calls": ("handler_time_left_s",),
    "allsource.client.read_models.blocking_tables": ("PsycopgTable",),
    "allsource.client.read_models.sqlalchemy_table": ("SqlAlchemyTable",),
    "allsource.client.read_models.tables": ("PostgresTable", "SqliteTable"),
    "allsource.client.schedules": ("Schedule",),
    "allsource.storage.groups.group_records": ("GroupFailure", "GroupRetry"),
    "allsource.common.groups.stream_standing": ("StreamStanding",),
}
"""The modules that are loaded only when a program imports one of their names."""

__all__ = [
    "BINARY",
    "JSON",
    "AccessDenied",
    "AllsourceError",
    "AppendResult",
    "AppendedStream",
    "Backoff",
    "Batch",
    "BlockingClient",
    "Client",
    "ClientClosed",
    "Condition",
    "ConditionFailed",
    "ConnectionRefused",
    "Consumer",
    "ConsumerGroup",
    "Context",
    "ContextMiddleware",
    "DataCopy",
    "DiscardedEvent",
    "DiskFull",
    "ErasureIncomplete",
    "ErasureReceipt",
    "Event",
    "EventBatch",
    "EventIdConflict",
    "EventNotHandled",
    "EventsDeleted",
    "Gap",
    "GroupFailure",
    "GroupFilter",
    "GroupPartition",
    "GroupRetry",
    "GroupState",
    "HandlerFailed",
    "HistoryChanged",
    "InvalidRequest",
    "LabelErasure",
    "Mark",
    "MarkRefused",
    "MarkState",
    "Match",
    "NewEvent",
    "NoMajority",
    "NoOwner",
    "NotFound",
    "Notice",
    "OutcomeUnknown",
    "Overloaded",
    "Park",
    "ParkedEvent",
    "PartitionEvents",
    "PartitionLost",
    "PartitionStats",
    "PendingTimer",
    "PostgresTable",
    "PsycopgTable",
    "QueueFull",
    "QuotaExceeded",
    "Rejected",
    "RetentionPolicy",
    "RetryAfter",
    "Schedule",
    "ShuttingDown",
    "SqlAlchemyTable",
    "SqliteTable",
    "StoredBatch",
    "StoredPart",
    "StreamAppend",
    "StreamDeleted",
    "StreamEvents",
    "StreamInfo",
    "StreamStanding",
    "Subscription",
    "TagEvents",
    "Timer",
    "TimerFired",
    "TimestampAhead",
    "TooLarge",
    "Unavailable",
    "UnavailablePartition",
    "UnreadableAnswer",
    "UpgradeRequired",
    "WaitTimeout",
    "WrongExpectedTag",
    "WrongExpectedVersion",
    "context",
    "handler_time_left_s",
    "tls_context",
]


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


if not TYPE_CHECKING:  # a type checker would accept any name

    def __getattr__(name: str) -> object:
        for module, names in _DEFERRED.items():
            if name in names:
                return globals().setdefault(name, getattr(import_module(module), name))
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
