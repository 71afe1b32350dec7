"""Collects the accepted appends of a run in batches, and proposes each batch as one entry.

A batch (`pending`) is proposed at the end of the run. It is proposed earlier if it is full, or if a
response depends on one of its appends, because a read barrier must not wait for an index that does not
exist. Until then the batch is in no log, so the appends of a dropped batch were definitely not stored.
"""

from collections.abc import Collection

from allsource.node.requests.context import AppendContext, ReplicaState
from allsource.node.requests.upgrade_gate import UpgradeGate
from allsource.node.requests.write.pending import PendingAppends, Proposed, Responder
from allsource.node.requests.write.run_clock import RunClock
from allsource.storage.interface import Refusal
from allsource.storage.model.appends.append import (
    accepts_later_time,
)
from allsource.storage.model.appends.decision import (
    size_in_record,
)
from allsource.storage.model.appends.priority import Priority
from allsource.storage.model.clock import AHEAD_MAX_US, too_far_ahead
from allsource.storage.model.entry import FORMAT_WITH_ARCHIVES, NewAppend, archives
from allsource.storage.model.errors import (
    AllsourceError,
    DiskFull,
    InvalidRequest,
    NoMajority,
    Overloaded,
)
from allsource.storage.model.times import time_of_append
from allsource.storage.reading.log_view import LogView

_FULL_FOLLOWERS = Refusal(DiskFull, "the disks of too many replicas are full", Priority.BOOKKEEPING)
"""Such appends would make a quorum stuck, which ends reads and changes of the cluster map too."""


