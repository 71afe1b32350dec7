"""The durable record of a node's membership and of its peers' identities. It decides whether the node may
vote.

A Raft vote or acknowledgement is a permanent promise. A replica that loses its promises and votes again can
lose acknowledged events (RULES.md rules 9 and 33). That happens when its data directory is *empty*, or is
an *older copy*. A node can detect neither case from its own directory; only its peers can. So every node
stores the following:

- At each start, before it sends anything: a random nonce for that start's number (the incarnation).
- For each peer, before it handles that peer's messages: the replica id (created with the data directory)
  and the newest start that it has seen. A handshake is rejected, in either direction, if a known name has
  another replica id (`identity_changed`), or if the peer's directory does not know the recorded start
  (`regressed`, `cluster.protocol.incarnations`).
- That it is *formed*: it has completed a handshake with every other founder, or formed nodes have added it
  (`node.reconcile.joining`). This is permanent. Until then the node stays out of consensus.
- That it has asked to join. It then never founds a cluster, even if it crashes before the response. Its
  peers may already know it as a member and accept its handshakes, but a founder's replicas would reuse the
  names, and so the votes, of those that a lost directory held.
- The newest cluster map that it has seen. The map defines the membership; the config file does so only
  until the node is formed. A data directory that the map has removed stops serving, and every node that
  knows that map rejects it.
- A *doubt*, if a peer reports its directory as an older copy. The node then exits, and does not serve again
  until that same peer has accepted it.

Why forming protects against an empty directory: every promise was made to a formed leader or candidate, so
in any majority that ever acted, every member remembers every other. If a minority of it is wiped, at least
one member remembers, and rejects the wiped nodes, so they never form. If every founder is wiped, only later
members remember (`origins`).

The cost is that all founders must be up at the cluster's first start, unless an operator declares that the
missing ones have never been members (`partial_founding`). A wiped node returns when the cluster map
declares its old directory lost (rule 58). Its replicas then have new names that no quorum has counted.

An older copy goes undetected in two cases:

- The copy was taken and restored within one start of the node. Only a leader that has been running all
  along remembers what was acknowledged, and rejects it. With `durability: os` even that is not checked,
  because the operator has accepted that a power cut can shorten a log.
- Every peer that saw the starts missing from the copy is unreachable. A peer that was down or cut off
  during *all* those starts accepts the copy.

So never restore a node's directory from an older copy. Use its newest directory, or replace the node.
"""

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from enum import Enum

from allsource.cluster.membership.changes import founding_map, is_awaited, why_removed, with_replica_ids
from allsource.cluster.membership.cluster_map import ClusterMap, Member
from allsource.cluster.membership.founding import awaited_in, founding_id, founding_terms
from allsource.cluster.membership.placement import replica_sets
from allsource.cluster.membership.recovery import restored
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.incarnations import (
    NOT_A_MEMBER,
    REMOVED,
    START_NONCE_BYTES,
    Start,
    check_replica,
)
from allsource.config.schema import Settings
from allsource.node.reconcile.local_replicas import founding_replicas
from allsource.storage.interface import Storage
from allsource.storage.migration.format1 import MIGRATED_FROM
from allsource.storage.model.errors import DiskFull, StorageFault, Unavailable
from allsource.storage.model.identity import FOUNDING_ID
from allsource.storage.model.recovery.forced import GENERATION_OFFSET, RESTORED

_FORMED = "formed"
MAP_KEY = "map"
_FOUNDING = "founding"
_PEER = "peer/"
_START = "start/"
_DOUBT = "doubt/"
_AGREED = "agreed/"
_JOINS = "joins"
_CONFLICT = "conflict"
_CONFLICT_WITH = "conflict_with"
_IGNORED = "ignored/"

_SHAPE = "formed"
"""In format 1: JSON with the members in file order, the partitions and the replication factor."""


class JoinState(Enum):
    """Whether a node may vote and serve, according to its durable state."""

    FORMING = "it has neither met every founder nor been added"
    DOUBTED = "a peer has reported its data directory as an older copy"
    ADMITTED = "it may vote and serve"
    REMOVED = "the cluster map has removed it"


