"""The bodies of the routes for consumer groups. The OpenAPI document is generated from them."""

from __future__ import annotations

from typing import Annotated, Literal, TypedDict

import msgspec
from msgspec import UNSET, Meta, UnsetType

from allsource.node.http import schemas
from allsource.storage.model.arguments import NUMBER_MAX

_Count = Annotated[int, Meta(ge=0)]
_Time = Annotated[str, Meta(extra_json_schema={"format": "date-time"})]
_Lag = Annotated[
    int, Meta(ge=0, description="The stored events that pass the group's filter and are not handled yet.")
]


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
    parked: _Count
    last_error: str | None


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
    """The result of a pause or a resume."""

    group: str
    paused: bool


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
