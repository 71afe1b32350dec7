"""The bodies of answers, as types: what makes an answer is checked against them, and the description of the
API (`openapi`) is made of them.

A key that may be missing is `NotRequired`. Callers are to ignore keys that they do not know: later versions
may say more.
"""

from __future__ import annotations

from typing import Annotated, Any, NotRequired, TypedDict

from msgspec import Meta

_Count = Annotated[int, Meta(ge=0)]
_Number = Annotated[int, Meta(ge=1)]
_Time = Annotated[str, Meta(extra_json_schema={"format": "date-time"})]
_Partition = Annotated[int, Meta(ge=0, description="The partition's number.")]
_Version = Annotated[int, Meta(ge=1, description="Counts from 1 in its stream, without gaps.")]
_Position = Annotated[int, Meta(ge=1, description="Counts from 1 in its partition, without gaps.")]
_Token = Annotated[str, Meta(description="Opaque: a read with it, on any node, sees this append.")]
_NextFrom = Annotated[
    int | None, Meta(description="The `from` of the next page; null: there is nothing further now.")
]


class AppendedPart(TypedDict):
    """What an append added to one stream."""

    stream: str
    first_version: _Version
    last_version: _Version


class AppendedToStream(AppendedPart):
    """The answer to an append to one stream; a retry gets the same."""

    partition: _Partition
    first_position: _Position
    last_position: _Position
    token: _Token


class Appended(TypedDict):
    """The answer to an append to several streams; a retry gets the same. If it moved marks alone, it has no
    streams, and its last position is that before its first one."""

    streams: list[AppendedPart]
    partition: _Partition
    first_position: _Count
    last_position: _Count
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
    data: Annotated[Any, Meta(description="As it was written; a string if `encoding` is there.")]
    metadata: Annotated[Any, Meta(description="null: there is none.")]
    encoding: NotRequired[
        Annotated[
            str, Meta(description="`data` is base64 of bytes.", extra_json_schema={"const": "base64"})
        ]
    ]
    metadata_encoding: NotRequired[
        Annotated[
            str, Meta(description="`metadata` is base64 of bytes.", extra_json_schema={"const": "base64"})
        ]
    ]


class StreamFacts(TypedDict):
    """A stream without its events."""

    stream: str
    partition: _Partition
    current_version: _Version
    created_at: _Time
    updated_at: _Time


class StreamList(TypedDict):
    """Streams in the order of their ids' UTF-8 bytes."""

    next_after: Annotated[
        str | None, Meta(description="The `after` of the next page; null: there is nothing further now.")
    ]
    streams: list[StreamFacts]


class StreamPage(TypedDict):
    """A page of a stream."""

    stream: str
    partition: _Partition
    current_version: _Version
    next_from: _NextFrom
    events: list[StoredEvent]


class PartitionPage(TypedDict):
    """A page of a partition."""

    partition: _Partition
    last_position: _Count
    next_from: Annotated[
        int | None,
        Meta(description="The `from` of the next page, even if it is to come; null at the beginning."),
    ]
    events: list[StoredEvent]


class TagPage(TypedDict):
    """A page of the events of all streams with one tag."""

    tag: str
    partition: _Partition
    last_number: Annotated[int, Meta(ge=0, description="That of the tag's newest event; 0: none.")]
    next_from: _NextFrom
    events: list[StoredEvent]


class MarkFacts(TypedDict):
    """Where a mark is; `position` and `generation` are 0 if nobody ever moved it."""

    partition: _Partition
    name: str
    position: _Count
    generation: _Count
    token: Annotated[str | None, Meta(description="Null if nobody ever moved it.")]


class CheckpointFacts(TypedDict):
    """A copy of what a node has stored."""

    name: str
    node: str
    path: str
    taken: Annotated[str | None, Meta(description="Null if it was opened as a repository.")]
    size_bytes: _Count


class CommitIndexes(TypedDict):
    """One node's share of a consistent cut."""

    node: str
    commit_indexes: Annotated[
        list[_Count | None], Meta(description="By partition; null where this node is not the leader.")
    ]


class CheckpointList(TypedDict):
    """The checkpoints of the node that was asked."""

    node: str
    checkpoints: list[CheckpointFacts]


class NodeView(TypedDict):
    """A member, as the node that was asked sees it."""

    id: str
    state: Annotated[str, Meta(extra_json_schema={"enum": ["up", "suspect", "down"]})]
    silent_s: Annotated[int, Meta(description="For how many seconds this node has not heard of it.")]
    membership: Annotated[str, Meta(extra_json_schema={"enum": ["joining", "member", "leaving"]})]
    zone: str
    yields: Annotated[bool, Meta(description="It gives its leaderships away.")]
    damaged: Annotated[list[int], Meta(description="The partitions whose copy it has given up.")]
    incarnation: Annotated[int, Meta(description="Its starts.")]
    address: str
    http_address: str


class PartitionView(TypedDict):
    """A partition, as the node that was asked sees it."""

    partition: _Partition
    owner: str | None
    term: _Count
    replicas: Annotated[list[str], Meta(description="The nodes whose copies count now.")]
    wanted: Annotated[list[str], Meta(description="Those that are to keep it, the preferred owner first.")]
    commit_index: Annotated[int, Meta(description="Of this node's own copy.")]
    last_position: Annotated[int, Meta(description="Of this node's own copy.")]
    damaged: Annotated[str | None, Meta(description="What was found in the copy here.")]


class CatchingUp(TypedDict):
    """A new copy that does not have everything yet."""

    node: str
    missing_entries: Annotated[int | None, Meta(description="Null if the node has not said.")]


class MoveView(TypedDict):
    """A partition whose copies are not yet where the cluster map wants them."""

    partition: _Partition
    voters: list[str]
    wanted: list[str]
    catching_up: list[CatchingUp]


class ClusterView(TypedDict):
    """Nodes, partitions and promises, as the node that was asked sees them."""

    node: str
    pid: int
    cluster: str
    cluster_id: str
    founding_id: str
    storage: str
    durability: str
    durability_means: str
    open_to_others: str
    replication_factor: int
    map_version: int
    stored_bytes: _Count
    nodes: list[NodeView]
    partitions: list[PartitionView]
    moves: list[MoveView]


class Index(TypedDict):
    """What there is at a node."""

    api: str
    version: int
    asyncapi: str
    openapi: Annotated[str, Meta(description="The path of this description.")]
    routes: Annotated[list[str], Meta(description="A method and a path each.")]


class Health(TypedDict):
    """The answer of a probe."""

    status: Annotated[str, Meta(extra_json_schema={"enum": ["live", "ready"]})]


class Error(TypedDict):
    """Every error. Its code may come with further facts, such as `expected` and `actual`."""

    error: Annotated[str, Meta(description="The code, for programs.")]
    message: Annotated[str, Meta(description="What happened, and what to do.")]
    definite: Annotated[bool, Meta(description="The request surely had no effect.")]


class NotReady(Error):
    """What a node is waiting for."""

    missing: NotRequired[Annotated[list[str], Meta(description="A sentence each.")]]
