"""What identifies one founding of a cluster.

The configured `cluster_id` is the same every time a file is started on empty data directories. The
*founding id* differs every time: it is a digest of the founders' replica ids, which are random. Every
founder knows those ids when it has met the others, so the founders need no further round to agree on it.

Each founder computes the founding map from its own file, and may start from restored logs. The *terms* are
the inputs of both. Founders with different terms would each hold another version of the same log entries.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping

from allsource.cluster.membership.cluster_map import ClusterMap, MemberState


def founding_id(first: ClusterMap) -> str:
    """The founding id, 32 hexadecimal digits, from the founding map as `with_replica_ids` returns it.

    Version 1 of the map gives the same result, even if it already holds a change: a member that the change
    added is `joining`, and a founder that it removed is in `removed`. A node that is no founder can
    therefore compute the id from the first event of `$cluster`.
    """
    assert first.version <= 1, "later versions do not tell founders from other members"
    founders = {member.replica_id for member in first.members if member.state is not MemberState.JOINING}
    return _digest([first.cluster_id, sorted(founders.union(first.removed))])


def founding_terms(founding: ClusterMap, restored: str) -> dict[str, str]:
    """What all founders must agree on. `restored`: the digest that a restore recorded, or empty.

    Addresses are left out: they decide no placement, and nodes may reach each other by different ones."""
    further = ", ".join(member.id for member in founding.members if member.machine)
    return {
        "nodes": ", ".join(member.id for member in founding.members),
        "partitions": str(founding.partitions),
        "replication_factor": str(founding.replication_factor),
        "zones": ", ".join(f"{member.id}={member.zone}" for member in founding.members if member.zone),
        "restored": restored,
        **({"processes": further} if further else {}),
    }


def disagreement(node: str, ours: Mapping[str, str], peer: str, theirs: Mapping[str, str]) -> str:
    """Why two nodes cannot found a cluster together, and what to do; empty if there is no such reason.

    A node that does not intend to found, or runs 0.2, has no terms. Two different lists of nodes are
    not judged here: one of the two may be joining the other's cluster.
    """
    if not ours or (theirs and theirs.get("nodes") != ours["nodes"]):
        return ""
    for name in ("partitions", "replication_factor", "zones", "processes"):
        if theirs and theirs.get(name) != ours.get(name):
            return (
                f"the files of the founders {node} and {peer} differ in `{name}`. Start all founders with "
                f"the same file; {node} has {ours.get(name) or 'none'}, and {peer} has "
                f"{theirs.get(name) or 'none'}"
            )
    if theirs.get("restored", "") == ours["restored"]:
        return ""
    if not theirs:
        cause = f"{node} was restored, and {peer} runs an older version or was told to join"
    elif ours["restored"] and theirs.get("restored"):
        cause = f"{node} and {peer} were restored from different checkpoints or into different files"
    else:
        restored, empty = (node, peer) if ours["restored"] else (peer, node)
        cause = f"{restored} was restored from checkpoints, and {empty} was not"
    return (
        f"{cause}, so their logs would differ. Stop all founders, remove their new data directories, and "
        "run `allsource restore` for each node with the same checkpoints (one of every old node) and the "
        "same file"
    )


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:32]
