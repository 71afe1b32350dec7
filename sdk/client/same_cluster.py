"""Keeps a client with one cluster, over all its connections and reconnects.

Two clusters that were founded from one file accept the same secret and `cluster_id`; their founding ids
differ (`cluster.membership.founding`). A client that used both would write one stream in two places.
"""

from __future__ import annotations

from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.origin import WRONG_CLUSTER, NoOriginCheck, Origin


class TwoClusters(Exception):
    """The cause of a `ProtocolError`: a node belongs to another cluster than the first node that the client
    reached. It is not a subclass, because compiled code accepts no subclass of `ProtocolError`."""


class SameCluster(NoOriginCheck):
    """Refuses a node whose founding id is not `founding_id`: the given one, or else the first one seen."""

    def __init__(self, founding_id: str) -> None:
        self.founding_id = founding_id
        self.is_given = bool(founding_id)

    def check_acceptor(self, node_id: str, origin: Origin | None) -> None:
        found = origin.founding_id if origin is not None else ""
        self.founding_id = self.founding_id or found
        if found in ("", self.founding_id):
            return
        if self.is_given:  # the caller has said which cluster counts, so its other nodes stay in use
            raise ProtocolError(
                WRONG_CLUSTER,
                f"node {node_id} belongs to the cluster with founding id {found}, not {self.founding_id}",
            )
        raise ProtocolError(
            WRONG_CLUSTER,
            f"node {node_id} belongs to another cluster (founding id {found}) than the one this client "
            f"reached first ({self.founding_id}). If the cluster was re-created on purpose, open a new "
            "client. Otherwise a node was wiped and has founded a second cluster: stop that node, and "
            "replace it with `allsource cluster replace`",
        ) from TwoClusters()
