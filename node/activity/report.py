"""The response of `GET /v1/cluster/activity`.

These are structs because a complete response has tens of thousands of numbers, and msgspec encodes structs
several times faster than `json` encodes dictionaries.
"""

from typing import Annotated, Literal

from msgspec import Meta, Struct, field

NodeState = Literal["up", "suspect", "down", "removed"]


class NodeTraffic(Struct, frozen=True, gc=False):
    """The requests that one node served in one interval, and its disk. Null is unknown."""

    appends_per_s: float
    events_per_s: float
    reads_per_s: float
    append_p50_ms: float | None
    append_p99_ms: float | None
    read_p50_ms: float | None
    read_p99_ms: float | None
    stored_bytes: int | None
    disk_free_bytes: int | None


class TrafficSample(Struct, gc=False):
    """The interval that ended at `time_ms`. A node that reported nothing is missing."""

    time_ms: int
    nodes: dict[str, NodeTraffic]


class LeaderChange(Struct, tag="leader", tag_field="kind", gc=False):
    """A partition has a new leader. Null begins a time without writes."""

    time_ms: int
    partition: int
    leader: str | None
    term: int


class NodeChange(Struct, tag="node", tag_field="kind", gc=False):
    """A node has a new state."""

    time_ms: int
    node: str
    state: NodeState
    full: Annotated[bool, Meta(description="It is `down` only because its disk is full.")] = False
    fault: Annotated[str, Meta(description="Why it is `down` although it runs. Usually empty.")] = ""


class InitialState(Struct):
    """The leader of each partition and the state of each node, before the first change in the response."""

    time_ms: int
    leaders: list[str | None]
    nodes: dict[str, NodeState]
    full: Annotated[list[str], Meta(description="Those that are `down` only for a full disk.")] = field(
        default_factory=list
    )
    faults: Annotated[dict[str, str], Meta(description="By node that has one, its `fault`.")] = field(
        default_factory=dict
    )


class ClusterActivity(Struct, kw_only=True):
    """The recent history of the cluster, as the responding node saw it. Times are Unix milliseconds."""

    node: str
    now_ms: int
    since_ms: Annotated[int, Meta(description="The start of the history that this node has.")]
    interval_ms: Annotated[int, Meta(description="The time between two samples.")]
    cursor: Annotated[str, Meta(description="Pass it as `after` to get only what is new.")]
    complete: Annotated[
        bool, Meta(description="This is the whole history, and replaces earlier responses.")
    ]
    redacted: Annotated[bool, Meta(description="The caller may not see `samples` and `lag`.")]
    samples: list[TrafficSample]
    initial: InitialState
    changes: list[LeaderChange | NodeChange]
    lag: Annotated[
        list[dict[str, int]],
        Meta(description="By partition, the committed entries that each replica lacks."),
    ]
