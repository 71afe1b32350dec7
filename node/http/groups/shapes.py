"""The bodies of the routes for consumer groups. The OpenAPI document is generated from them."""

from typing import Annotated, Literal, TypedDict

import msgspec
from msgspec import UNSET, Meta, UnsetType

from allsource.node.http import schemas
from allsource.node.http.shapes import StoredEvent
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.reads.pages import TYPES_MAX
from allsource.storage.model.stream_names.prefixes import PREFIXES_MAX

_Count = Annotated[int, Meta(ge=0)]
_Time = Annotated[str, Meta(extra_json_schema={"format": "date-time"})]
_Lag = Annotated[
    int, Meta(ge=0, description="The stored events that pass the group's filter and are not handled yet.")
]
_Age = Annotated[
    float | None,
    Meta(description="Seconds since the oldest event that `lag` counts; 0 without one, null if unknown."),
]


class RetryInProgress(TypedDict):
    """A call that has been failing `since` a time. Of a batch of `events`, it names the first. `position`,
    `stream` and `version` are null if no event is the cause, as when a member waits for its database."""

    partition: _Count
    position: _Count | None
    stream: str | None
    version: _Count | None
    events: _Count
    attempt: _Count
    error: str
    since: _Time


class StoredFilter(TypedDict):
    """The events that a group handles. An empty field selects everything."""

    prefix: str
    types: list[str]
    not_types: list[str]
    notices: bool
    prefixes: Annotated[
        list[str], Meta(description="If there are several; `prefix` is then their common start.")
    ]


class GroupSummary(TypedDict):
    """A consumer group. `members` are those that hold partitions."""

    group: str
    status: Literal["running", "failing", "stopped", "paused"]
    members: list[str]
    filter: StoredFilter | None
    ordered: Annotated[bool, Meta(description="Whether one member handles all partitions in one order.")]
    lag: _Lag
    lag_is_exact: Annotated[bool, Meta(description="False if the lag is an estimate.")]
    oldest_unhandled_age_s: _Age
    parked: _Count
    retries: Annotated[list[RetryInProgress], Meta(description="The longest of each partition.")]
    last_error: str | None
    stuck: Annotated[bool, Meta(description="Whether it has a failure, or parked or old events.")]


class GroupList(TypedDict):
    """Consumer groups in the order of their names' UTF-8 bytes."""

    next_after: Annotated[str | None, Meta(description="The `after` of the next page; null on the last.")]
    groups: list[GroupSummary]


class GroupProgress(TypedDict):
    """A group's progress in one partition. Every event up to `position` is handled or parked."""

    partition: _Count
    member: str | None
    position: _Count
    newest: _Count
    lag: _Lag
    oldest_unhandled_age_s: _Age
    parked: _Count


class MemberFailure(TypedDict):
    """An error that stopped a member. `position` and `stream` are null if no event was the cause."""

    partition: _Count
    position: _Count | None
    stream: str | None
    error: str
    time: _Time


class GroupDetails(GroupSummary):
    """A consumer group with its partitions, and the failures that it has not got past, newest first."""

    partitions: list[GroupProgress]
    failures: list[MemberFailure]


class GroupStanding(TypedDict):
    """Where a group stands with a stream. It is past every event up to `handled_version`. `error` is that
    of the stream's next event, or of what the stream waits for."""

    group: str
    status: Literal["handled", "waiting", "retrying", "parked", "failed", "outside_filter"]
    handled_version: _Count
    current_version: _Count
    parked: _Count
    discarded: _Count
    attempts: _Count
    error: str | None
    waits_for: Literal["resume", "member", "database", "stream"] | None
    blocking_stream: str | None
    skipped_versions: Annotated[
        list[_Count] | None,
        Meta(description="The first and the last version that the partition's last skip has passed over."),
    ]


class StandingList(TypedDict):
    """The groups' standings with a stream, in the order of their names' UTF-8 bytes."""

    next_after: Annotated[str | None, Meta(description="The `after` of the next page; null on the last.")]
    groups: list[GroupStanding]


class DeadLetter(TypedDict):
    """A parked event. `attempts` is 0 if it waits for an earlier parked event of its stream. `time` is
    when it was last parked."""

    partition: _Count
    position: _Count
    stream: str
    version: _Count
    type: str
    attempts: _Count
    error: str
    time: _Time


class ParkedList(TypedDict):
    """Parked events, ordered by partition and position."""

    next_after: Annotated[str | None, Meta(description="The `after` of the next page; null on the last.")]
    events: list[DeadLetter]


class GroupPaused(TypedDict):
    """The result of a resume."""

    group: str
    paused: bool


class PauseConfirmed(GroupPaused):
    """The result of a pause. With `confirmed`, no member starts another event. `unconfirmed` has the
    members that have not responded in time."""

    confirmed: bool
    unconfirmed: list[str]


class Replay(msgspec.Struct, forbid_unknown_fields=True):
    """A replay of parked events."""

    stream: (
        Annotated[str, Meta(description="Omit it to replay all streams.", extra_json_schema=schemas.NAME)]
        | UnsetType
    ) = UNSET


class ReplayRequested(TypedDict):
    """`events` is the number of parked events that the group will handle again."""

    group: str
    events: _Count


