"""What identifies one founding of a cluster.

The configured `cluster_id` is the same every time a file is started on empty data directories. The
*founding id* differs every time: it is a digest of the founders' replica ids, which are random. Every
founder knows those ids when it has met the others, so the founders need no further round to agree on it.
"""

from __future__ import annotations

import hashlib
import json

from allsource.cluster.membership.cluster_map import ClusterMap, MemberState


def founding_id(first: ClusterMap) -> str:
    """The founding id, 32 hexadecimal digits, from the founding map with its replica ids (`acquainted`).

    Version 1 of the map gives the same result, even if it already holds a change: a member that the change
    added is `joining`, and a founder that it removed is in `removed`. A node that is no founder can
    therefore compute the id from the first event of `$cluster`.
    """
    assert first.version <= 1, "later versions do not tell founders from other members"
    founders = {one.replica_id for one in first.members if one.state is not MemberState.JOINING}
    return _digest([first.cluster_id, sorted(founders.union(first.removed))])


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:32]
