"""The types of response bodies. mypy checks the response functions against them, and the OpenAPI document
is generated from them.

An optional key is `NotRequired`. Callers must ignore unknown keys, since later versions may add some.
"""

from typing import Annotated, Any, NotRequired, TypedDict

from msgspec import Meta

from allsource.node.http.schemas import ONLY_TRUE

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


class AppendedToStream(TypedDict):
    """The result of an append to one stream. A retry gets the same result. If the append only changed
    timers, both versions are 0 and `last_position` is `first_position` - 1."""

    stream: str
    first_version: _Count
    last_version: _Count
    partition: _Partition
    first_position: _Count
    last_position: _Count
    token: _Token


class Appended(TypedDict):
    """The result of an append to several streams. A retry gets the same result. If the append has no
    events, `streams` is empty and `last_position` is `first_position` - 1."""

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
    labels: NotRequired[Annotated[list[str], Meta(description="Absent if the event has no labels.")]]
    erased: NotRequired[
        Annotated[bool, Meta(description="Data and metadata were erased.", extra_json_schema=ONLY_TRUE)]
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
    last_number: Annotated[
        int,
        Meta(
            ge=0,
            description="The number of the tag's newest event, or 0. With `query`, the last one covered.",
        ),
    ]
    history: NotRequired[
        Annotated[int, Meta(ge=0, description="With `query`: the `history` for a condition.")]
    ]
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


class Index(TypedDict):
    """The API's version and routes."""

    api: str
    version: int
    asyncapi: str
    openapi: Annotated[str, Meta(description="The path of the OpenAPI document.")]
    routes: Annotated[list[str], Meta(description="Each is a method and a path.")]


class Health(TypedDict):
    """The response of a probe."""

    status: Annotated[str, Meta(extra_json_schema={"enum": ["live", "ready", "stoppable"]})]


class Error(TypedDict):
    """An error. Some codes add fields, such as `expected` and `actual`."""

    error: Annotated[str, Meta(description="The error code, for programs.")]
    message: Annotated[str, Meta(description="What happened, and what to do.")]
    definite: Annotated[bool, Meta(description="True if the request certainly had no effect.")]


class NotReady(Error):
    """What a node is waiting for."""

    missing: NotRequired[Annotated[list[str], Meta(description="One sentence for each unmet condition.")]]
