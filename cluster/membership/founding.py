"""What identifies one founding of a cluster.

The configured `cluster_id` is the same every time a file is started on empty data directories. The
*founding id* differs every time: it is a digest of the founders' replica ids, which are random. Every
founder knows those ids when it has met the others, so the founders need no further round to agree on it.

Each founder computes the founding map from its own file, and may start from restored logs. The *terms* are
the inputs of both. Founders with different terms would each hold another version of the same log entries.

An operator can have the cluster founded without some nodes (`founded_without`). The others must hold a
majority of every partition. Two such groups of founders then have a node in common, and a data directory
agrees to only one founding, so one file cannot give two clusters.
"""

import hashlib
import json
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum

from allsource.cluster.membership.changes import is_awaited
from allsource.cluster.membership.cluster_map import ClusterMap, MemberState
from allsource.storage.model.errors import InvalidRequest

WITHOUT = "without"
"""The term that lists the nodes without which the cluster is founded. An ordinary founding lacks it."""


class FounderState(StrEnum):
    """How far a node is with a founding that leaves out some nodes."""

    WAITING = "waiting"
    """It has not met all the other founders."""
    READY = "ready"
    AGREED = "agreed"
    """It founds the cluster when it learns that the other founders have agreed too."""
    MEMBER = "member"
    """It belongs to a cluster, however that was founded."""


@dataclass(frozen=True, slots=True)
class FounderStatus:
    """A node's part in a founding that leaves out some nodes."""

    state: FounderState
    replica_id: str
    """The id of its data directory."""
    unmet: tuple[str, ...]
    """The other founders that it has yet to meet."""


def founding_id(first: ClusterMap) -> str:
    """The founding id, 32 hexadecimal digits, from the founding map as `with_replica_ids` returns it.

    Version 1 of the map gives the same result, even if it already holds a change: a member that the change
    added is `joining`, and a founder that it removed is in `removed`. A node that is not a founder can
    therefore compute the id from the first event of `$cluster`.
    """
    assert first.version <= 1, "later versions do not tell founders from other members"
    founders = {member.replica_id for member in first.members if member.state is not MemberState.JOINING}
    return _digest([first.cluster_id, sorted(founders.union(first.removed))])


def founded_without(founding: ClusterMap, missing: Collection[str]) -> ClusterMap:
    """The founding map in which these nodes are awaited. Raises `InvalidRequest`.

    They keep their replicas, which count as voters that are down. No data directory has used those
    replicas' names, so each node can take them over when it joins, and no other replica has to move.
    """
    names = [member.id for member in founding.members]
    if not missing:
        raise InvalidRequest("name at least one missing node; a complete cluster founds itself")
    if unknown := sorted(set(missing).difference(names)):
        raise InvalidRequest(f"the cluster has no node {unknown[0]!r}; its nodes are {', '.join(names)}")
    for partition in range(len(founding.replicas)):
        row = founding.nodes_of(partition)
        absent = [node for node in row if node in missing]
        if 2 * len(absent) >= len(row):
            what = founding.name_of(partition)
            raise InvalidRequest(
                f"without {', '.join(absent)}, {what} has no majority of its replicas ({', '.join(row)}). "
                "Start more nodes, or found the cluster from a file that lists only the available nodes "
                "and add the others later with `allsource cluster apply`"
            )
    return awaiting(founding, missing)


def awaiting(founding: ClusterMap, missing: Collection[str]) -> ClusterMap:
    """The founding map in which exactly these nodes are awaited, unchecked."""
    members = tuple(
        replace(member, state=MemberState.JOINING if member.id in missing else MemberState.MEMBER)
        for member in founding.members
    )
    return replace(founding, members=members)


def awaited_in(cluster: ClusterMap) -> list[str]:
    """The members whose nodes have not joined yet."""
    return [member.id for member in cluster.members if is_awaited(member)]


def founding_terms(founding: ClusterMap, restored: str) -> dict[str, str]:
    """What all founders must agree on. `restored`: the digest that a restore recorded, or empty.

    Addresses are left out: they decide no placement, and nodes may reach each other by different ones."""
    further = ", ".join(member.id for member in founding.members if member.machine)
    terms = {
        "nodes": ", ".join(member.id for member in founding.members),
        "partitions": str(founding.partitions),
        "replication_factor": str(founding.replication_factor),
        "zones": ", ".join(f"{member.id}={member.zone}" for member in founding.members if member.zone),
        "restored": restored,
        **({"processes": further} if further else {}),
    }
    if missing := awaited_in(founding):
        terms[WITHOUT] = ", ".join(missing)
    return terms


def disagreement(node: str, ours: Mapping[str, str], peer: str, theirs: Mapping[str, str]) -> str:
    """Why two nodes cannot found a cluster together, and what to do; empty if there is no such reason.

    A node that does not intend to found has no terms. Two different lists of nodes are not judged here:
    one of the two may be joining the other's cluster.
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
        cause = f"{node} was restored, and {peer} was told to join"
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


def pending_agreement(node: str, ours: Mapping[str, str], peer: str, theirs: Mapping[str, str]) -> str:
    """Why two founders must not count on each other yet; empty if they leave out the same nodes.

    This is not a `disagreement`: the operator's command reaches the founders one after another.
    """
    if ours.get(WITHOUT) == theirs.get(WITHOUT):
        return ""
    if WITHOUT not in ours:
        node, ours, peer = peer, theirs, node
    return (
        f"{node} has agreed to found the cluster without {ours[WITHOUT]}, and {peer} has not. If "
        "`allsource cluster found` was interrupted, repeat it"
    )


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:32]