class Proposer:
    """The open batches of all partitions."""

    def __init__(
        self, replica: ReplicaState, upgrades: UpgradeGate, clock: RunClock, responder: Responder
    ) -> None:
        self._replica = replica
        self._upgrades = upgrades
        self._clock = clock
        self._responder = responder
        self._pressure: Refusal | None = None
        """Why storage refused writes at the start of the run."""
        self._short: Collection[int] = ()
        """The partitions whose followers lacked disk space at the start of the run."""
        self._open: list[PendingAppends] = []
        """The partitions in which this run opened a batch. Some may be proposed already."""
        self.unwritten: dict[int, LogView] = {}
        """By partition, the views with proposed entries that storage may still lack."""

    # -- joining a batch

    def begin_run(self, pressure: Refusal | None) -> None:
        """Note which appends this run must reject. `pressure` is the refusal of this node's storage."""
        self._pressure, self._short = pressure, self._replica.short_of_space()

    def add(
        self,
        pending: PendingAppends,
        new: NewAppend,
        skipped: list[NewAppend] | None,
        context: AppendContext,
    ) -> None:
        """Add an accepted append to a batch whose timestamp suits it, after the versions that it has
        `skipped`. If that is impossible now, reject or retry it."""
        request = context.request
        if request.timestamp_us is not None:
            self._propose_with_time(pending, new, skipped, context, request.timestamp_us)
        elif request.after_us < self._clock.timestamp_us:  # the common case: the wall clock is later
            self._join(pending, new, skipped, context)
        else:
            self._join_after(pending, new, skipped, context, request.after_us)

    def _join(
        self,
        pending: PendingAppends,
        new: NewAppend,
        skipped: list[NewAppend] | None,
        context: AppendContext,
    ) -> None:
        """Add an accepted append to its partition's batch, if the partition can take appends now."""
        replica, partition = self._replica, context.partition
        if new.append.marks and archives(new.append.marks):
            too_early = self._upgrades.refusal(FORMAT_WITH_ARCHIVES, "erasing errors or very many ranges")
            if too_early is not None:
                self._responder.refuse(context, too_early)
                return
        size = size_in_record(new)
        refusal = None if self._pressure is None else _refusal_of(context, self._pressure)
        if refusal is None and partition in self._short:
            refusal = _refusal_of(context, _FULL_FOLLOWERS)
        if pending.is_open and not pending.has_room(size) and not self._propose(pending):
            self._responder.retry(context)
        elif refusal is None and replica.can_propose(partition) and replica.quorum_is_up(partition):
            if not pending.is_open:
                pending.index = replica.next_index(partition)
                self._open.append(pending)
            if new.append.marks:
                if skipped:
                    self._join_skipped(pending, skipped, context)
                pending.has_timers = pending.has_timers or bool(new.append.timers)
            pending.join(new, context, size)
            self._responder.pending_count += 1
        else:
            self._reject_or_retry(context, refusal)

    def _join_after(
        self,
        pending: PendingAppends,
        new: NewAppend,
        skipped: list[NewAppend] | None,
        context: AppendContext,
        after_us: int,
    ) -> None:
        """Add an append whose writer has seen a timestamp that the wall clock has not passed.

        A partition that is already dated that late gains a microsecond, less than an entry takes.
        """
        partition, wall_us = context.partition, self._clock.timestamp_us
        if after_us > max(wall_us + AHEAD_MAX_US, self._replica.last_timestamp_us(partition)):
            wait_max_us = (context.deadline_us - self._clock.last_us) // 2
            self._responder.refuse(context, too_far_ahead(partition, after_us, wall_us, wait_max_us))
            return
        # The delays of the batch's timers count from its timestamp, which must then stay as it is.
        if pending.has_timers and after_us > pending.after_us and not self._propose(pending):
            self._responder.retry(context)
            return
        self._join(pending, new, skipped, context)
        if pending.is_open:
            pending.after_us = max(pending.after_us, after_us)

    def _propose_with_time(
        self,
        pending: PendingAppends,
        new: NewAppend,
        skipped: list[NewAppend] | None,
        context: AppendContext,
        timestamp_us: int,
    ) -> None:
        """Propose an append that brings its own timestamp. It needs an entry for itself."""
        request, partition = context.request, context.partition
        if pending.is_open and not self._propose(pending):
            self._responder.retry(context)
            return
        newest_us = self._replica.last_timestamp_us(partition)
        if timestamp_us < newest_us and accepts_later_time(request):
            timestamp_us = newest_us
        else:
            try:
                time_of_append(partition, timestamp_us, newest_us, self._clock.timestamp_us)
            except InvalidRequest as error:
                self._responder.refuse(context, error)
                return
        self._join(pending, new, skipped, context)
        if pending.is_open:
            self._propose(pending, timestamp_us)

    def _join_skipped(
        self, pending: PendingAppends, skipped: list[NewAppend], context: AppendContext
    ) -> None:
        """Add the appends that precede a deletion which skips versions. Nobody waits for their results."""
        # They share a context, because creating one measures the whole request.
        unawaited = AppendContext(
            context.request,
            context.partition,
            context.started_us,
            deadline_us=0,
            forwarded=False,
            reply=_discard,
        )
        unawaited.reply = None
        for hollow in skipped:
            pending.join(hollow, unawaited, size_in_record(hollow))
            self._responder.pending_count += 1

    def _reject_or_retry(self, context: AppendContext, refusal: Refusal | None) -> None:
        """Reject or retry an append that cannot be proposed, before it gets a version (rules 21 and 24)."""
        replica, partition = self._replica, context.partition
        error: AllsourceError
        if refusal is not None:
            error = refusal.as_error(partition)
        elif not replica.quorum_is_up(partition):
            error = NoMajority(
                f"partition {partition} has no quorum: too few replicas are up; nothing was written",
                partition=partition,
            )
        elif replica.is_handing_over(partition):
            self._responder.retry(context)
            return
        else:
            error = Overloaded(
                f"partition {partition} has too much data waiting for a quorum; try again shortly",
                partition=partition,
            )
        self._responder.refuse(context, error)

    # -- proposing

    def propose_all(self) -> None:
        """Propose every open batch, at the end of a run."""
        for pending in self._open:
            if pending.is_open:
                self._propose(pending)
        self._open.clear()

    def ensure_proposed(self, pending: PendingAppends, index: int) -> bool:
        """Make sure that the entry at `index` is proposed, because a response depends on it. Returns False
        if it is the open batch and can no longer be proposed."""
        return not pending.is_open or index < pending.index or self._propose(pending)

    def _propose(self, pending: PendingAppends, timestamp_us: int = 0) -> bool:
        """Propose the open batch. Returns False if the partition was given up or handed over in the
        meantime. Then nothing was written, and all its appends are retried."""
        replica, partition = self._replica, pending.view.partition
        if not replica.can_propose(partition):
            contexts = pending.drop(replica.entry_term)
            self._responder.pending_count -= len(contexts)
            for context in contexts:
                self._responder.retry(context)
            return False
        timestamp_us = max(timestamp_us or self._clock.timestamp_us, pending.after_us + 1)
        appends, contexts = pending.close()
        entry = replica.propose(partition, appends, timestamp_us)
        for context in contexts:
            context.is_sent = True
        pending.proposed.append(Proposed(entry, contexts))
        self.unwritten[partition] = pending.view
        return True

    def written(self) -> None:
        """Storage now holds every proposed entry."""
        for view in self.unwritten.values():
            view.written()
        self.unwritten.clear()


def _discard(outcome: object) -> None:
    """The reply of a request that nobody waits for."""


def _refusal_of(context: AppendContext, pressure: Refusal) -> Refusal | None:
    """The storage's refusal, unless the append may use the reserved disk space (rule 24)."""
    return pressure if pressure.applies_to(context.request) else None
