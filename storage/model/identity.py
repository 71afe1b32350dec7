"""The identity of a data directory. Peers remember it to detect a wiped or copied directory."""

from typing import NamedTuple

FOUNDING_ID = "founding_id"
"""A key of `Storage.put_meta`: the id that the directory's cluster got when it was founded."""


class Identity(NamedTuple):
    """The identity of a data directory (replication rule 9)."""

    cluster_id: str
    node_id: str
    replica_id: str
    """A UUID (hex) created with the directory. A wiped directory is a different replica."""
    incarnation: int
    """Incremented and synced at every start."""
