"""Periodic checks of a node's peers, disk and clocks, and the reactions to them."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from math import ceil
from typing import NamedTuple

from structlog.typing import FilteringBoundLogger

from allsource.cluster.consensus.multiraft import MultiRaft
from allsource.cluster.membership.clocks import DIFFERENCE_MAX_US, ClusterClock
from allsource.cluster.membership.liveness import DOWN, SUSPECT, UP
from allsource.cluster.membership.registry import Readiness
from allsource.cluster.membership.status import ClusterWarning
from allsource.node.observe.instruments import Instruments
from allsource.node.observe.log_backoff import LogBackoff
from allsource.node.replica.hung_disks import HungDisks
from allsource.storage.interface import OnLocalDisk, Refusal, Storage
from allsource.storage.model.appends.priority import Priority
from allsource.storage.model.errors import DiskFull, Unavailable

_RESUME_AFTER_US = 10_000_000
"""How long a disk that was nearly full must have free space before its node leads again. This keeps
leadership from flapping as files come and go."""

STEP_REPORTED_US = 3_600_000_000
"""How long a step of the clock is reported, unless it is undone."""

_STUCK = "stuck"
"""The state of a peer that is stuck. It is down for consensus, but new connections would not help it."""
_WAITING = "waiting"
"""The same for a peer that is down because it waits for a sync."""

_UNITS = (("days", 86_400), ("hours", 3_600), ("minutes", 60))


class PeerWatch:
    """Logs changes in the failure detector's state for each peer, and reconnects to peers that are down."""

    def __init__(
        self,
        core: MultiRaft,
        hung_disks: HungDisks,
        renew: Callable[[str], None],
        instruments: Instruments,
        log: FilteringBoundLogger,
    ) -> None:
        """`renew` reconnects to a peer. It does nothing if a connection attempt is in progress."""
        self._core = core
        self._hung_disks = hung_disks
        self._renew = renew
        self._instruments = instruments
        self._log = log
        self._states: dict[str, str] = {}
        self._version = -1
        self._stuck: set[str] = set()
        self._waiting: set[str] = set()

    def poll(self) -> None:
        """Report the peers whose state has changed since the last check."""
        core, waiting = self._core, self._hung_disks.waiting_peers
        has_same_reasons = core.stuck_peers.keys() == self._stuck and waiting.keys() == self._waiting
        if core.detector.version == self._version and has_same_reasons:
            return
        self._waiting = set(waiting)
        self._version, self._stuck = core.detector.version, set(core.stuck_peers)
        for node in core.registry.all_nodes():
            if node.id == core.node_id:
                continue
            state = _STUCK if node.id in self._stuck else core.detector.state(node.id)
            if state == DOWN and node.id in self._waiting:
                state = _WAITING
            before = self._states.get(node.id)
            if state != before:
                self._states[node.id] = state
                self._changed(node.id, before, state)

    def _changed(self, peer: str, before: str | None, state: str) -> None:
        if state == _STUCK:
            cause = "has lost its database" if self._core.newest_beats[peer].outage else "has a full disk"
            self._log.warning(f"peer {cause}, and stores nothing", peer=peer)
            return
        if state == _WAITING:
            self._instruments.suspected(DOWN)
            self._log.warning("peer is down", peer=peer, reason="it waits for a sync of its disk")
            return
        if state == DOWN:
            self._renew(peer)
        if before is None and state == SUSPECT:
            return  # the initial state is not worth a log line
        if before is not None and state != UP:
            self._instruments.suspected(state)
        write = self._log.info if state == UP else self._log.warning
        write("peer is " + state, peer=peer)


