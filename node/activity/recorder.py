"""Feeds the history from the node's heartbeats, metrics and clocks, and builds the response.

All nodes take their samples when the cluster's median clock passes a multiple of the interval. Half an
interval later the samples have arrived, and become one row. So the values in a row cover the same time and
can be added up, even if the nodes' clocks differ.
"""

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from itertools import accumulate
from operator import attrgetter, sub

from structlog.typing import FilteringBoundLogger

from allsource.cluster.consensus.messages import Heartbeat
from allsource.cluster.membership.clocks import ClusterClock
from allsource.cluster.membership.health import LOG_STOPPED, fault_of
from allsource.cluster.membership.liveness import DOWN
from allsource.cluster.shell.replica import Replica
from allsource.node.activity.failovers import FailoverWatch, LeaderRecord, Record, State
from allsource.node.activity.lag import ReplicaLag
from allsource.node.activity.report import (
    ClusterActivity,
    InitialState,
    LeaderChange,
    NodeChange,
    NodeState,
    TrafficSample,
)
from allsource.node.activity.slowness import SlownessWatch
from allsource.node.activity.stalls import StallWatch
from allsource.node.activity.traffic import Totals, TrafficHistory, quantile_us, sample_between
from allsource.node.observe.histogram import Histogram
from allsource.node.observe.instruments import Instruments
from allsource.node.observe.log_backoff import LogBackoff
from allsource.node.observe.metrics import COMMIT, FSYNC, QUERY

WINDOW_US = 15 * 60 * 1_000_000
INTERVAL_US = 2_000_000
INTERVAL_BEATS_MIN = 5
"""A sample is taken up to one heartbeat late and sent with the next, which must fit in half an interval."""
STEP_US = 250_000
"""A larger change of the wall clock against the monotonic clock changes all reported times."""

_CURSOR = re.compile(r"(.{1,128})-([0-9]{1,18})-([0-9]{1,18})")


