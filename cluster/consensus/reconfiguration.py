"""Membership changes: a pure function for the next step from a group's voters to its target voters.

Every change passes through a joint configuration (Raft §6), in which majorities of both the old and the new
voters must agree. The leader asks for a step, appends it, and asks again when that entry is committed (rule
7). There is no other state: the next leader continues from the configuration in its log, the replicas that
have caught up, and the map, which may have changed meanwhile.

These invariants hold after every step, wherever the change is interrupted:

* The quorums of any two consecutive configurations intersect. So no term has two leaders, and every later
  leader has every committed entry.
* No replica votes before it has the log. A group of three or more voters replaces one at a time, and only
  while the others form a majority without the new one. The group thus survives the immediate loss of the
  new voter. This matters because an appended configuration cannot be revoked without its own quorum.
* The old voters vote until the new ones can do without them. A lost replica is replaced first.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from allsource.cluster.consensus.quorum import has_majority
from allsource.cluster.membership.replica_names import node_of
from allsource.storage.model.entry import Configuration

EXCHANGED_SINGLY_FROM = 3
"""A smaller group has no majority without the new voter."""


def next_configuration(
    present: Configuration, target: Sequence[str], leader: str, ready: Collection[str]
) -> Configuration | None:
    """The configuration to append after `present`, which must be committed. None if the target is reached,
    or if a replica must first catch up or come back.

    `target` lists the replicas that should vote. `ready` lists those, other than `leader`, that are
    reachable and have the log.
    """
    if present.outgoing:
        return Configuration(present.voters)
    voters, able = {*present.voters}, {leader, *ready}
    coming = [replica for replica in target if replica not in voters]
    going = voters.difference(target)
    if coming and going:
        coming = [replica for replica in coming if replica in able][:1]
        if not coming:
            return None
        going = {min(going, key=lambda replica: _place(replica, coming[0], leader, ready))}
    elif not (coming or going) or not able.issuperset(coming):
        return None
    new = Configuration(tuple(sorted(voters.difference(going).union(coming))), (), present.voters)
    needed = able if len(voters) < EXCHANGED_SINGLY_FROM else able & voters
    return new if has_majority(Configuration(new.voters), needed) else None


def _place(
    replica: str, newcomer: str, leader: str, ready: Collection[str]
) -> tuple[bool, bool, bool, str]:
    """The order in which voters are removed: another replica on the new voter's node, then unavailable
    replicas, and the leader last."""
    return node_of(replica) != node_of(newcomer), replica == leader, replica in ready, replica
