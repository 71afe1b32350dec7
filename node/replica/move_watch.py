"""Collects what this node knows of the cluster's replica moves, for its status and its metrics."""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import lru_cache

from structlog.typing import FilteringBoundLogger

from allsource.cluster.consensus.messages import GroupStatus
from allsource.cluster.consensus.reassignment import Reassignment
from allsource.cluster.membership.absence import RepairReport, unreachable
from allsource.cluster.membership.changes import is_awaited
from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.membership.liveness import DOWN
from allsource.cluster.membership.replica_names import node_of
from allsource.cluster.membership.space import Shortage
from allsource.cluster.membership.status import BLOCKED, CatchingUp, ClusterWarning, MoveView, Rebalance
from allsource.cluster.protocol.handshake_frames import Profile
from allsource.cluster.shell.replica import Replica
from allsource.config.values import Size
from allsource.node.activity.moves import NOT_STARTED, MoveHistory, Observation, Unsettled
from allsource.node.activity.recorder import ActivityRecorder
from allsource.node.activity.traffic import Sample as Traffic
from allsource.node.observe.log_backoff import LogBackoff
from allsource.node.observe.prometheus import Sample

POLL_EVERY_US = 2_000_000

_parsed_rate = lru_cache(Size(1, sys.maxsize).parse)  # a later release may allow other rates


