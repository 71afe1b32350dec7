"""The operations for cluster membership and activity, checkpoints and scavenging."""

from __future__ import annotations

from typing import Any

from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.node.activity.report import ClusterActivity
from allsource.node.http import checkpoints, cluster, scavenge, shapes
from allsource.node.http.guards import NotSigned
from allsource.node.http.openapi.operation import (
    NEEDS_LEADER,
    WITH_BODY,
    Answer,
    Errors,
    Operation,
    Parameter,
)
from allsource.node.http.openapi.parameters import CHECKPOINT_NAME, NO_TIMEOUT
from allsource.storage.files.checkpoint import CheckpointExists, CheckpointFailed, TooManyCheckpoints
from allsource.storage.model.errors import (
    CheckpointsUnsupported,
    DiskFull,
    MapChanged,
    NoOwner,
    NotFound,
    OutcomeUnknown,
    UpgradeRequired,
)

_CHANGES: Errors = (*NEEDS_LEADER, *WITH_BODY, DiskFull, NotSigned, MapChanged, OutcomeUnknown)


def _change(name: str, summary: str, body: Any, example: dict[str, Any], about: str = "") -> Operation:
    """The operation for a membership change."""
    answers = {200: Answer("The new cluster map. Replicas move in the background.", ClusterMap)}
    return Operation(
        name, summary, answers, _CHANGES, (NO_TIMEOUT,), body, example, about=about, is_signed=True
    )


_NODE = {"id": "n4", "host": "10.0.0.4", "port": 7104, "http_port": 8104}

MEMBERS = {
    "GET /v1/cluster/activity": Operation(
        "readClusterActivity",
        "Read the last 15 minutes of the whole cluster: traffic, changes of leaders and nodes, and lag",
        {200: Answer("The history as this node saw it.", ClusterActivity)},
        (NoOwner,),
        (
            Parameter("after", "query", "The `cursor` of an earlier response.", {"type": "string"}),
            NO_TIMEOUT,
        ),
        about="If the cluster has a users file, `samples` and `lag` require the role `ops` or `admin`.",
    ),
    "GET /v1/cluster/map": Operation(
        "readClusterMap",
        "Read the cluster map: the members, and the replicas of each partition",
        {200: Answer("The map as this node knows it.", ClusterMap)},
        NEEDS_LEADER,
        (NO_TIMEOUT,),
        about=(
            "`replicas` has one row per partition, with the preferred leader first. The last row is for "
            "the partition that stores the map itself. `n4@7` is the replica that n4 started at version "
            "7 of the map."
        ),
    ),
    "POST /v1/cluster/apply": _change(
        "applyMembers",
        "Set the list of members",
        cluster.ApplyMembers,
        {"map_version": 0, "members": [_NODE], "replication_factor": 1},
        "Unlisted members leave, and new ones may join. `allsource cluster apply FILE` shows the plan "
        "and then sends this request.",
    ),
    "POST /v1/cluster/remove": _change(
        "removeMember",
        "Remove a member",
        cluster.RemoveMember,
        {"map_version": 0, "node": "n3"},
        "The other members take over its replicas, and then it leaves the cluster.",
    ),
    "POST /v1/cluster/replace": _change(
        "replaceMember",
        "Replace a member with a node of the same name that has an empty data directory",
        cluster.ReplaceMember,
        {"map_version": 0, "node": "n2"},
        "The member must be down.",
    ),
    "POST /v1/cluster/join": _change(
        "join",
        "Join the cluster (sent by a new node)",
        cluster.Newcomer,
        {
            **_NODE,
            "replica_id": "6b3f0f6e-3c0e-5d0a-9a53-0d2f6d1f2f11",
            "partitions": 32,
            "replication_factor": 3,
        },
    ),
}

_MONDAY = {
    "name": "monday",
    "node": "n1",
    "path": "/var/lib/allsource/n1/checkpoints/monday",
    "taken": "2026-11-24T14:11:41+00:00",
    "size_bytes": 43589,
}

CHECKPOINTS = {
    "POST /v1/cut": Operation(
        "readCommitIndexes",
        "Read the commit indexes of the partitions that this node leads, for a consistent cut",
        {200: Answer("Each index is confirmed by a quorum.", shapes.CommitIndexes)},
        (*WITH_BODY, CheckpointsUnsupported),
        (NO_TIMEOUT,),
        checkpoints.ReadCut,
        {"hold": False},
        about="With `hold`, the node first holds new appends, for one second at most. Without it, the "
        "node releases them afterwards. `allsource checkpoint` sends both requests to all nodes.",
    ),
    "POST /v1/checkpoints": Operation(
        "makeCheckpoint",
        "Create a checkpoint of this node's store while the node keeps serving",
        {201: Answer("The checkpoint was created.", shapes.CheckpointFacts, _MONDAY)},
        (
            *WITH_BODY,
            CheckpointExists,
            TooManyCheckpoints,
            CheckpointFailed,
            CheckpointsUnsupported,
            DiskFull,
        ),
        (NO_TIMEOUT,),
        checkpoints.CheckpointName,
        {"name": "monday"},
    ),
    "GET /v1/checkpoints": Operation(
        "listCheckpoints",
        "List this node's checkpoints",
        {200: Answer("The checkpoints.", shapes.CheckpointList, {"node": "n1", "checkpoints": [_MONDAY]})},
        (CheckpointsUnsupported,),
        (NO_TIMEOUT,),
    ),
    "DELETE /v1/checkpoints/{name}": Operation(
        "removeCheckpoint",
        "Remove a checkpoint",
        {200: Answer("The removed checkpoint.", shapes.CheckpointFacts, _MONDAY)},
        (NotFound, CheckpointFailed, CheckpointsUnsupported),
        (CHECKPOINT_NAME, NO_TIMEOUT),
    ),
}

SCAVENGE = {
    "POST /v1/scavenge": Operation(
        "startScavenge",
        "Start removing all deleted data from this node's files",
        {202: Answer("The scavenge has started.", scavenge.ScavengeReport)},
        (*NEEDS_LEADER, *WITH_BODY, DiskFull, OutcomeUnknown, UpgradeRequired),
        (NO_TIMEOUT,),
        scavenge.StartScavenge,
        {},
        about="The node first applies the retention policies to the partitions that it leads. "
        "`allsource scavenge` sends this request to all nodes.",
        requires_body=False,
    ),
    "GET /v1/scavenge": Operation(
        "readScavenge",
        "Read the state of scavenging on this node",
        {200: Answer("The report.", scavenge.ScavengeReport)},
        NEEDS_LEADER,
        (NO_TIMEOUT,),
        about="A scavenge has ended when `finished` has reached the `requested` of its response. It is "
        "complete if `problems` is empty.",
    ),
}
