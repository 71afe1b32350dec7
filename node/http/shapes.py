"""The types of response bodies. mypy checks the response functions against them, and the OpenAPI document
is generated from them.

An optional key is `NotRequired`. Callers must ignore unknown keys, since later versions may add some.
"""

from __future__ import annotations

from typing import Annotated, Any, NotRequired, TypedDict

from msgspec import Meta

from allsource.node.observe.insecure_callers import InsecureCalls

_Count = Annotated[int, Meta(ge=0)]
_Number = Annotated[int, Meta(ge=1)]
_Time = Annotated[str, Meta(extra_json_schema={"format": "date-time"})]
_Partition = Annotated[int, Meta(ge=0, description="The partition's number.")]
_Version = Annotated[int, Meta(ge=1, description="Counts from 1 in its stream, without gaps.")]
_Position = Annotated[int, Meta(ge=1, description="Counts from 1 in its partition, without gaps.")]
_Token = Annotated[
    str, Meta(description=("An opaque consistency token. A read with it sees this append on any node."))
]
_NextFrom = Annotated[
    int | None, Meta(description="The `from` of the next page; null if there are no more events yet.")
]
_FirstVersion = Annotated[int, Meta(ge=1, description="The events below this version are deleted.")]
_Deleted = Annotated[int, Meta(ge=1, description="How many deleted events this page has passed over.")]


class AppendedPart(TypedDict):
    """What an append added to one stream."""

    stream: str
    first_version: _Version
    last_version: _Version


class AppendedToStream(AppendedPart):
    """The result of an append to one stream. A retry gets the same result."""

    partition: _Partition
    first_position: _Position
    last_position: _Position
    token: _Token


class Appended(TypedDict):
    """The result of an append to several streams. A retry gets the same result. If the append only moved
    marks, `streams` is empty and `last_position` is `first_position` - 1."""

    streams: list[AppendedPart]
    partition: _Partition
    first_position: _Count
    last_position: _Count
    token: _Token


class Removed(TypedDict):
    """The result of a truncation, deletion or erasure. `position` is that of its deletion record."""

    stream: str
    partition: _Partition
    position: _Position
    token: _Token


class StoredEvent(TypedDict):
    """An event as it is stored."""

    id: Annotated[str, Meta(extra_json_schema={"format": "uuid"})]
    stream: str
    version: _Version
    partition: _Partition
    position: _Position
    tag: NotRequired[Annotated[str, Meta(description="The `{tag}` in the stream's id.")]]
    tag_number: NotRequired[Annotated[int, Meta(ge=1, description="Counts from 1 under the tag.")]]
    type: str
    timestamp: _Time
    data: Annotated[Any, Meta(description="Exactly as written; a string if `encoding` is present.")]
    metadata: Annotated[Any, Meta(description="Null if the event has no metadata.")]
    erased: NotRequired[
        Annotated[
            bool, Meta(description="Data and metadata were erased.", extra_json_schema={"const": True})
        ]
    ]
    encoding: NotRequired[
        Annotated[
            str, Meta(description="`data` is base64-encoded bytes.", extra_json_schema={"const": "base64"})
        ]
    ]
    metadata_encoding: NotRequired[
        Annotated[
            str,
            Meta(description="`metadata` is base64-encoded bytes.", extra_json_schema={"const": "base64"}),
        ]
    ]


class StreamFacts(TypedDict):
    """A stream without its events."""

    stream: str
    partition: _Partition
    first_version: _FirstVersion
    current_version: _Version
    created_at: _Time
    updated_at: _Time


class StreamList(TypedDict):
    """Streams in the order of their ids' UTF-8 bytes."""

    next_after: Annotated[
        str | None, Meta(description="The `after` of the next page; null if there are no more streams.")
    ]
    streams: list[StreamFacts]


class StreamPage(TypedDict):
    """A page of a stream."""

    stream: str
    partition: _Partition
    first_version: _FirstVersion
    current_version: _Version
    next_from: _NextFrom
    deleted: NotRequired[_Deleted]
    events: list[StoredEvent]


class PartitionPage(TypedDict):
    """A page of a partition."""

    partition: _Partition
    last_position: _Count
    next_from: Annotated[
        int | None,
        Meta(
            description=(
                "The `from` of the next page, even if its events do not exist yet; null when a backward "
                "read reaches the start."
            )
        ),
    ]
    deleted: NotRequired[_Deleted]
    events: list[StoredEvent]


class TagPage(TypedDict):
    """A page of the events of all streams with one tag."""

    tag: str
    partition: _Partition
    last_number: Annotated[int, Meta(ge=0, description="The number of the tag's newest event, or 0.")]
    next_from: _NextFrom
    deleted: NotRequired[_Deleted]
    events: list[StoredEvent]


class MarkFacts(TypedDict):
    """A mark. `position` and `generation` are 0 if it was never moved."""

    partition: _Partition
    name: str
    position: _Count
    generation: _Count
    token: Annotated[str | None, Meta(description="Null if the mark was never moved.")]


