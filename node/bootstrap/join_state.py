"""What a node must never forget of itself and of the others, and who may take part because of it.

A Raft vote or acknowledgement is a promise for ever. A replica that forgets its promises and votes again
can lose acknowledged events (RULES.md rules 9 and 33). It forgets when its directory is *empty*, and
when its directory is an *older copy* of the one that it had. From its own directory it can tell neither:
only the others can. So, durably:

* Every start of a node writes down a random nonce for its number (the incarnation), before it says
  anything.
* Of every peer a node keeps its replica id (made with the data directory) and the newest start that it has
  met, before anything of that peer is acted on. A handshake with another replica id under a known name is
  refused (`identity_changed`); so is one whose directory does not know the start that is remembered
  (`regressed`, `cluster.protocol.incarnations`); both in both directions.
* A node is *formed*, once and for good, when it has shaken hands with every other founder, or when it was
  taken in by those who are (`node.reconcile.joining`). Before that it takes no part in consensus at all.
* A node that asks a cluster to take it in founds none any more, also if it dies before it hears the answer.
  Its peers may know it as a member by then, and shake hands with it as founders do; but the copies that a
  founder begins with have the names of those that another directory has lost, and their votes.
* Who belongs to the cluster says the newest cluster map that the node has seen: the founders' file only
  until it is formed. A data directory that the map has taken out is refused by all who know that map, and
  takes no part any more itself.
* A node whom a peer calls an older copy writes the *doubt* down and ends. From then on it takes no part
  until that very peer has accepted it.

Why forming is enough against the empty directory: whatever a node promised, it promised to a leader or
candidate that was formed, so in any majority that ever acted, every member remembers every other. If a
minority of it is wiped, at least one that remembers is left; it refuses the newcomers; so they never form.
If every founder is wiped, only later members remember (`origins`).
The price is that all founders must be up, once, at the very first start of a cluster. A node that was
wiped comes back when the others are told that its old directory is gone for good (`allsource cluster
replace`): from then on its replicas are new ones, with names that nobody has counted yet.

What is not noticed of an older copy, and therefore must not be done:

* A copy that was taken and put back within one start of the node looks like that start. Only a leader that
  has lived all the while remembers what was acknowledged to it (and refuses). With `durability: os` nobody
  looks, for there a power cut may shorten a log with the operator's consent.
* A peer that was down or cut off during *all* starts that the copy lacks has never met them, and accepts
  it. If those who did meet them are all away, nobody is left to refuse.

So a directory is restored only if nothing newer of that node exists or ever ran, which is to say: never.
Put back the newest directory that the node had, or replace the node.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from enum import Enum
from typing import Protocol

from allsource.cluster.membership.changes import acquainted, is_awaited
from allsource.cluster.membership.cluster_map import ClusterMap, Member
from allsource.cluster.membership.founding import founding_id, founding_terms
from allsource.cluster.membership.recovery import restored
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.incarnations import (
    NOT_A_MEMBER,
    REMOVED,
    START_NONCE_BYTES,
    Start,
    check_replica,
)
from allsource.node.reconcile.local_replicas import founding_copies
from allsource.storage.model.errors import DiskFull
from allsource.storage.model.forced import COPY_OFFSET, RESTORED
from allsource.storage.model.identity import FOUNDING_ID

_FORMED = "formed"
_MAP = "map"
_FOUNDING = "founding"
_PEER = "peer/"
_START = "start/"
_DOUBT = "doubt/"
_AGREED = "agreed/"
_JOINS = "joins"
_CONFLICT = "conflict"
_CONFLICT_WITH = "conflict_with"
_IGNORED = "ignored/"


class Meta(Protocol):
    """The part of `Storage` that formation keeps its facts in."""

    def get_meta(self, key: str) -> bytes | None: ...

    def put_meta(self, values: Mapping[str, bytes]) -> None: ...


class JoinState(Enum):
    """Whether a node may take part, by what it durably knows."""

    FORMING = "it has not met every founder yet, nor was it taken in"
    DOUBTED = "a peer has taken its data directory for an older copy"
    ADMITTED = "it may take part"
    REMOVED = "the cluster map has taken it out"


class Bootstrap:
    """See the module's page.

    Whatever writes here raises what the storage raises, and has then changed nothing that is answered here:
    the caller must end the process, as after any failed sync (rule 16).
    """

    def __init__(
        self,
        meta: Meta,
        node_id: str,
        replica_id: str,
        founding: ClusterMap,
        *,
        incarnation: int,
        joins: bool = False,
        waits: bool = False,
    ) -> None:
        """`replica_id`: that of this data directory. `founding`: the map that the founders' file makes; of
        no account once another one is known. `incarnation`: the number of this start, which gets its
        nonce here. `joins`: this node was told to join a cluster, and founds none whatever its file
        says. `waits`: found no cluster before `found_if_agreed` is called."""
        self._meta = meta
        self._node_id = node_id
        self._replica_id = replica_id
        if offset := meta.get_meta(COPY_OFFSET):
            founding = restored(founding, int(offset))
        stored = meta.get_meta(_MAP)
        self.map = founding if stored is None else ClusterMap.decode(stored)
        """The newest that is known here."""
        self.addresses: dict[str, tuple[str, int]] = {}
        """Where the members are, this node included. The same object always."""
        began = meta.get_meta(_FOUNDING)
        self.founders = _addresses_in(self.map if began is None else ClusterMap.decode(began))
        """Where those were with whom the cluster began: one of them may not have met all others yet. A node
        that is no founder does not know, and has the members that it knew at its start here."""
        self._restored = (meta.get_meta(RESTORED) or b"").decode()
        self._terms = founding_terms(
            founding if began is None else ClusterMap.decode(began), self._restored
        )
        self._is_founder = began is not None
        self.founding_id = (meta.get_meta(FOUNDING_ID) or b"").decode()
        """Empty until this node has founded the cluster, or has read its first map."""
        self.conflict = (meta.get_meta(_CONFLICT) or b"").decode()
        """Why this directory must not serve: another cluster has a member with its name. Usually empty."""
        if began is not None and not self.founding_id:  # founded by 103af6a
            with suppress(DiskFull):  # the node reads it from the first map later
                self.learn_founding_id(founding_id(ClusterMap.decode(began)))
        self._known: dict[str, Start] = {}
        self._doubts: dict[str, str] = {}
        self._look_up_members()
        meta.put_meta({f"{_START}{incarnation}": os.urandom(START_NONCE_BYTES)})
        self._is_formed = meta.get_meta(_FORMED) is not None
        self.joins = meta.get_meta(_JOINS) is not None
        """Whether this node waits for a cluster to take it in, or did: it founds none."""
        if joins:
            self.join()
        if self._is_formed and stored is None:  # by a version of allsource that knew no map
            self._found()
        elif self._is_formed and self.map.version == 0:  # perhaps by one that named no directories in it
            self.map = self._acquainted()
        self._waits = waits
        if not waits:
            self.found_if_agreed()

    def _look_up_members(self) -> None:
        """Know of the map's members what was written down of them."""
        self.addresses.clear()
        self.addresses.update(_addresses_in(self.map))
        self._peers = tuple(name for name in self.addresses if name != self._node_id)
        self._known = {
            peer: _unpack_start(found)
            for peer in self._peers
            if (found := self._meta.get_meta(_PEER + peer))
        }
        self._doubts = {
            peer: found.decode()
            for peer in self._peers
            if (found := self._meta.get_meta(_DOUBT + peer))  # empty: it was cleared up
        }

    # -- ourselves

    @property
    def standing(self) -> JoinState:
        """Whether this node may take part."""
        if self._is_formed and self._is_out():
            return JoinState.REMOVED
        if self._doubts:
            return JoinState.DOUBTED
        return JoinState.ADMITTED if self._is_formed else JoinState.FORMING

    def _is_out(self) -> bool:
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

    def learn_founding_id(self, found: str) -> None:
        """Record the founding id of this node's cluster."""
        self._meta.put_meta({FOUNDING_ID: found.encode()})
        self.founding_id = found

    def record_conflict(self, other: str, reason: str) -> None:
        """The cluster with the founding id `other` has a member with this node's name. That lasts until
        this node joins it, or an operator calls that cluster obsolete (`ignore`)."""
        self._meta.put_meta({_CONFLICT: reason.encode(), _CONFLICT_WITH: other.encode()})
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
        """The nonce of one of our own starts; None if this directory knows no start of that number."""
        return self._meta.get_meta(f"{_START}{incarnation}")

    def missing(self) -> list[str]:
        """The members that have to be met before this node takes part."""
        unmet = [] if self._is_formed else self._unmet()
        return [peer for peer in self._peers if peer in unmet or peer in self._doubts]

    def doubt(self, peer: str, reason: str) -> None:
        """A peer has proved who it is and calls our directory an older copy."""
        if peer in self._peers and peer not in self._doubts:
            self._meta.put_meta({_DOUBT + peer: reason.encode()})
            self._doubts[peer] = reason

    def doubts(self) -> Mapping[str, str]:
        """Peer -> why it took our directory for an older copy, when it last said so."""
        return self._doubts

    def adopt(self, newer: ClusterMap) -> None:
        """Go by a newer map, durably. What was remembered of a directory that it does not mean is
        forgotten: another one may come under that name."""
        gone = [peer for peer, start in self._known.items() if not _may_be(newer.member(peer), start)]
        forgotten = {key + peer: b"" for peer in gone for key in (_PEER, _DOUBT)}
        self._meta.put_meta({_MAP: newer.encode(), **forgotten})
        self.map = newer
        self._look_up_members()

    def join(self) -> None:
        """From now on this node waits for a cluster to take it in. To be called before it asks for that."""
        if not self.joins:
            self._meta.put_meta({_JOINS: b"yes"})
            self.joins = True

    def taken_in(self, by_map: ClusterMap) -> None:
        """The cluster has made this node a member, as this map says: it may take part from now on."""
        assert not self._is_formed, "a node joins with an empty directory"
        self._meta.put_meta({_FORMED: b"joined", _MAP: by_map.encode(), _CONFLICT: b""})
        self.conflict = ""
        self._is_formed = True
        self.map = by_map
        self._look_up_members()

    # -- the others

    def remembered(self) -> Mapping[str, Start]:
        """The newest start that was met of each peer."""
        return self._known

    def refusal_of(self, peer: str, replica_id: str) -> ProtocolError | None:
        """Why a peer with this data directory is none, by the map; None if it is one."""
        version = self.map.removed.get(replica_id)
        if version is not None:
            return ProtocolError(
                REMOVED,
                f"version {version} of the cluster map has taken node {peer} out with this data directory. "
                "To come back, it starts with an empty one",
            )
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
        """A peer showed who it is: keep that start, durably, in place of an older one of that replica."""
        if peer not in self._peers or self._known.get(peer) == start:
            return
        self._meta.put_meta({_PEER + peer: _pack_start(start)})
        self._known[peer] = start

    def greeted(self, peer: str) -> bool:
        """Both our own connections to a peer have been accepted (and, of a founder, names the same founders
        as we do). True if this node may take part now, and might not before."""
        before = self.standing
        if peer in self._doubts:
            self._meta.put_meta({_DOUBT + peer: b""})
            del self._doubts[peer]
        if not self._is_formed and peer in self._peers:
            self._meta.put_meta({_AGREED + peer: self._agreement()})
            if not self._waits:
                self.found_if_agreed()
        return self.standing is JoinState.ADMITTED and before is not JoinState.ADMITTED

    def withdraw(self, peer: str) -> None:
        """A founder that had agreed refuses this node now: it has to be met again."""
        if not self._is_formed and self._meta.get_meta(_AGREED + peer):
            self._meta.put_meta({_AGREED + peer: b""})

    def _unmet(self) -> list[str]:
        return [peer for peer in self._peers if self._meta.get_meta(_AGREED + peer) != self._agreement()]

    def _agreement(self) -> bytes:
        """What is recorded of a founder that agrees. It does not count after this node's file changes."""
        return json.dumps(self._terms).encode()

    def found_if_agreed(self) -> None:
        """The cluster begins when its founders have met."""
        self._waits = False
        if self.may_found and not self._unmet():
            self._found()

    def _found(self) -> None:
        """A founder keeps what the founding map gives it, and the map's own partition."""
        founding = self._acquainted()
        kept = [p for p in range(founding.partitions) if self._node_id in founding.nodes_of(p)]
        self._meta.put_meta(
            {
                _FORMED: b"founded",
                _FOUNDING: founding.encode(),
                FOUNDING_ID: founding_id(founding).encode(),
                _MAP: founding.encode(),
                **founding_copies(kept, founding.copy_offset),
                **founding_copies([founding.control]),
            }
        )
        self._is_formed = self._is_founder = True
        self.founding_id = founding_id(founding)
        self.map = founding

    def _acquainted(self) -> ClusterMap:
        """The founding map with the founders' data directories. It needs them from the first moment: a
        change may come at once, and takes out a directory."""
        met = {peer: start.replica_id for peer, start in self._known.items()}
        return acquainted(self.map, {self._node_id: self._replica_id, **met})


def _addresses_in(cluster: ClusterMap) -> dict[str, tuple[str, int]]:
    return {member.id: (member.host, member.port) for member in cluster.members}


def _may_be(member: Member | None, start: Start) -> bool:
    """Whether this may be a start of the member. An earlier version may have left its directory unnamed."""
    return member is not None and not is_awaited(member) and member.replica_id in (start.replica_id, "")


def _pack_start(start: Start) -> bytes:
    return json.dumps([start.replica_id, start.incarnation, start.nonce.hex()]).encode()


def _unpack_start(stored: bytes) -> Start:
    replica_id, incarnation, nonce = json.loads(stored)
    return Start(replica_id, incarnation, bytes.fromhex(nonce))