class DiskWatch:
    """Moves leadership to other nodes while this node rejects appends for lack of disk space (rule 24), or
    because its database server is unavailable. Says how much to free if the node cannot help itself."""

    def __init__(
        self,
        storage: Storage,
        core: MultiRaft,
        yield_leadership: Callable[[bool], None],
        clock: Callable[[], int],
        log: FilteringBoundLogger,
    ) -> None:
        self._storage = storage
        self._disk = storage if isinstance(storage, OnLocalDisk) else None
        self._log_backoff = LogBackoff(clock)
        self._core = core
        self._yield_leadership = yield_leadership
        self._clock = clock
        self._log = log
        self.full_at = 0
        """When the disk was last found nearly full, or the server unavailable."""

    @property
    def missing_mib(self) -> int:
        """How much an operator must free, rounded up; 0 if nothing."""
        return 0 if self._disk is None else ceil(self._disk.missing_bytes() / (1 << 20))

    def warnings(self) -> Iterator[ClusterWarning]:
        """A warning while this node waits for free space, and one while deleting files frees none."""
        node = self._core.node_id
        if self._disk is not None and self._disk.keeps_deleted_files():
            yield ClusterWarning(
                kind="disk_space",
                message=f"{node} has stopped reclaiming disk space, because deleting files freed none. A"
                " snapshot of its file system probably keeps them",
                advice="Remove the snapshots (ZFS, btrfs), or end the program that holds the files open."
                " The node then continues by itself.",
            )
        if missing_mib := self.missing_mib:
            yield ClusterWarning(
                kind="disk_space",
                message=f"{node} lacks disk space to write its log, or to remove replicas that have moved",
                advice=f"Free {missing_mib} MiB on the disk of {node}. The node then continues by itself.",
            )

    def poll(self) -> None:
        """Check the free space, and yield or resume leadership."""
        if (missing_mib := self.missing_mib) and self._log_backoff.holds():
            self._log.error(
                f"the disk is full; free {missing_mib} MiB, and this node continues by itself",
                missing_mib=missing_mib,
            )
        refusal, now = self._storage.pressure(), self._clock()
        self._core.announce_cannot_store(_cannot_store(refusal))
        readiness = self._core.registry.readiness(self._core.node_id)
        if readiness is Readiness.LEAVES:
            return
        yields = readiness is Readiness.YIELDS
        if refusal is not None and refusal.error is DiskFull:
            self.full_at = now
            self._core.announce_outage(False)
            if not yields:
                self._yield_leadership(True)
                self._log.warning(
                    "the disk is full; transferring leadership to other nodes until space is freed",
                    reason=refusal.reason,
                )
        elif refusal is not None and refusal.error is Unavailable:
            self.full_at = now
            self._core.announce_outage(True)
            if not yields:
                self._yield_leadership(True)
                self._log.error(
                    "the PostgreSQL server is unavailable; this node is not ready", reason=refusal.reason
                )
        elif yields and now - self.full_at >= _RESUME_AFTER_US:
            self._yield_leadership(False)
            if self._core.outage:
                self._log.info("the PostgreSQL server is available again; resuming leadership")
            else:
                self._log.info("the disk has free space again; resuming leadership")
            self._core.announce_outage(False)


def _cannot_store(refusal: Refusal | None) -> bool:
    """Whether storage has used up the space for marks, or has lost its server. The next entries of a leader
    can then stop it."""
    if refusal is None:
        return False
    return refusal.error is Unavailable or (refusal.error is DiskFull and refusal.up_to > Priority.EVENTS)


class ClockMetrics(NamedTuple):
    """The state of the clocks, in seconds."""

    offset_s: float = 0.0
    """How far this node's clock is ahead of the median of the machines' clocks."""
    step_s: float = 0.0
    """How far this node's clock has recently stepped forward."""
    timestamps_ahead_s: float = 0.0
    """How far the newest timestamp in this node's partitions is in the future."""