class Discard(msgspec.Struct, forbid_unknown_fields=True):
    """The first parked event of a stream. Its version makes the request safe to repeat."""

    stream: Annotated[str, Meta(extra_json_schema=schemas.NAME)]
    version: Annotated[int, Meta(ge=0, le=NUMBER_MAX)]


class DiscardedEvent(TypedDict):
    """A parked event that the group has given up at `time`."""

    partition: _Count
    position: _Count
    stream: str
    version: _Count
    type: str
    time: _Time


class DiscardedList(TypedDict):
    """Discarded events, ordered by partition and position."""

    next_after: Annotated[str | None, Meta(description="The `after` of the next page; null on the last.")]
    events: list[DiscardedEvent]


class AwaitedAppend(msgspec.Struct, forbid_unknown_fields=True):
    """An append, by these keys of its response."""

    partition: Annotated[int, Meta(ge=0, le=NUMBER_MAX)]
    first_position: Annotated[int, Meta(ge=0, le=NUMBER_MAX)]
    last_position: Annotated[int, Meta(ge=0, le=NUMBER_MAX)]
    token: str


class Handled(TypedDict):
    """The group has handled the append that ends at `position`, or its filter passes over it."""

    group: str
    partition: _Count
    position: _Count


class Skip(msgspec.Struct, forbid_unknown_fields=True):
    """A skip of all events of a partition up to and including `position`."""

    partition: Annotated[int, Meta(ge=0, le=NUMBER_MAX)]
    position: Annotated[int, Meta(ge=1, le=NUMBER_MAX)]


class Skipped(TypedDict):
    """`skipped` is the number of positions that the group had not handled when the request arrived."""

    group: str
    partition: _Count
    position: _Count
    skipped: _Count


# -- members

_Types = Annotated[
    list[Annotated[str, Meta(extra_json_schema=schemas.EVENT_TYPE)]], Meta(max_length=TYPES_MAX)
]
_Prefix = Annotated[str, Meta(extra_json_schema=schemas.SELECTING_PREFIX)]
_NOT_EMPTY = Meta(extra_json_schema={"minItems": 1})
_BatchNumber = Annotated[int, Meta(ge=1, le=NUMBER_MAX, description="The `batch` of the last fetch.")]


class JoinGroup(msgspec.Struct, forbid_unknown_fields=True):
    """The options of a member. Without a filter, it gets all events."""

    prefixes: Annotated[list[_Prefix], Meta(max_length=PREFIXES_MAX), _NOT_EMPTY] | UnsetType = UNSET
    types: Annotated[_Types, _NOT_EMPTY] | UnsetType = UNSET
    not_types: _Types = []
    notices: Annotated[bool, Meta(description="Also deliver each deletion as an event.")] = False
    ordered: Annotated[bool, Meta(description="One member gets all events, causes first.")] = False
    start: Annotated[
        str, Meta(description="Where a new group starts.", extra_json_schema=schemas.START)
    ] = msgspec.field(default="start", name="from")
    batch: Annotated[int, Meta(ge=1, le=1000, description="The most events in a batch.")] = 100
    attempts: Annotated[int, Meta(ge=1, le=NUMBER_MAX, description="Before `poison` applies.")] = 5
    backoff_ms: Annotated[int, Meta(ge=1, le=3_600_000, description="After the first attempt.")] = 100
    backoff_max_ms: Annotated[int, Meta(ge=1, le=86_400_000)] = 30_000
    poison: Literal["stop", "wait", "park"] = "stop"
    on_deleted: Literal["skip", "raise"] = "skip"
    lease_ms: Annotated[
        int, Meta(ge=1000, le=3_600_000, description="The member ends this long after its last request.")
    ] = 10_000
    replaces: (
        Annotated[str, Meta(description="This worker's earlier member.", extra_json_schema=schemas.MEMBER)]
        | UnsetType
    ) = UNSET


class MemberLease(TypedDict):
    """A member, and the time within which its worker must send the next request; 0 once it has left."""

    member: str
    lease_ms: _Count


class PartitionClaim(TypedDict):
    """A partition of a batch. `generation` is a fencing token: every earlier holder had a lower one."""

    partition: _Count
    generation: _Count


class FetchedBatch(TypedDict):
    """Events to handle. Those of one stream are in order."""

    batch: Annotated[int | None, Meta(description="The batch's number; null if there are no events.")]
    attempt: Annotated[int, Meta(ge=0, description="Counts from 1; 0 without a batch.")]
    claims: list[PartitionClaim]
    warnings: Annotated[list[str], Meta(description="For the worker's log, such as deleted events.")]
    events: list[StoredEvent]


class CurrentBatch(msgspec.Struct, forbid_unknown_fields=True):
    """The batch that the worker is handling."""

    batch: _BatchNumber
    count: (
        Annotated[
            int, Meta(ge=1, le=1000, description="For `ack`: only the first `count` events are handled.")
        ]
        | UnsetType
    ) = UNSET


class FailedBatch(msgspec.Struct, forbid_unknown_fields=True):
    """A batch that the worker could not handle."""

    batch: _BatchNumber
    index: (
        Annotated[
            int, Meta(ge=0, le=999, description="The event that failed. The events before it are handled.")
        ]
        | UnsetType
    ) = UNSET
    error: Annotated[str, Meta(description="The group stores its first 1000 characters.")] = ""
    quota_exceeded: Annotated[
        bool, Meta(description="For `retry`: a quota has rejected the output, so no attempt is used up.")
    ] = False