class ActivityRecorder:
    """The activity of the cluster as one node sees it. Failures are logged, never raised into the caller's
    loop iteration (rule 31)."""

    def __init__(
        self,
        replica: Replica,
        instruments: Instruments,
        properties: Callable[[], Mapping[str, int]],
        cluster_clock: ClusterClock,
        *,
        steady_us: Callable[[], int],
        wall_us: Callable[[], int],
        log: FilteringBoundLogger,
        empty_nodes: Callable[[], Collection[str]],
        disk_hangs: Callable[[str], bool],
    ) -> None:
        """`properties` returns those of the node's storage, and `empty_nodes` the members that run on an
        empty data directory instead of their own. `disk_hangs` returns whether a member's disk hangs."""
        core, now = replica.core, steady_us()
        self._replica = replica
        self._node_id = core.node_id
        self._instruments = instruments
        self._properties = properties
        self.empty_nodes = empty_nodes
        self._disk_hangs = disk_hangs
        self._cluster_clock = cluster_clock
        self._steady_us = steady_us
        self._wall_us = wall_us
        self._log = log
        self._failures = LogBackoff(steady_us)
        self._interval_us = max(INTERVAL_US, INTERVAL_BEATS_MIN * core.config.heartbeat_us)
        self._traffic = TrafficHistory(WINDOW_US, WINDOW_US // self._interval_us + 1)
        self._lag = ReplicaLag(core.config.suspicion_us)
        self.stalls = StallWatch(now)
        self.slowness = SlownessWatch(
            core.node_id,
            heartbeat_us=core.config.heartbeat_us,
            suspicion_us=core.config.suspicion_us,
            now=now,
        )
        self._failovers = FailoverWatch(
            core.registry,
            core.detector,
            heartbeat_us=core.config.heartbeat_us,
            suspicion_us=core.config.suspicion_us,
            now=now,
        )
        self._totals = self._read_totals(now)
        self._interval = self._median_us(now) // self._interval_us
        self._is_row_open = False
        self._started_us = wall_us()
        self._offset_us = self._started_us - now
        """The wall clock minus the monotonic clock."""
        self._steps = 0

    # -- inputs

    def record_heartbeat(self, peer: str, beat: Heartbeat) -> None:
        """A peer's heartbeat has passed the checks of consensus."""
        now = self._steady_us()
        if self._replica.core.registry.get_node(peer) is not None:
            self._traffic.add(peer, beat.sample)
            if not beat.stuck:
                self._failovers.record_heartbeat(peer, now)
                self._lag.record_heartbeat(peer, beat.groups, now)
                self.slowness.record_beat(peer)
        if beat.stuck or not self._failovers.is_current(now):
            self.poll()

    def sent(self) -> None:
        """This node has sent its heartbeats."""
        self._lag.record_heartbeat(self._node_id, self._replica.sent_groups, self._steady_us())
        self.poll()

    def lost(self, peer: str) -> None:
        """A connection with a peer broke."""
        self._failovers.lost(peer, self._steady_us())
        self.poll()

    def poll(self) -> None:
        """Record the changes of leaders and node states since the last call."""
        try:
            fault_of_node = partial(self._fault_of, self.empty_nodes())
            for node in self._failovers.poll(self._steady_us(), fault_of_node):
                self._traffic.forget(node)
                self._lag.forget(node)
        except Exception:
            self._failed()

    def _fault_of(self, empty_nodes: Collection[str], node: str) -> str:
        core, is_own = self._replica.core, node == self._node_id
        beat = core.newest_beats.get(node)
        return fault_of(
            is_down=core.detector.state(node) == DOWN,
            empty_disk=node in empty_nodes,
            disk_hangs=self._disk_hangs(node),
            outage=core.outage if is_own else beat is not None and beat.outage,
            is_stuck=self._replica.stuck is not None if is_own else node in core.stuck_peers,
        )

    def tick(self) -> None:
        """Take a sample or close a row if that is due. Call this once per heartbeat interval."""
        self.poll()
        now = self._steady_us()
        self.slowness.record_beat(self._node_id)
        interval, elapsed_us = divmod(self._median_us(now), self._interval_us)
        if interval != self._interval:
            self._interval = interval
            try:
                self._take_sample(now)
            except Exception:
                self._failed()
        if self.stalls.is_due(now):
            try:
                self._measure_backlogs(now)
            except Exception:
                self._failed()
        if self._is_row_open and elapsed_us >= self._interval_us // 2:
            self._is_row_open = False
            self._traffic.close_row(self._totals.at)
            self._failovers.timeline.drop_until(now - WINDOW_US)

    def _measure_backlogs(self, now: int) -> None:
        core = self._replica.core

        def is_wanted(node: str, partition: int) -> bool:
            return core.registry.has(partition) and node in core.registry.replicas_of(partition)

        replicas = {
            node: [
                line
                for line in groups
                if is_wanted(node, line.partition) and not core.copy_waits(node, line.partition)
            ]
            for node, groups in self._lag.newest().items()
            if core.detector.state(node) != DOWN
        }
        if self._replica.stuck is not None or self._replica.sync_running_us() > core.config.suspicion_us:
            replicas.pop(self._node_id, None)  # it is down for its peers too
        self.stalls.measure(replicas, now)

    def _median_us(self, now: int) -> int:
        wall_us = self._wall_us()
        return wall_us - self._cluster_clock.difference(wall_us, now)

    def _take_sample(self, now: int) -> None:
        before, self._totals = self._totals, self._read_totals(now)
        self._is_row_open = True
        sample = sample_between(abs(self._interval), before, self._totals, self._properties())
        self._replica.sample = tuple(sample)
        self._traffic.add(self._node_id, sample)
        self._measure_slowness(before, now)

    def _measure_slowness(self, before: Totals, now: int) -> None:
        syncs, known = (
            list(accumulate(map(sub, self._totals.syncs, before.syncs, strict=False))),
            self.slowness.warnings(),
        )
        self.slowness.measure(quantile_us(syncs, 0.5), self.round_trips_us(), now)
        for warning in self.slowness.warnings():
            if warning not in known:
                self._log.warning(warning.message, advice=warning.advice)

    def round_trips_us(self) -> dict[str, int]:
        """The recent round trip to each peer that is not down; 0 if it is unknown.

        It is unknown while either node catches up, because an echo then waits behind the entries. Distance
        alone keeps no replica behind for two suspicion timeouts.
        """
        core = self._replica.core
        overdue = self._lag.overdue(self._failovers.timeline.leaders, periods=2)
        behind = {node for lags in overdue for node, entries in lags.items() if entries}
        return {
            peer: 0 if behind & {self._node_id, peer} else core.round_trip_us(peer)
            for peer in core.newest_beats
            if core.detector.state(peer) != DOWN
        }

    def sync_running_us(self) -> int:
        """For how long the present sync has been running; 0 if none is."""
        return self._replica.sync_running_us()

    def _read_totals(self, now: int) -> Totals:
        snapshot, empty = self._instruments.snapshot(), Histogram()
        appends, reads, syncs = (
            snapshot.histograms.get(name, empty).counts() for name in (COMMIT, QUERY, FSYNC)
        )
        of_users = list(map(sub, reads, self._instruments.system_reads.counts(), strict=False))
        return Totals(now, snapshot.events_ingested, appends, of_users, syncs)

    def _failed(self) -> None:
        if self._failures.holds():
            self._log.exception("recording the cluster's activity failed")

    # -- the response

    def report(self, after: str = "", *, redacted: bool = False) -> ClusterActivity:
        """What is new since the response with the cursor `after`, or the whole history if this node cannot
        continue from that cursor. `redacted` leaves out the samples and the lag."""
        self.poll()
        now, timeline = self._steady_us(), self._failovers.timeline
        self._follow_wall_clock(now)
        seen = self._seen(after)
        rows_seen, changes_seen = seen or (0, 0)
        leaders, states, records = timeline.after(changes_seen)
        changes = sorted(map(self._change, records), key=attrgetter("time_ms"))
        now_ms, since_ms = self._ms(now), self._ms(timeline.since)
        initial_ms = since_ms if seen is None else changes[0].time_ms if changes else now_ms
        full = [node for node, state in states.items() if state == LOG_STOPPED]
        faults = {node: state for node, state in states.items() if state != _reported(state)}
        rows = [] if redacted else self._traffic.after(rows_seen)
        return ClusterActivity(
            node=self._node_id,
            now_ms=now_ms,
            since_ms=since_ms,
            interval_ms=self._interval_us // 1000,
            cursor=f"{self._epoch}-{self._traffic.count}-{timeline.count}",
            complete=seen is None,
            redacted=redacted,
            samples=[TrafficSample(self._ms(row.at), row.nodes) for row in rows],
            initial=InitialState(
                initial_ms, leaders, {node: _reported(states[node]) for node in states}, full, faults
            ),
            changes=changes,
            lag=[] if redacted else self.lags(timeline.leaders),
        )

    def lags(self, leaders: Sequence[str | None]) -> list[dict[str, int]]:
        """By partition, how many entries each replica lacks, if these nodes lead (`lag`)."""
        return self._lag.of(leaders, self._replica.core.detector.is_up)

    def overdue(self, leaders: Sequence[str | None]) -> list[dict[str, int]]:
        """Like `lags`, without the entries of the last suspicion timeout."""
        return self._lag.overdue(leaders)

    def continues(self, cursor: str) -> bool:
        """Whether `report` would return only what is new since this cursor."""
        return self._seen(cursor) is not None

    @property
    def _epoch(self) -> str:
        """Identifies this run of this node, and the wall times that it reports."""
        return f"{self._node_id}-{self._started_us:x}-{self._steps}"

    def _follow_wall_clock(self, now: int) -> None:
        offset_us = self._cluster_clock.time(self._wall_us(), now) - now
        if abs(offset_us - self._offset_us) > STEP_US:
            self._offset_us = offset_us
            self._steps += 1

    def _seen(self, cursor: str) -> tuple[int, int] | None:
        """The numbers of rows and changes that a cursor has passed, if this node can continue from it."""
        match = _CURSOR.fullmatch(cursor)
        if match is None or match[1] != self._epoch:
            return None
        rows, changes = int(match[2]), int(match[3])
        can_continue = rows <= self._traffic.count and self._failovers.timeline.continues(changes)
        return (rows, changes) if can_continue else None

    def _change(self, record: Record) -> LeaderChange | NodeChange:
        time_ms = self._ms(max(record.at, self._failovers.timeline.since))
        if isinstance(record, LeaderRecord):
            return LeaderChange(time_ms, record.partition, record.leader, record.term)
        state = _reported(record.state)
        fault = "" if record.state == state else record.state
        return NodeChange(time_ms, record.node, state, fault == LOG_STOPPED, fault)

    def _ms(self, at: int) -> int:
        return (at + self._offset_us) // 1000


def _reported(state: State) -> NodeState:
    match state:
        case "up" | "suspect" | "removed":
            return state
        case _:
            return DOWN
