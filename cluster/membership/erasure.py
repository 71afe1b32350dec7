"""When a node may erase its copy of a partition: only after an intact copy is known to exist elsewhere.

A copy stops serving in two ways: it is damaged (RULES.md rule 17), or its group has released it (rule 18).
Neither shows that the events exist anywhere else, and neither does the cluster map, which names copies
before they are made. `decide` applies rule 42 to every such copy, including that of the map's partition.

The proof is a linearizable read of all events of the partition, made while this copy serves nothing. It
shows that the other copies have a quorum without this one, and that every event passes its checksum there.
The same proof lets a node that cannot write replace a copy that is `oversized` (rule 57).
A released copy needs no read while two of the copies that replaced it are up and report no damage.
"""

from collections.abc import Set
from enum import Enum, auto
from typing import NamedTuple


class ErasureStep(Enum):
    """What to do next with a copy that serves nothing."""

    KEEP = auto()
    """It may hold events that exist nowhere else."""
    READ = auto()
    """Read the partition from the other copies, then decide again."""
    RENEW = auto()
    """Have the map name a new replica for this node, then decide again. An empty copy under the old name
    would have forgotten its votes (rule 39)."""
    ERASE = auto()


class Evidence(NamedTuple):
    """What a node knows about a copy that serves nothing. No field includes the node itself."""

    leader: str | None
    up: Set[str]
    healthy: Set[str]
    """The nodes that are up and report no damage in this partition."""
    wanted: Set[str]
    """The nodes that should keep the partition, by the map."""
    successors: Set[str]
    """The nodes that voted when the group released this copy. Empty for a damaged copy."""
    is_named: bool
    """Whether the map still names this replica."""
    was_read: bool
    """Whether all events of the partition have just been read from the other copies."""
    is_paused: bool = False
    """Whether the map is paused, and so names no new replica."""


def decide(evidence: Evidence) -> ErasureStep:
    """Apply the rule."""
    if evidence.leader not in evidence.healthy or (evidence.is_named and evidence.is_paused):
        return ErasureStep.KEEP
    if evidence.is_named:
        # A replica that is down may return. Another damaged one does not, and would wait for this one.
        if not (evidence.wanted & evidence.healthy and evidence.wanted <= evidence.up):
            return ErasureStep.KEEP
        return ErasureStep.RENEW if evidence.was_read else ErasureStep.READ
    if evidence.was_read or len(evidence.successors & evidence.healthy) >= 2:
        return ErasureStep.ERASE
    return ErasureStep.READ
