"""Runs a `Replica` on the event loop, and passes its outcomes to the node.

Events are fed to the replica at once, and `schedule` requests a *turn*, which runs once per loop iteration.
A turn proposes this node's queued work (`Work.propose_queued`), and then carries out the core's `Ready`
batches one by one, acting on each outcome (`Work.act`) before the next. So everything that arrived together
shares one write, one sync and one frame per peer.

An exception in any of these steps leaves a decision half applied (rule 31). So the driver stops permanently
*before* it reports the failure (`Work.broken`, `Work.sync_failed`), and no later turn can confirm what this
one dropped. Work that can wait, such as metrics, comes last.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from math import ceil
from typing import Protocol

from allsource.cluster.consensus.messages import Heartbeat, Message, ReadResult, ReadRound, ReadRoundReply
from allsource.cluster.consensus.multiraft import MultiRaft
from allsource.cluster.consensus.validation import ProtocolViolation
from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.shell.replica import Links, Outcome, Replica, SyncFailed
from allsource.storage.files.sync_thread import SyncThread
from allsource.storage.interface import IndexesInSteps, Storage
from allsource.storage.model.errors import Corrupt, DiskFull
from allsource.storage.model.log import PartitionState

PAUSE_ITERATIONS = 5
"""Loop iterations for which the batcher pauses when it has left work queued. A read needs this many from
its socket to its response, and would otherwise wait for it in each. An idle iteration costs 2 us."""
PAUSE_US = 500
"""If the iterations are busy, the pause ends with the first one after this long."""


class Work(Protocol):
    """The node's side of the driver: what it proposes, and what it does with the outcomes."""

    def propose_queued(self) -> bool:
        """Propose queued work. Returns True if work is left for another turn."""

    def act(self, outcome: Outcome) -> None:
        """Act on an outcome: first notify waiting requests, then update logs and metrics."""

    def synced(self, took_us: int) -> None:
        """Record the duration of a sync, for the metrics."""

    def stuck(self, error: DiskFull | None) -> None:
        """Called after each failed attempt to write the log, and with None once it can be written again."""

    def sync_failed(self, error: BaseException) -> None:
        """End the process at once (rule 16). May be called in the sync thread."""

    def broken(self, error: Exception) -> None:
        """End the process at once, because the core or the storage has violated an invariant."""