class ClockWatch:
    """Compares this node's wall clock with its peers', with its monotonic `clock`, and with the newest
    timestamp in its logs. All times are microseconds.

    `cluster.membership.clocks` keeps one wrong clock among several out of the timestamps. A single node, or
    nodes that share a wrong clock, cannot tell a fault from a correction, so they only warn.
    """

    def __init__(
        self,
        node_id: str,
        cluster_clock: ClusterClock,
        clock: Callable[[], int],
        wall_us: Callable[[], int],
        newest_timestamp_us: Callable[[], int],
        log: FilteringBoundLogger,
    ) -> None:
        self._node_id = node_id
        self._cluster_clock = cluster_clock
        self._clock = clock
        self._wall_us = wall_us
        self._newest_timestamp_us = newest_timestamp_us
        self._log = log
        self._base_us = wall_us() - clock()
        """The wall clock minus the monotonic clock. Only a step changes that."""
        self._step_us = 0
        self._stepped_at = 0
        self._backoffs = {name: LogBackoff(clock) for name in ClockMetrics._fields}
        self.metrics = ClockMetrics()

    def poll(self) -> None:
        """Update `metrics`, and log what is wrong."""
        wall_us, now = self._wall_us(), self._clock()
        self._follow_step(wall_us - now - self._base_us, now)
        ahead_us = self._newest_timestamp_us() - self._cluster_clock.time(wall_us, now)
        self.metrics = ClockMetrics(
            self._cluster_clock.difference(wall_us, now) / 1e6, self._step_us / 1e6, max(0, ahead_us) / 1e6
        )
        for name, sentence in self._own_warnings().items():
            if self._backoffs[name].holds():
                self._log.warning(sentence, ahead_s=round(getattr(self.metrics, name), 1))

    def warnings(self) -> list[str]:
        """One sentence for each problem, including the clocks of peers."""
        peers = self._cluster_clock.peer_differences(self._wall_us(), self._clock())
        wrong = [
            _differs(peer, us / 1e6) for peer, us in sorted(peers.items()) if abs(us) > DIFFERENCE_MAX_US
        ]
        return [*self._own_warnings().values(), *wrong]

    def _follow_step(self, step_us: int, now: int) -> None:
        if abs(step_us) <= DIFFERENCE_MAX_US:
            self._step_us = 0
        elif abs(step_us - self._step_us) > DIFFERENCE_MAX_US:
            self._step_us, self._stepped_at = step_us, now
        elif now - self._stepped_at > STEP_REPORTED_US:
            self._base_us, self._step_us = self._base_us + step_us, 0

    def _own_warnings(self) -> dict[str, str]:
        """By the name of the figure that is too large."""
        offset_s, step_s, timestamps_ahead_s = self.metrics
        tolerance_s, warnings = DIFFERENCE_MAX_US / 1e6, {}
        if abs(offset_s) > tolerance_s:
            warnings["offset_s"] = _differs(self._node_id, offset_s)
        if step_s:
            warnings["step_s"] = (
                f"the clock of node {self._node_id} has stepped {'forward' if step_s > 0 else 'back'} by "
                f"{_span(step_s)}. If it is wrong now, correct it: timestamps never decrease in a partition"
            )
        if timestamps_ahead_s > 2 * tolerance_s:  # the leader's clock and this one may each be off
            warnings["timestamps_ahead_s"] = (
                f"the newest timestamp on node {self._node_id} is {_span(timestamps_ahead_s)} ahead of the "
                "clock, so a clock is or was wrong. New events of that partition get this timestamp until "
                "the clock reaches it"
            )
        return warnings


def _differs(node_id: str, ahead_s: float) -> str:
    return (
        f"the clock of node {node_id} is {_span(ahead_s)} {'ahead of' if ahead_s > 0 else 'behind'} the "
        "median of the machines' clocks; correct it. Event timestamps use the median"
    )


def _span(seconds: float) -> str:
    unit, size = next((pair for pair in _UNITS if abs(seconds) >= 2 * pair[1]), ("seconds", 1))
    return f"{abs(seconds) / size:.0f} {unit}"


class Poller:
    """Runs the checks on a timer. It does not use the heartbeats, because neither a single node nor a node
    that cannot write sends any."""

    def __init__(
        self, polls: tuple[Callable[[], None], ...], every_s: float, loop: asyncio.AbstractEventLoop
    ) -> None:
        self._polls = polls
        self._every_s = every_s
        self._loop = loop
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Run the checks now, and then every `every_s`."""
        try:
            with ExitStack() as polls:  # a failed check must not skip the others
                for poll in reversed(self._polls):
                    polls.callback(poll)
        finally:  # or the next round
            self._timer = self._loop.call_later(self._every_s, self.start)

    def stop(self) -> None:
        """Stop the timer."""
        if self._timer is not None:
            self._timer.cancel()