class Bootstrap:
    """Reads and updates the durable record that this module describes.

    A method that writes propagates the storage's error, and has then changed no visible state. Unless that
    is `Unavailable`, the caller must end the process, as after any failed sync (rule 16).
    """

    def __init__(
        self,
        meta: Storage,
        node_id: str,
        replica_id: str,
        founding: ClusterMap,
        *,
        incarnation: int,
        joins: bool = False,
        waits: bool = False,
    ) -> None:
        """Load the record, and store a nonce for this start.

        - `replica_id`: the id of this data directory.
        - `founding`: the map derived from the config file. It is ignored once a map is stored.
        - `incarnation`: the number of this start.
        - `joins`: the node was told to join a cluster, so it founds none, whatever its config file says.
        - `waits`: do not found a cluster before `found_if_agreed` is called.
        """
        self._meta = meta
        self._node_id = node_id
        self._replica_id = replica_id
        if offset := meta.get_meta(GENERATION_OFFSET):
            founding = restored(founding, int(offset))
        stored = meta.get_meta(MAP_KEY)
        self.map = founding if stored is None else ClusterMap.decode(stored)
        """The newest cluster map known to this node."""
        self.addresses: dict[str, tuple[str, int]] = {}
        """The addresses of all members, including this node. The dict is updated in place."""
        began = meta.get_meta(_FOUNDING)
        self.founders = _addresses_in(self.map if began is None else ClusterMap.decode(began))
        """The founders' addresses. One of them may not have met all the others yet. A node that is not a
        founder does not know them, and uses the members that it knew at startup."""
        self._restored = (meta.get_meta(RESTORED) or b"").decode()
        self._terms = founding_terms(
            self.map if began is None else ClusterMap.decode(began), self._restored
        )
        self._is_founder = began is not None
        self.founding_id = (meta.get_meta(FOUNDING_ID) or b"").decode()
        """Empty until this node has founded the cluster, or has read its first map."""
        self.conflict = (meta.get_meta(_CONFLICT) or b"").decode()
        """Why this directory must not serve: another cluster has a member with its name. Usually empty."""
        if began is not None and not self.founding_id:  # the founding did not store its id
            with suppress(DiskFull):  # the node reads it from the first map later
                self.learn_founding_id(founding_id(ClusterMap.decode(began)))
        self._known: dict[str, Start] = {}
        self._doubts: dict[str, str] = {}
        self._look_up_members()
        meta.put_meta({f"{_START}{incarnation}": os.urandom(START_NONCE_BYTES)})
        self._is_formed = meta.get_meta(_FORMED) is not None
        self.joins = meta.get_meta(_JOINS) is not None
        """Whether this node has asked to join a cluster, and so never founds one."""
        if joins:
            self.join()
        if self._is_formed and stored is None:  # data from before the first cluster map
            self._found()
        elif self._is_formed and self.map.version == 0:  # the stored map may lack the replica ids
            self.map = self._with_replica_ids()
        self._waits = waits
        if not waits:
            self.found_if_agreed()

    def _look_up_members(self) -> None:
        """Load the addresses, starts and doubts of the map's members."""
        self.addresses.clear()
        self.addresses.update(_addresses_in(self.map))
        self._peers = tuple(name for name in self.addresses if name != self._node_id)
        self._known = {
            peer: _unpack_start(stored)
            for peer in self._peers
            if (stored := self._meta.get_meta(_PEER + peer))
        }
        self._doubts = {
            peer: stored.decode()
            for peer in self._peers
            if (stored := self._meta.get_meta(_DOUBT + peer))  # empty if it was resolved
        }

    # -- this node

    @property
    def join_state(self) -> JoinState:
        """Whether this node may vote and serve."""
        if self._is_formed and self._is_removed():
            return JoinState.REMOVED
        if self._doubts:
            return JoinState.DOUBTED
        return JoinState.ADMITTED if self._is_formed else JoinState.FORMING

    def _is_removed(self) -> bool:
        return self._replica_id in self.map.removed or self._node_id not in self.addresses

    @property
    def may_found(self) -> bool:
        """Whether this node has yet to found a cluster, and knows no reason against it."""
        return not (self._is_formed or self.joins or self.conflict)

    @property
    def is_restored(self) -> bool:
        """Whether `allsource restore` made this data directory."""
        return bool(self._restored)

    @property
    def terms(self) -> Mapping[str, str]:
        """The terms on which this node founded the cluster, or would; empty if it is not a founder."""
        return self._terms if self._is_founder or self.may_found else {}

    def learn_founding_id(self, cluster_founding_id: str) -> None:
        """Record the founding id of this node's cluster."""
        self._meta.put_meta({FOUNDING_ID: cluster_founding_id.encode()})
        self.founding_id = cluster_founding_id

    def record_conflict(self, other: str, reason: str) -> None:
        """The cluster with the founding id `other` has a member with this node's name. That lasts until
        this node joins it, or an operator calls that cluster obsolete (`ignore`)."""
        self._put_verdict({_CONFLICT: reason.encode(), _CONFLICT_WITH: other.encode()})
        self.conflict = reason

    def ignore(self, obsolete: str) -> None:
        """The cluster with this founding id is obsolete: its nodes cause no conflict from now on."""
        if self._is_formed and self._meta.get_meta(_CONFLICT_WITH) == obsolete.encode():
            self._meta.put_meta({_IGNORED + obsolete: b"yes", _CONFLICT: b""})
            self.conflict = ""

    def ignores(self, other: str) -> bool:
        """Whether an operator has called the cluster with this founding id obsolete."""
        return self._meta.get_meta(_IGNORED + other) is not None

    def nonce_of(self, incarnation: int) -> bytes | None:
        """The nonce of one of this node's starts, or None if this directory has no start with that
        number."""
        return self._meta.get_meta(f"{_START}{incarnation}")

    def missing(self) -> list[str]:
        """The members that this node must meet before it may serve."""
        unmet = [] if self._is_formed else self._unmet()
        return [peer for peer in self._peers if peer in unmet or peer in self._doubts]

    def doubt(self, peer: str, reason: str) -> None:
        """Record that an authenticated peer reports this directory as an older copy."""
        if peer in self._peers and peer not in self._doubts:
            self._put_verdict({_DOUBT + peer: reason.encode()})
            self._doubts[peer] = reason

    def _put_verdict(self, values: Mapping[str, bytes]) -> None:
        """Store why this directory must not serve. This blocks even during an outage of a database server:
        the node may neither continue, nor exit and start again without the record."""
        try:
            self._meta.put_meta(values)
        except DiskFull:
            raise
        except Unavailable:
            self._meta.sync()

    def doubts(self) -> Mapping[str, str]:
        """By peer: why it reported this directory as an older copy."""
        return self._doubts

    def adopt(self, newer: ClusterMap) -> None:
        """Store a newer map. Forget the directories that it no longer lists, so that new ones can take
        their node names."""
        self._meta.put_meta(self._records_for(newer))
        self.map = newer
        self._look_up_members()

    def _records_for(self, newer: ClusterMap) -> dict[str, bytes]:
        gone = [peer for peer, start in self._known.items() if not _may_be(newer.member(peer), start)]
        return {MAP_KEY: newer.encode(), **{key + peer: b"" for peer in gone for key in (_PEER, _DOUBT)}}

    def join(self) -> None:
        """Record that this node will join a cluster and never found one. Call this before asking to
        join."""
        if not self.joins:
            self._meta.put_meta({_JOINS: b"yes"})
            self.joins = True

    def on_admitted(self, by_map: ClusterMap) -> None:
        """Record that the cluster has added this node with this map. The node may serve from now on. It
        forgets the other wiped nodes that it has met, or it would reject their old directories."""
        assert not self._is_formed, "a node joins with an empty directory"
        self._meta.put_meta({_FORMED: b"joined", _CONFLICT: b"", **self._records_for(by_map)})
        self.conflict = ""
        self._is_formed = True
        self.map = by_map
        self._look_up_members()

    # -- peers

    def remembered(self) -> Mapping[str, Start]:
        """The newest known start of each peer."""
        return self._known

    def refusal_of(self, peer: str, replica_id: str) -> ProtocolError | None:
        """The error with which the map rejects a peer with this data directory, or None for a member."""
        version = self.map.removed.get(replica_id)
        if version is not None:
            return ProtocolError(REMOVED, why_removed(self.map, peer, version))
        member = self.map.member(peer)
        if member is None or is_awaited(member):
            return ProtocolError(NOT_A_MEMBER, f"node {peer} has to join the cluster first")
        if member.replica_id:
            try:
                check_replica(peer, replica_id, Start(member.replica_id, 0, b""))
            except ProtocolError as error:
                return error
        return None

    def remember(self, peer: str, start: Start) -> None:
        """Store an authenticated peer's start, in place of the previous one."""
        if peer not in self._peers or self._known.get(peer) == start:
            return
        self._meta.put_meta({_PEER + peer: _pack_start(start)})
        self._known[peer] = start

    def peer_accepted(self, peer: str) -> bool:
        """Record that a peer has accepted both of this node's connections and, if it is a founder, lists
        the same founders. Returns True if that allows this node to start serving."""
        before = self.join_state
        if peer in self._doubts:
            self._meta.put_meta({_DOUBT + peer: b""})
            del self._doubts[peer]
        if not self._is_formed and peer in self._peers:
            self._meta.put_meta({_AGREED + peer: self._agreement()})
            if not self._waits:
                self.found_if_agreed()
        return self.join_state is JoinState.ADMITTED and before is not JoinState.ADMITTED

    def withdraw(self, peer: str) -> None:
        """A founder that had agreed refuses this node now: it has to be met again."""
        if not self._is_formed and self._meta.get_meta(_AGREED + peer):
            self._meta.put_meta({_AGREED + peer: b""})

    def _unmet(self) -> list[str]:
        awaited, agreement = awaited_in(self.map), self._agreement()
        founders = [peer for peer in self._peers if peer not in awaited]
        return [peer for peer in founders if self._meta.get_meta(_AGREED + peer) != agreement]

    def _agreement(self) -> bytes:
        """What is recorded of a founder that agrees. It does not count after this node's file changes."""
        return json.dumps(self._terms).encode()

    def agree_to(self, founding: ClusterMap) -> None:
        """Store a founding map in place of the file's (`partial_founding`). Other awaited nodes are other
        terms, so the founders must be met again."""
        assert self.may_found, "only a founder agrees to a founding"
        assert not (awaited_in(self.map) and awaited_in(founding)), "an agreement is never exchanged"
        self.adopt(founding)
        self._terms = founding_terms(founding, self._restored)

    def found_if_agreed(self) -> None:
        """Found the cluster, if this node may and has met all the other founders."""
        self._waits = False
        if self.may_found and not self._unmet():
            self._found()

    def _found(self) -> None:
        """Found the cluster. A founder hosts its partitions from the founding map, and the control
        partition."""
        founding = self._with_replica_ids()
        kept = [p for p in range(founding.partitions) if self._node_id in founding.nodes_of(p)]
        self._meta.put_meta(
            {
                _FORMED: b"founded",
                _FOUNDING: founding.encode(),
                FOUNDING_ID: founding_id(founding).encode(),
                MAP_KEY: founding.encode(),
                **founding_replicas(kept, founding.copy_offset),
                **founding_replicas([founding.control]),
            }
        )
        self._is_formed = self._is_founder = True
        self.founding_id = founding_id(founding)
        self.map = founding

    def _with_replica_ids(self) -> ClusterMap:
        """The founding map with the founders' replica ids. They are needed from the start, because the very
        first change may remove a data directory."""
        peers = {peer: start.replica_id for peer, start in self._known.items()}
        return with_replica_ids(self.map, {self._node_id: self._replica_id, **peers})


