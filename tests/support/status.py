"""Fills in the fields that a test's cluster status, or that of an old release, leaves out."""

from collections.abc import Mapping
from typing import Any

import msgspec

from allsource.cluster.membership.health import assessed
from allsource.cluster.membership.status import ClusterView
from allsource.config.version import VERSION

_CLUSTER = {
    "version": VERSION,
    "cluster_id": "",
    "founding_id": "",
    "open_to_others": "",
    "tls_mode": "",
    "auth_mode": "",
    "transition": "",
    "insecure_calls": None,
    "warnings": (),
    "clock_warnings": (),
    "retention_holds": (),
    "suspended_policies": None,
    "timers": None,
    "replication_factor": 0,
    "map_version": 0,
    "paused": False,
    "has_deletions": False,
    "has_format_4": False,
    "has_format_5": False,
    "deduplication_window_ms": None,
    "stored_bytes": 0,
    "moves": (),
    "rebalance": None,
    "space": None,
}
_ITEMS = {
    "nodes": {
        "silent_s": 0,
        "membership": "member",
        "zone": "",
        "machine": "",
        "full": False,
        "outage": False,
        "disk_hangs": False,
        "pausing": False,
        "cordoned": False,
        "lost": False,
        "reassign_in_s": None,
        "empty_disk": False,
        "replace_in_s": None,
        "compiled": None,
        "log_format": None,
        "stop_waits_for": None,
        "catch_up_bytes_per_s": None,
    },
    "partitions": {"wanted": (), "damaged": None},
    "moves": {"waiting": ""},
    "retention_holds": {"by_parked": 0},
}


def completed(view: Mapping[str, Any]) -> dict[str, Any]:
    """The response of `GET /v1/cluster`, with a neutral value for each field that `view` lacks."""
    items = {name: [rest | item for item in view.get(name, ())] for name, rest in _ITEMS.items()}
    return {**_CLUSTER, **view, **items}


def with_states(view: Mapping[str, Any]) -> dict[str, Any]:
    """The `completed` response, with the states that a node works out from its other fields."""
    status = assessed(msgspec.convert(completed(view), ClusterView))
    return msgspec.json.decode(msgspec.json.encode(status))


def status_of(count: int, changes: Any = (), **fields: Any) -> ClusterView:
    """What n1 observes of `count` nodes with as many partitions, each led by the first of its three nodes.
    `changes` has fields by node or by partition."""
    ids, changes = [f"n{number + 1}" for number in range(count)], dict(changes)
    node = {
        "state": "up",
        "yields": False,
        "damaged": [],
        "incarnation": 1,
        "address": "",
        "http_address": "",
    }
    rows = [(ids + ids)[first : first + min(3, count)] for first in range(count)]
    part = {"term": 1, "commit_index": 0, "last_position": 0}
    view = {
        **dict.fromkeys(("cluster", "storage", "durability", "durability_means"), ""),
        "node": "n1",
        "pid": 1,
        "replication_factor": min(3, count),
        "nodes": [{"id": one, **node, **changes.get(one, {})} for one in ids],
        "partitions": [
            {"partition": p, "owner": row[0], "replicas": row, "wanted": row, **part, **changes.get(p, {})}
            for p, row in enumerate(rows)
        ],
    }
    return msgspec.convert(completed(view | fields), ClusterView)