class Driver:
    """Schedules one node's consensus work on the event loop. All input goes through the driver; queries go
    directly to its `replica`."""

    work: Work
    """Receives the outcomes. It needs the driver itself, so the caller sets it before `start`."""

    def __init__(
        self,
        core: MultiRaft,
        storage: Storage,
        links: Links,
        states: Mapping[int, PartitionState],
        *,
        loop: asyncio.AbstractEventLoop,
        clock: Callable[[], int],
        suspicion_us: int,
        sync_inline: bool = False,
        wall_us: Callable[[], int] = lambda: 0,
        has_many_users: Callable[[], bool] = lambda: False,
        indexes: IndexesInSteps | None = None,
    ) -> None:
        """`sync_inline` means that a sync of this storage is as fast as a write. `has_many_users` returns
        whether several users are active, in which case a sync must not wait for more of one user's writes.
        `indexes` is the storage, if it can index in steps. The other arguments are those of `Replica`."""
        self._indexes = indexes
        self._is_indexing = False
        """Whether a step is scheduled."""
        if indexes is not None:
            indexes.defer_indexing()
        self._core = core
        self._loop = loop
        self._clock = clock
        self._is_scheduled = False
        self._batcher_paused = False
        """Whether the batcher is pausing to let other work run. Turns propose nothing meanwhile."""
        self._stopped = False
        self._reported_stuck: DiskFull | None = None
        """The last value passed to `Work.stuck`."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = 0
        self._sync_thread = (
            None
            if sync_inline
            else SyncThread(
                loop,
                storage.sync,
                clock=clock,
                done=self._synced,
                failed=self._sync_failed,
                is_urgent=has_many_users,
            )
        )
        self.replica = Replica(
            core,
            storage,
            links,
            states,
            clock=clock,
            suspicion_us=suspicion_us,
            syncs=self._sync_thread,
            wall_us=wall_us,
        )

    # -- lifecycle

    def start(self) -> None:
        """Start the sync thread and schedule the first turn, which sets the timer."""
        if self._sync_thread is not None:
            self._sync_thread.start()
        self.schedule()

    def stop(self) -> None:
        """Stop running turns, and wait for the sync thread. Storage may be closed afterwards."""
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()
        if self._sync_thread is not None:
            self._sync_thread.stop()

    # -- events from the transport

    def messages(self, peer: str, messages: list[Message]) -> None:
        """Handle messages from a peer's data connection. Raises `ProtocolViolation`, which closes it."""
        if self._stopped:
            return
        try:
            self.replica.messages(peer, messages)
        except ProtocolViolation:  # the peer's fault: only its connection is closed
            self.schedule()
            raise
        except Exception as error:
            self._break(error)
            raise
        if (
            len(messages) == 1
            and type(messages[0]) in (ReadRound, ReadRoundReply)
            and not self._is_scheduled
        ):
            self._turn()  # a read is waiting for this, and there is no write to batch
        else:
            self.schedule()

    def beat(self, peer: str, beat: Heartbeat) -> None:
        """Handle a peer's heartbeat. Raises `ProtocolViolation`, which closes its connection."""
        self._feed(self.replica.beat, peer, beat)

    def connected(self, peer: str) -> None:
        """Both of this node's connections to the peer have finished their handshakes."""
        self._feed(self._core.peer_connected, peer, self._clock())

    def lost(self, peer: str) -> None:
        """EOF or reset on a connection with the peer."""
        self._feed(self._core.peer_lost, peer, self._clock())

    def refused(self, peer: str) -> None:
        """The peer's address refuses connections."""
        self._feed(self._core.peer_refused, peer, self._clock())

    # -- calls from the node

    def read(self, partition: int, context: object, min_index: int) -> None:
        """Request a read barrier. The result arrives in the `reads` of an outcome."""
        if self._stopped:
            return
        if self.replica.stuck is not None:
            self.work.act(Outcome(reads=(ReadResult(context, partition, 0, ok=False),)))
            return
        try:
            self._core.read(partition, context, min_index, self._clock())
        except Exception as error:
            self._break(error)
            raise
        self.schedule()

    def quarantine(self, partition: int, error: Corrupt) -> None:
        """Stop serving a partition in which a reader found a corrupt record."""
        self._feed(self.replica.quarantine, partition, error.message)

    def release(self, partitions: Sequence[int]) -> None:
        """Stop hosting these replicas of a stuck node (rule 57)."""
        self._feed(lambda: self.work.act(self.replica.release(partitions)))

    def adopt(self, newest: ClusterMap, renewed: Collection[str]) -> None:
        """Apply a newer cluster map. `renewed`: the members that have a new data directory."""
        self._feed(self.replica.adopt, newest, renewed)

    def host(self, state: PartitionState, generation: int) -> None:
        """Start hosting a partition as replica number `generation`, from its stored state."""
        self._feed(self.replica.host, state, generation)

    def yield_leadership(self, yields: bool) -> None:
        """With True, lead only where no other node can (the disk is nearly full). False undoes that."""
        self._feed(self._core.yield_leadership, yields, self._clock())

    def expect_pause(self, expects: bool) -> None:
        """With True, let other nodes lead, because this process is about to pause. False undoes that."""
        self._feed(self._core.expect_pause, expects, self._clock())

    def resign(self) -> None:
        """Transfer the leaderships of a node whose disk has stalled."""
        self._feed(self._core.resign, self._clock())

    def hand_over(self) -> bool:
        """Transfer every leadership, for shutdown. Returns True when none is left to transfer."""
        return self._stopped or bool(self._feed(self._core.hand_over, self._clock()))

    def save_commits(self) -> None:
        """Write the commit index of everything acknowledged so far to storage, before returning.

        Raises `DiskFull` if the log cannot be written now.
        """
        self._guard(self._core.save_commits)
        self._turn()
        if self.replica.stuck is not None:
            raise DiskFull("the disk is full: the log cannot be written; nothing was done, try again later")

    def _feed[**P, R](self, call: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> R | None:
        """Call the replica through `_guard`, and schedule a turn."""
        try:
            return self._guard(call, *args, **kwargs)
        finally:
            self.schedule()

    def _guard[**P, R](self, call: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> R | None:
        """Call the replica, and stop the driver if it raises. A `ProtocolViolation` is the peer's fault, so
        it only propagates to that peer's connection."""
        if self._stopped:
            return None
        try:
            return call(*args, **kwargs)
        except ProtocolViolation:
            raise
        except Exception as error:
            self._break(error)
            raise

    # -- the turn

    def schedule(self) -> None:
        """Request a turn. Several calls before it runs result in one turn."""
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._turn)

    def _turn(self) -> None:
        self._is_scheduled = False
        if self._stopped:
            return
        try:
            self._carry_out_all()
        except SyncFailed as failed:
            self._sync_failed(failed.reason)
            raise
        except Exception as error:
            # A `Ready` was taken from the core and not carried out, so the state cannot be trusted.
            self._break(error)
            raise

    def _carry_out_all(self) -> None:
        replica, act = self.replica, self.work.act
        if replica.stuck is not None:
            outcome = replica.carry_out()
            if outcome is not None:
                act(outcome)
        if replica.stuck is None:
            may_propose = not self._batcher_paused and not (self._is_indexing and self._is_far_behind())
            has_more = may_propose and self.work.propose_queued()
            while (outcome := replica.carry_out()) is not None:
                act(outcome)
            if has_more:
                self._batcher_paused = True
                self._loop.call_soon(self._pause, PAUSE_ITERATIONS, self._clock() + PAUSE_US)
        if self._indexes is not None and not self._is_indexing and self._indexes.has_unindexed:
            self._is_indexing = True
            self._loop.call_soon(self._index_some)
        self._arm(replica.next_deadline)
        if replica.stuck is not self._reported_stuck:
            self._reported_stuck = replica.stuck
            self.work.stuck(self._reported_stuck)

    def _is_far_behind(self) -> bool:
        return self._indexes is not None and self._indexes.is_far_behind

    def _index_some(self) -> None:
        """Run one step in each loop iteration, and then a turn for the appends that may have waited."""
        indexes = self._indexes
        assert indexes is not None
        if self._stopped:
            return
        self._feed(indexes.index_some)
        self._is_indexing = indexes.has_unindexed
        if self._is_indexing:
            self._loop.call_soon(self._index_some)

    def _pause(self, iterations: int, until_us: int) -> None:
        """Resume the batcher after `iterations` loop iterations or at `until_us`, whichever is first."""
        self._batcher_paused = iterations > 1 and self._clock() < until_us
        if self._batcher_paused:
            self._loop.call_soon(self._pause, iterations - 1, until_us)
        else:
            self.schedule()

    def _break(self, error: Exception) -> None:
        if not self._stopped:  # a failed sync has already been reported
            self._stopped = True
            self.work.broken(error)

    # -- syncs

    def _synced(self, number: int, took_us: int) -> None:
        if self._stopped:
            return
        self._guard(self._core.persisted, number, self._clock())
        self._turn()
        self.work.synced(took_us)

    def _sync_failed(self, error: BaseException) -> None:
        """Stop the driver first, so that this node sends nothing more. May run in the sync thread."""
        self._stopped = True
        self.work.sync_failed(error)

    # -- time

    def _arm(self, due: int) -> None:
        """Set the timer for `due`, unless it is already set to fire earlier."""
        if self._timer is not None:
            if self._timer_due <= due:
                return
            self._timer.cancel()
        self._timer_due = due
        # uvloop rounds to milliseconds. A delay rounded to zero would fire repeatedly until it is due.
        delay_ms = max(0, ceil((due - self._clock()) / 1000))
        self._timer = self._loop.call_later(delay_ms / 1000, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if not self._stopped:
            self._guard(self.replica.tick)
            self._turn()
