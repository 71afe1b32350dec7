"""`Identity`: who a data directory is. Peers remember it, so that an emptied or copied one is found out."""

from __future__ import annotations

from typing import NamedTuple

FOUNDING_ID = "founding_id"
"""A key of `Storage.put_meta`: the founding id of the cluster that the directory belongs to."""


class Identity(NamedTuple):
    """Who a data directory is (RULES.md rule 9)."""

    cluster_id: str
    node_id: str
    replica_id: str
    """UUID (hex) made when the directory was; a wiped directory is another replica."""
    incarnation: int
    """Raised and synced at every start."""
