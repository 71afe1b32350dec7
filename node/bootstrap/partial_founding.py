"""Founds a cluster without some of its nodes, when an operator asks for it (`allsource cluster found`).

A founder waits for all others, because one of them may remember that the cluster exists (`join_state`).
Here the operator declares that the missing nodes have never been members. Everything else is still checked:

* The request only records an agreement, which becomes part of the founder's terms. The founders then meet
  again, and each founds the cluster when all others have shown it the same terms.
* The agreement is permanent. A peer may have founded the cluster on the strength of it, so a directory
  that changed its mind could complete a second majority (`cluster.membership.founding`). It lapses only if
  another founder has founded the cluster with all nodes instead (`origins`).
* The request names the data directory, so a repeated or recorded one does nothing to a wiped node.
* A node that has heard from an existing cluster refuses (`origins`). Its HTTP port opens only after it has
  listened for one.

To the founders, a missing node is a member that is awaited. They tell it to join, as after `cluster apply`.
"""

from collections.abc import Callable, Collection

from structlog.typing import FilteringBoundLogger

from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.membership.founding import FounderState, FounderStatus, awaited_in, founded_without
from allsource.node.bootstrap.join_state import Bootstrap, JoinState
from allsource.node.replica.exit import ending_on_failure
from allsource.storage.model.errors import InvalidRequest, Unavailable
from allsource.storage.model.identity import Identity


class PartialFounding:
    """Checks and records this node's agreement to a founding that leaves out some nodes."""

    def __init__(
        self,
        bootstrap: Bootstrap,
        identity: Identity,
        log: FilteringBoundLogger,
        *,
        reconnect: Callable[[], None],
    ) -> None:
        """`reconnect` makes all peers repeat their handshakes."""
        self._bootstrap = bootstrap
        self._me = identity
        self._log = log
        self._reconnect = reconnect

    def status(self, without: Collection[str]) -> FounderStatus:
        """How far this node is with that founding. Raises `InvalidRequest` if it cannot agree to it."""
        bootstrap = self._bootstrap
        if bootstrap.join_state is not JoinState.FORMING:
            return FounderStatus(FounderState.MEMBER, self._me.replica_id, ())
        self._check(without)
        unmet = tuple(peer for peer in bootstrap.missing() if peer not in without)
        state = FounderState.WAITING if unmet else FounderState.READY
        if awaited_in(bootstrap.map):
            state = FounderState.AGREED
        return FounderStatus(state, self._me.replica_id, unmet)

    def agree(self, without: Collection[str], replica_id: str) -> None:
        """Agree to that founding, unless this node has done so or is a member. Raises `InvalidRequest`."""
        me, status = self._me, self.status(without)
        if replica_id != me.replica_id:
            raise InvalidRequest(f"the request is for another data directory than that of {me.node_id}")
        if status.state is FounderState.WAITING:
            raise InvalidRequest(f"{me.node_id} has not met {', '.join(status.unmet)} yet")
        if status.state is FounderState.READY:
            self._store(founded_without(self._bootstrap.map, without))
            self._log.warning("agreed to found the cluster without some nodes", without=sorted(without))
            self._reconnect()

    def _store(self, founding: ClusterMap) -> None:
        """Raises `Unavailable` if nothing was stored. Any other failure ends the process (rule 16)."""
        with ending_on_failure(self._log):
            try:
                self._bootstrap.agree_to(founding)
                return
            except Unavailable as error:
                refusal = error
        raise refusal

    def _check(self, without: Collection[str]) -> None:
        bootstrap, node = self._bootstrap, self._me.node_id
        if bootstrap.conflict:
            raise InvalidRequest(f"the cluster already exists: {bootstrap.conflict}")
        if bootstrap.joins:
            raise InvalidRequest(f"{node} has asked to join an existing cluster, so it cannot found one")
        if bootstrap.is_restored:
            raise InvalidRequest(
                f"{node} was restored, and a restored cluster needs all its nodes for its first start. "
                "Restore into a file that lists only the available nodes"
            )
        if node in without:
            raise InvalidRequest(f"{node} is running, so it is not missing")
        agreed = awaited_in(bootstrap.map)
        if agreed and set(agreed) != set(without):
            raise InvalidRequest(
                f"{node} has already agreed to found the cluster without {', '.join(agreed)}, and cannot "
                "withdraw. Repeat the command for those nodes"
            )
        founded_without(bootstrap.map, without)
