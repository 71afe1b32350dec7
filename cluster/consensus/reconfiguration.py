"""The next step from the voters that a group has to those that it should have: one pure function.

Every change passes through a joint configuration (Raft §6), in which majorities of the old voters *and* of
the new ones must agree. The leader asks for a step, appends it, and asks again when that entry is committed
(rule 7). Nothing else is remembered: whoever leads next reads the configuration in its log, looks at the
map and at who has caught up, and goes on, or somewhere else if the map has changed meanwhile.

What holds after every step, wherever the way is cut short:

* Any two consecutive configurations share a voter in all their majorities. So there are no two leaders of
  one term, and nothing is committed that a later leader lacks.
* Nobody votes before it has the log, and of three voters or more one is exchanged at a time, while the
  others are a majority without the newcomer. So whatever becomes of that in its first moment, the group
  goes on: a configuration that was appended cannot be taken back if those who must agree to it are gone.
* The old voters vote until the new ones can do without them. A copy that was lost is exchanged first.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from allsource.cluster.consensus.quorum import has_majority
from allsource.cluster.membership.replica_names import node_of
from allsource.storage.model.entry import Configuration

EXCHANGED_SINGLY_FROM = 3
"""Fewer voters than this have no majority without a newcomer."""


def next_configuration(
    present: Configuration, target: Sequence[str], leader: str, ready: Collection[str]
) -> Configuration | None:
    """The configuration to append behind `present`, which must be committed. None: it is as it should be,
    or somebody has to catch up, or to come back, first.

    `target`: the replicas that should vote. `ready`: those that have the log and are there, beside the
    `leader`.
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
    """The order in which voters go: first who is another copy of the newcomer's node, then who is not
    there, the leader last."""
    return node_of(replica) != node_of(newcomer), replica == leader, replica in ready, replica