class MoveWatch:
    """Feeds a `MoveHistory` from consensus and from the peers' heartbeats."""

    def __init__(
        self,
        replica: Replica,
        newest_map: Callable[[], ClusterMap],
        activity: ActivityRecorder,
        log: FilteringBoundLogger,
    ) -> None:
        self._replica = replica
        self._core = replica.core
        self._map = newest_map
        self._activity = activity
        self._log, self._log_backoff = log, LogBackoff(replica.now)
        self._history = MoveHistory()
        self._observed_at = replica.now()

    def poll(self) -> None:
        """Measure the rate also while nobody asks for it, and log a shortage. Call this regularly."""
        if (shortage := self._core.copy_space.shortage()) and self._log_backoff.holds():
            self._log.warning("copies wait for disk space", **shortage._asdict())
        if self._replica.now() - self._observed_at >= POLL_EVERY_US:
            self.progress()

    def progress(self) -> Rebalance:
        """The moves of the whole cluster."""
        newest, self._observed_at = self._map(), self._replica.now()
        unsettled = self._unsettled(newest)
        item_bytes = self._item_bytes() if unsettled else 0.0
        unavailable, damaged = self._unavailable(newest), self._core.damaged
        seen = Observation(newest, unsettled, unavailable, damaged, item_bytes, self._shortages())
        return self._history.observe(seen, self._observed_at / 1e6)

    def warnings(self) -> Iterator[ClusterWarning]:
        """All nodes use the same words, so that each warning is shown once."""
        if self._map().paused:
            yield ClusterWarning(
                kind="paused",
                message="The cluster is paused: it copies no replica, and makes no automatic change",
                advice="To continue, run `allsource cluster resume`.",
            )
        for node in self._shortages():
            yield ClusterWarning(
                kind="disk_space",
                message=f"{node} lacks disk space for its new replicas, so their copies wait",
                advice=f"Free disk space on {node}, or enlarge its disk. `allsource cluster status` shows"
                " how much it needs.",
            )

    def _shortages(self) -> dict[str, Shortage]:
        """By member that is up, and waits with a copy that the map asks for."""
        core, newest = self._core, self._map()
        reported = {peer: beat.shortage for peer, beat in core.newest_beats.items() if core.reaches(peer)}
        reported[core.node_id] = core.copy_space.shortage()
        return {
            node: shortage
            for node, shortage in reported.items()
            if shortage
            and any(p < newest.control and node in newest.nodes_of(p) for p in shortage.partitions)
        }

    def rate_of(self, node: str, profiles: Mapping[str, Profile]) -> int | None:
        """The most that a member copies per second, if known. Release 0.10 ignores the map's rate."""
        beat, of_map = self._core.newest_beats.get(node), self._map().catch_up_bytes_per_s
        if of_map and (beat is None or beat.voters is not None):
            return of_map
        try:
            return _parsed_rate(profiles[node].settings["storage.catch_up_bytes_per_s"])
        except (KeyError, ValueError):
            return None

    def _groups(self) -> dict[str, Sequence[GroupStatus]]:
        peers = {peer: beat.groups for peer, beat in self._core.newest_beats.items()}
        return {**peers, self._core.node_id: self._replica.sent_groups}

    def _events(self) -> dict[str, dict[int, int]]:
        """By node and partition, the events in a replica. Release 0.10 reports none, so its entries are
        assumed to hold as many as those of the other nodes."""
        core, groups = self._core, self._groups()
        known = {
            peer: {line.partition: count for line, count in zip(beat.groups, beat.events, strict=False)}
            for peer, beat in core.newest_beats.items()
            if beat.events
        }
        known[core.node_id] = {p: group.log.next_position - 1 for p, group in core.groups.items()}
        events = sum(sum(counts.values()) for counts in known.values())
        entries = sum(line.last for node in known for line in groups[node]) or 1
        return {
            node: known.get(node) or {line.partition: line.last * events // entries for line in lines}
            for node, lines in groups.items()
        }

    def _unsettled(self, newest: ClusterMap) -> dict[int, Unsettled]:
        core = self._core
        replicas: dict[int, dict[str, GroupStatus]] = {partition: {} for partition in core.unsettled()}
        if not replicas:
            return {}
        events = defaultdict[int, dict[str, int]](dict)
        for node, groups in self._groups().items():
            for line in groups:
                if line.partition in replicas:
                    replicas[line.partition][node] = line
        for node, counts in self._events().items():
            for partition, count in counts.items():
                events[partition][node] = count
        leaders = list(map(core.leader_of, range(len(newest.replicas))))
        voters = {
            partition: group.log.configuration.members()
            for partition, group in core.groups.items()
            if group.votes or group.leadership or (partition == newest.control and group.commit)
        }
        for peer, beat in core.newest_beats.items():
            voters |= {p: names for p, names in beat.voters or () if p in replicas and leaders[p] == peer}
        lags = self._activity.lags(leaders)
        tables = self._arriving_as_tables()
        return {
            p: Unsettled(leaders[p], voters.get(p), replicas[p], lags[p], tables[p], events[p])
            for p in replicas
        }

    def _arriving_as_tables(self) -> defaultdict[int, dict[str, int]]:
        core, progress = self._core, defaultdict[int, dict[str, int]](dict)
        peers = {peer: beat.copies for peer, beat in core.newest_beats.items()}
        for node, copies in {**peers, core.node_id: core.copies}.items():
            for partition, copied in copies or ():
                progress[partition][node] = copied
        return progress

    def _unavailable(self, newest: ClusterMap) -> Mapping[str, str]:
        core, reasons, now = self._core, {}, self._replica.now()
        beats = core.newest_beats.items()
        reports = {peer: beat.repair for peer, beat in beats if beat.repair and core.hears(peer, now)}
        cut_off = unreachable({**reports, core.node_id: RepairReport(0)})
        for member in newest.members:
            is_own = member.id == core.node_id
            if self._replica.stuck is not None if is_own else member.id in core.stuck_peers:
                reasons[member.id] = "cannot write its log"
            elif is_awaited(member):
                reasons[member.id] = NOT_STARTED
            elif not is_own and core.detector.state(member.id) == DOWN:
                reasons[member.id] = "is down"
            elif member.id in cut_off:
                reasons[member.id] = "cannot be reached"
        return reasons

    def _item_bytes(self) -> float:
        """From the node with the most entries. A receiver's store has few, and its size is out of date."""
        groups, beats = self._groups(), self._core.newest_beats
        node = max(groups, key=lambda each: sum(line.last for line in groups[each]))
        sample = beats[node].sample if node in beats else self._replica.sample
        items = sum(line.last for line in groups[node]) + sum(self._events()[node].values())
        place = Traffic._fields.index("stored_bytes")
        return sample[place] / items if items and len(sample) > place else 0.0


def led_moves(moves: Sequence[Reassignment], rebalance: Rebalance) -> tuple[MoveView, ...]:
    """The moves that this node leads. Consensus also waits while a copy runs, which is no obstacle."""
    blocked = {move.partition for move in rebalance.moves if move.state == BLOCKED}
    return tuple(
        MoveView(
            partition=move.partition,
            voters=tuple(dict.fromkeys(map(node_of, move.voters))),
            wanted=tuple(map(node_of, move.target)),
            catching_up=tuple(
                CatchingUp(node=node_of(new.replica), missing_entries=new.missing_entries)
                for new in move.catching_up
            ),
            waiting=move.waiting if move.partition in blocked else "",
        )
        for move in moves
    )


def move_samples(rebalance: Rebalance) -> Iterator[Sample]:
    """The metrics of the cluster's moves."""
    yield "partitions_under_replicated", len(rebalance.under_replicated)
    yield "moves_blocked", sum(move.state == BLOCKED for move in rebalance.moves)
    yield "moves_remaining_bytes", rebalance.bytes_left