def _addresses_in(cluster: ClusterMap) -> dict[str, tuple[str, int]]:
    return {member.id: (member.host, member.port) for member in cluster.members}


def _may_be(member: Member | None, start: Start) -> bool:
    """Whether this start can belong to the member. A stored map may lack its replica id."""
    return member is not None and not is_awaited(member) and member.replica_id in (start.replica_id, "")


def _pack_start(start: Start) -> bytes:
    return json.dumps([start.replica_id, start.incarnation, start.nonce.hex()]).encode()


def _unpack_start(stored: bytes) -> Start:
    replica_id, incarnation, nonce = json.loads(stored)
    return Start(replica_id, incarnation, bytes.fromhex(nonce))


def founding_map_for(settings: Settings, meta: Storage) -> ClusterMap:
    """Version 0 of the map for a node's store. Raises `StorageFault` if the store is migrated, has
    no map yet, and the file describes a different cluster.

    Log format 1 had no cluster map. It placed replicas by the order of the nodes in the file, and a new
    cluster places them by the order of their ids. A migrated cluster's map must name the nodes that hold
    the logs, so it uses the old order.
    """
    founding = founding_map(settings)
    if meta.get_meta(MIGRATED_FROM) is None or meta.get_meta(MAP_KEY) is not None:
        return founding
    order = [node.id for node in settings.nodes]
    if (stored := meta.get_meta(_SHAPE)) is not None:
        shape = json.loads(stored)
        members, factor = shape["members"], shape["replication_factor"]
        if (sorted(members), factor) != (sorted(order), settings.replication_factor):
            raise StorageFault(
                f"this node's data is from a cluster with the nodes {', '.join(members)} and replication "
                f"factor {factor}, but the file has {', '.join(order)} and {settings.replication_factor}. "
                "Upgrade with the old values, then change them with `allsource cluster apply`"
            )
        order = members
    rows = replica_sets(order, settings.partitions, settings.replication_factor)
    return replace(founding, replicas=(*rows, founding.replicas[founding.control]))
