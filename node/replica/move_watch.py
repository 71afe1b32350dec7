"""Collects what this node knows of the cluster's replica moves, for its status and its metrics."""

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import lru_cache

from structlog.typing import FilteringBoundLogger

from allsource.cluster.consensus.reassignment import Reassignment
from allsource.cluster.membership.absence import RepairReport, unreachable
from allsource.cluster.membership.changes import is_awaited
from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.membership.inventory import Inventory
from allsource.cluster.membership.liveness import DOWN
from allsource.cluster.membership.replica_names import node_of
from allsource.cluster.membership.status import BLOCKED, CatchingUp, ClusterWarning, MoveView, Rebalance
from allsource.cluster.protocol.handshake_frames import Profile
from allsource.cluster.shell.replica import Replica
from allsource.config.values import Size
from allsource.node.activity.moves import NOT_STARTED, MoveHistory, Observation, Unsettled, shortages
from allsource.node.activity.recorder import ActivityRecorder
from allsource.node.observe.log_backoff import LogBackoff
from allsource.node.observe.prometheus import Sample

POLL_EVERY_US = 2_000_000

_parsed_rate = lru_cache(Size(1, sys.maxsize).parse)  # a later release may allow other rates


class MoveWatch:
    """Feeds a `MoveHistory` from consensus and from the inventory."""

    def __init__(
        self,
        replica: Replica,
        newest_map: Callable[[], ClusterMap],
        inventory: Callable[[], Inventory],
        activity: ActivityRecorder,
        log: FilteringBoundLogger,
    ) -> None:
        self._replica = replica
        self._core = replica.core
        self._map = newest_map
        self._inventory = inventory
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
        unsettled, unavailable = self._unsettled(newest), self._unavailable(newest)
        seen = Observation(newest, self._inventory(), unsettled, unavailable, self._core.damaged)
        return self._history.observe(seen, self._observed_at / 1e6)

    def warnings(self) -> Iterator[ClusterWarning]:
        """All nodes use the same words, so that each warning is shown once."""
        if self._map().paused:
            yield ClusterWarning(
                kind="paused",
                message="The cluster is paused: it copies no replica, and makes no automatic change",
                advice="To continue, run `allsource cluster resume`.",
            )
        for node in shortages(self._map(), self._inventory()):
            yield ClusterWarning(
                kind="disk_space",
                message=f"{node} lacks disk space for its new replicas, so their copies wait",
                advice=f"Free disk space on {node}, or enlarge its disk. `allsource cluster status` shows"
                " how much it needs.",
            )

    def rate_of(self, node: str, profiles: Mapping[str, Profile]) -> int | None:
        """The most that a member copies per second, if known."""
        if of_map := self._map().catch_up_bytes_per_s:
            return of_map
        try:
            return _parsed_rate(profiles[node].settings["storage.catch_up_bytes_per_s"])
        except KeyError, ValueError:
            return None

    def _unsettled(self, newest: ClusterMap) -> dict[int, Unsettled]:
        core = self._core
        if not (unsettled := core.unsettled()):
            return {}
        leaders = list(map(core.leader_of, range(len(newest.replicas))))
        voters = {
            partition: group.log.configuration.members()
            for partition, group in core.groups.items()
            if group.votes or group.leadership or (partition == newest.control and group.commit)
        }
        for peer, beat in core.newest_beats.items():
            voters |= {p: names for p, names in beat.voters if p in unsettled and leaders[p] == peer}
        lags = self._activity.lags(leaders)
        return {p: Unsettled(leaders[p], voters.get(p), lags[p]) for p in unsettled}

    def _unavailable(self, newest: ClusterMap) -> Mapping[str, str]:
        core, reasons, now = self._core, {}, self._replica.now()
        beats = core.newest_beats.items()
        reports = {peer: beat.repair for peer, beat in beats if beat.repair and core.hears(peer, now)}
        cut_off = unreachable({**reports, core.node_id: RepairReport(0)})
        for member in newest.members:
            is_own = member.id == core.node_id
            if self._replica.stuck is not None if is_own else member.id in core.stuck_peers:
                has_outage = core.outage if is_own else core.newest_beats[member.id].outage
                reasons[member.id] = "cannot write its log" if has_outage else "has a full disk"
            elif is_awaited(member):
                reasons[member.id] = NOT_STARTED
            elif not is_own and core.detector.state(member.id) == DOWN:
                is_empty = member.id in self._activity.empty_nodes()
                reasons[member.id] = "has an empty disk" if is_empty else "is down"
            elif member.id in cut_off:
                reasons[member.id] = "cannot be reached"
        return reasons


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