class CheckpointFacts(TypedDict):
    """A checkpoint: a copy of a node's store."""

    name: str
    node: str
    path: str
    taken: Annotated[str | None, Meta(description="Null if it was opened as a repository.")]
    size_bytes: _Count


class CommitIndexes(TypedDict):
    """One node's part of a consistent cut."""

    node: str
    commit_indexes: Annotated[
        list[_Count | None], Meta(description="By partition; null where this node is not the leader.")
    ]


class CheckpointList(TypedDict):
    """The checkpoints of the responding node."""

    node: str
    checkpoints: list[CheckpointFacts]


class NodeView(TypedDict):
    """A member, as the responding node sees it."""

    id: str
    state: Annotated[str, Meta(extra_json_schema={"enum": ["up", "suspect", "down"]})]
    silent_s: Annotated[int, Meta(description="Seconds since this node last heard from the member.")]
    membership: Annotated[str, Meta(extra_json_schema={"enum": ["joining", "member", "leaving"]})]
    zone: str
    yields: Annotated[bool, Meta(description="The member is handing its leaderships to other nodes.")]
    damaged: Annotated[
        list[int], Meta(description=("The partitions whose replica on the member is corrupt."))
    ]
    incarnation: Annotated[int, Meta(description="How many times the member has started.")]
    compiled: Annotated[
        bool | None, Meta(description="Whether the member runs compiled code. Null if it has not said so.")
    ]
    log_format: Annotated[
        int | None,
        Meta(description="The newest log format that the member reads. Deletion needs 3. Null if unknown."),
    ]
    address: str
    http_address: str


class PartitionView(TypedDict):
    """A partition, as the responding node sees it."""

    partition: _Partition
    owner: str | None
    term: _Count
    replicas: Annotated[list[str], Meta(description="The nodes that currently have a voting replica.")]
    wanted: Annotated[list[str], Meta(description="The target replicas, with the preferred leader first.")]
    commit_index: Annotated[int, Meta(description="The commit index of this node's replica.")]
    last_position: Annotated[int, Meta(description="The last position in this node's replica.")]
    damaged: Annotated[str | None, Meta(description="The corruption found in this node's replica.")]


class CatchingUp(TypedDict):
    """A new replica that is still catching up."""

    node: str
    missing_entries: Annotated[int | None, Meta(description="Null if the node has not reported it.")]


class MoveView(TypedDict):
    """A partition whose replicas have not yet moved to their target nodes."""

    partition: _Partition
    voters: list[str]
    wanted: list[str]
    catching_up: list[CatchingUp]


class RetentionHold(TypedDict):
    """A consumer group that keeps expired events of a retention policy from being deleted."""

    group: str
    prefix: str
    events: _Count
    by_parked: Annotated[_Count, Meta(description="How many of them are parked or follow a parked event.")]


class ClusterView(TypedDict):
    """Nodes, partitions and durability, as the responding node sees them."""

    node: str
    pid: int
    version: Annotated[str, Meta(description="The version of allsource that this node runs.")]
    cluster: str
    cluster_id: str
    founding_id: str
    storage: str
    durability: str
    durability_means: str
    open_to_others: str
    tls_mode: Annotated[str, Meta(extra_json_schema={"enum": ["off", "allow", "prefer", "require"]})]
    auth_mode: Annotated[str, Meta(extra_json_schema={"enum": ["off", "optional", "required"]})]
    transition: Annotated[str, Meta(description="A warning while this node is in a transitional mode.")]
    insecure_calls: Annotated[
        list[InsecureCalls] | None, Meta(description="Null for a user without the role `ops` or `admin`.")
    ]
    clock_warnings: list[str]
    retention_holds: list[RetentionHold]
    suspended_policies: Annotated[
        list[dict[str, Any]] | None,
        Meta(description="The retention policies, while a restore has suspended them."),
    ]
    replication_factor: int
    map_version: int
    has_deletions: Annotated[bool, Meta(description="Whether this node's store has had deletions.")]
    stored_bytes: _Count
    nodes: list[NodeView]
    partitions: list[PartitionView]
    moves: list[MoveView]


class Index(TypedDict):
    """The API's version and routes."""

    api: str
    version: int
    asyncapi: str
    openapi: Annotated[str, Meta(description="The path of the OpenAPI document.")]
    routes: Annotated[list[str], Meta(description="Each is a method and a path.")]


class Health(TypedDict):
    """The response of a probe."""

    status: Annotated[str, Meta(extra_json_schema={"enum": ["live", "ready"]})]


class Error(TypedDict):
    """An error. Some codes add fields, such as `expected` and `actual`."""

    error: Annotated[str, Meta(description="The error code, for programs.")]
    message: Annotated[str, Meta(description="What happened, and what to do.")]
    definite: Annotated[bool, Meta(description="True if the request certainly had no effect.")]


class NotReady(Error):
    """What a node is waiting for."""

    missing: NotRequired[Annotated[list[str], Meta(description="One sentence for each unmet condition.")]]
