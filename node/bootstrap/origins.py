"""Keeps two clusters with one `cluster_id` apart, and keeps a wiped node from founding the second one.

An empty data directory looks the same at a first start and after a lost disk. A founder that has to meet a
surviving founder learns the difference from that founder. If no other founder survives, only the later
members know, and the wiped node's file does not name them. They do keep dialling its address. So a dialler
says which replica id it expects and whether it is a member, and a node that hears a member expect another
directory has been wiped (rule 10).

* A node that has not founded a cluster records that, and never founds one. It keeps running, and joins when
  the cluster has replaced its old directory, by itself (`empty_disks`) or on `allsource cluster replace`.
* A node that has already founded a second cluster records that, and stops. Its directory may hold
  acknowledged events, so an operator decides which cluster counts.

A forgotten node of an obsolete cluster says the same to the cluster that replaced it. So a cluster that is
in use stops only for a connected majority of the other cluster that outnumbers all its own members. Two
clusters can never both meet that condition.

The founders also compare their terms here, before either side remembers the other. A founder that is
refused for its terms can therefore return with a corrected file or a new directory.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress

from structlog.typing import FilteringBoundLogger

from allsource.cluster.membership.changes import is_awaited
from allsource.cluster.membership.cluster_map import CONTROL_STREAM
from allsource.cluster.membership.founding import (
    WITHOUT,
    awaited_in,
    awaiting,
    disagreement,
    founding_id,
    pending_agreement,
)
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.incarnations import (
    FOUNDERS_DIFFER,
    IDENTITY_CHANGED,
    NOT_A_MEMBER,
    NOT_AGREED,
    Start,
    check_replica,
)
from allsource.cluster.protocol.origin import WRONG_CLUSTER, EmptyDirectory, Origin
from allsource.cluster.protocol.requests import ReadStream
from allsource.config.values import written_address
from allsource.node.bootstrap.join_state import Bootstrap, JoinState
from allsource.node.reconcile.reconciler import map_in
from allsource.node.replica.exit import ending_on_failure
from allsource.storage.model.errors import Corrupt, NotFound, Unavailable
from allsource.storage.model.identity import Identity
from allsource.storage.reading.reader import LogReader

LISTEN_FIRST_S = 0.8
"""How long a founder listens at its first start before it founds. Members dial a missing peer at
least every `redial.LONGEST_S`; the rest is for their handshake."""

_UNKNOWN = "unknown"
"""Stands for the founding id of a peer that does not know its own yet."""
_FIRST_MAP = ReadStream(CONTROL_STREAM, from_version=1, limit=1)


class Origins:
    """A node's `OriginCheck`: it compares founding ids and terms, and acts on a difference."""

    def __init__(
        self,
        bootstrap: Bootstrap,
        identity: Identity,
        log: FilteringBoundLogger,
        *,
        join: Callable[[Sequence[str]], None],
        stop: Callable[[str], None],
        disconnect: Callable[[bool], None],
        is_connected: Callable[[str], bool],
        has_no_events: Callable[[], bool],
        describe_empty: Callable[[], EmptyDirectory],
    ) -> None:
        """`join` asks to join the cluster, at these HTTP addresses too. `stop` stops the node, with a
        reason. `disconnect` makes clients repeat their handshake, and peers too if its argument is true.
        `is_connected`: to a peer. `has_no_events`: whether this node keeps all partitions, each empty.
        `describe_empty` returns the report of a node that has no data."""
        self._bootstrap = bootstrap
        self._me = identity
        self._log = log
        self._join = join
        self._stop = stop
        self._disconnect = disconnect
        self._is_connected = is_connected
        self._has_no_events = has_no_events
        self._describe_empty = describe_empty
        self._has_uninformed_clients = False
        """Whether a client connected before the founding id was known, and must repeat its handshake."""
        self._reported: set[str] = set()
        """The founding ids of other clusters that the log has mentioned."""

    # -- what this node says

    def origin(self, dialled: str = "") -> Origin:
        """See `OriginCheck.origin`."""
        bootstrap = self._bootstrap
        origin = Origin(bootstrap.founding_id, bootstrap.terms)
        member = bootstrap.map.member(dialled)
        if member is None:
            is_empty = bootstrap.join_state is JoinState.FORMING and not bootstrap.is_restored
            return origin._replace(empty=self._describe_empty()) if is_empty else origin
        last_start = bootstrap.remembered().get(dialled)
        origin = origin._replace(
            expects=last_start.replica_id if last_start is not None else member.replica_id
        )
        if bootstrap.join_state is JoinState.FORMING:
            return origin
        others = [peer for peer in bootstrap.map.members if peer is not member]
        joined = self._joined()
        connected = sum(peer == self._me.node_id or self._is_connected(peer) for peer in joined)
        return origin._replace(
            members=tuple(written_address(peer.host, peer.http_port) for peer in others),
            quorum=connected if 2 * connected > len(joined) else 0,
        )

    def _joined(self) -> list[str]:
        return [peer.id for peer in self._bootstrap.map.members if not is_awaited(peer)]

    def welcome_client(self) -> str:
        """See `OriginCheck.welcome_client`. A wiped node would show a client a cluster of its own."""
        if self._bootstrap.conflict:
            raise ProtocolError(IDENTITY_CHANGED, self._bootstrap.conflict)
        self._has_uninformed_clients |= not self._bootstrap.founding_id
        return self._bootstrap.founding_id

    # -- what peers say

    def check_acceptor(self, node_id: str, origin: Origin) -> None:
        """See `OriginCheck.check_acceptor`."""
        self._check_same_founding(node_id, origin)
        self.check_founder(node_id, origin)

    def check_dialler(self, node_id: str, origin: Origin) -> None:
        """See `OriginCheck.check_dialler`."""
        bootstrap, me = self._bootstrap, self._me
        if origin.members and origin.expects == me.replica_id and not bootstrap.may_found:
            self._learn(origin.founding_id)  # its cluster has this very directory as a member
        if origin.members and bootstrap.join_state is JoinState.FORMING:
            self._dialled_by_member(node_id, origin)
        elif origin.members and self._is_of_another_founding(origin):
            # If this cluster has its own directory for the dialler, the dialler is the one left over.
            known = bootstrap.map.member(node_id)
            if known is None or not known.replica_id:
                self._conflict(f"node {node_id}", origin.founding_id, origin.quorum)
        self._check_same_founding(node_id, origin)
        if origin.expects:
            check_replica(me.node_id, me.replica_id, Start(origin.expects, 0, b""))
        if bootstrap.conflict and not origin.members:  # other wiped founders must not count on this one
            raise ProtocolError(WRONG_CLUSTER, bootstrap.conflict)

    def _dialled_by_member(self, node_id: str, origin: Origin) -> None:
        """A member has dialled this node, which is not a member yet."""
        if not origin.expects:
            self._join(origin.members)
            raise ProtocolError(NOT_A_MEMBER, f"node {self._me.node_id} has not joined the cluster yet")
        if origin.expects != self._me.replica_id:
            self._conflict(f"node {node_id}", origin.founding_id or _UNKNOWN)
            if not self._bootstrap.is_restored:
                self._join(origin.members)
        elif self._bootstrap.joins:  # the cluster has added this node, and the answer was lost
            self._join(origin.members)

    def check_founder(self, node_id: str, origin: Origin) -> None:
        """See `OriginCheck.check_founder`."""
        is_forming = self._bootstrap.join_state is JoinState.FORMING
        theirs, peer_id = origin.terms, origin.founding_id
        if peer_id and not is_forming:  # the founding ids have been compared
            return
        if node_id in awaited_in(self._bootstrap.map):  # the handshake tells it to join
            return
        me, ours = self._me.node_id, self._bootstrap.terms
        is_founder = theirs or (is_forming and not peer_id)
        if is_founder and (reason := disagreement(me, ours, node_id, theirs)):
            if is_forming:
                self._stop(reason)
            raise ProtocolError(FOUNDERS_DIFFER, reason)
        if ours and (theirs or is_forming) and (reason := pending_agreement(me, ours, node_id, theirs)):
            if peer_id and theirs and WITHOUT not in theirs and self._bootstrap.may_found:
                self._await_nobody(node_id)
            raise ProtocolError(NOT_AGREED, reason)

    def _await_nobody(self, founder: str) -> None:
        """A founder met the missing nodes before the operator's request reached it, and has founded the
        ordinary cluster. It can never agree, so no node can complete the founding that this one agreed to.
        """
        with ending_on_failure(self._log), suppress(Unavailable):  # the next handshake tries again
            self._bootstrap.agree_to(awaiting(self._bootstrap.map, ()))
            self._log.info("the missing nodes have arrived; founding the cluster with them", peer=founder)

    def _is_of_another_founding(self, origin: Origin) -> bool:
        ours = self._bootstrap.founding_id
        return bool(ours and origin.founding_id and ours != origin.founding_id)

    def _check_same_founding(self, node_id: str, origin: Origin) -> None:
        if self._is_of_another_founding(origin):
            raise ProtocolError(
                WRONG_CLUSTER,
                f"nodes {self._me.node_id} and {node_id} belong to two clusters that were founded "
                f"separately (founding ids {self._bootstrap.founding_id} and {origin.founding_id}). Stop "
                "the nodes of the obsolete cluster; each can return with an empty data directory after "
                "`allsource cluster replace`",
            )

    def _conflict(self, who: str, theirs: str, quorum: int = 0) -> None:
        """Another cluster has a member with this node's name and address. `quorum`: see `Origin`."""
        bootstrap = self._bootstrap
        if bootstrap.conflict or bootstrap.ignores(theirs):
            return
        has_founded = bootstrap.join_state is not JoinState.FORMING
        if has_founded and quorum <= len(self._joined()) and not self._is_unused():
            self._report(who, theirs)
            return
        reason = _advice(self._me.node_id, who, theirs, has_founded=has_founded)
        with ending_on_failure(self._log):
            bootstrap.record_conflict(theirs, reason)
        self._disconnect(True)  # other wiped founders may have met this one already
        if has_founded:
            self._stop(reason)
        else:
            self._log.error("the cluster already exists; not creating another", reason=reason)

    def _is_unused(self) -> bool:
        """Whether this cluster has neither stored an event nor changed its members since its founding."""
        return self._bootstrap.map.version <= 1 and self._has_no_events()

    def _report(self, who: str, theirs: str) -> None:
        if theirs not in self._reported:
            self._reported.add(theirs)
            self._log.error(
                "another cluster has a member with this node's id and address; this node keeps serving",
                reason=f"{who} belongs to a cluster that was founded separately. If that cluster is "
                "obsolete, stop its nodes. If this node's data directory was wiped, stop this node at "
                f"once, move the directory away, and run `allsource cluster replace {self._me.node_id}` "
                "with a file that names the other members",
                other_founding_id=theirs,
            )

    # -- the founding id

    def poll(self, pages: LogReader, commit: int) -> None:
        """Called regularly while this node is a member; `commit` is that of the cluster map's partition.

        A node that is not a founder usually learns the founding id from a peer. If no member has stored
        one, each node computes it from the first map.
        """
        bootstrap = self._bootstrap
        if not bootstrap.founding_id:
            with suppress(NotFound, Corrupt, Unavailable):  # the next call tries again
                first = map_in(pages.read_stream(_FIRST_MAP, bootstrap.map.control, commit))
                if not first.copy_offset:  # a forced recovery may have written a later map in its place
                    self._learn(founding_id(first))
        if bootstrap.founding_id and self._has_uninformed_clients:
            self._has_uninformed_clients = False
            self._disconnect(False)

    def _learn(self, learned_id: str) -> None:
        if learned_id and not self._bootstrap.founding_id:
            # If this fails, the next handshake or `poll` tries again.
            with ending_on_failure(self._log), suppress(Unavailable):
                self._bootstrap.learn_founding_id(learned_id)


def _advice(node_id: str, who: str, theirs: str, *, has_founded: bool) -> str:
    problem = f"{who} belongs to an existing cluster that had another data directory for {node_id}"
    replace = f"`allsource cluster replace {node_id}` with a file that names the other members"
    if has_founded:
        return (
            f"{problem}, and this directory belongs to a second cluster. If the existing cluster is the "
            f"right one, move this directory away (it keeps what was appended here), run {replace}, and "
            f"start this node again. If that cluster is obsolete, stop its nodes and start this one with "
            f"`--ignore-cluster {theirs}`"
        )
    then = "`allsource status` shows whether and when the cluster replaces it by itself"
    return (
        f"{problem}: this node was wiped. Put its directory back, or run {replace}. {then}. To found a new "
        "cluster instead, stop all nodes of the existing one and empty this directory"
    )
