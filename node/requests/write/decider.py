"""Decides a validated append. It reads the log, and neither writes nor responds.

The rules are those of `storage.model.appends.decision`, which every store shares. This module bounds their
lookups, and adds the node's `AppendPolicy`.
"""

from allsource.cluster.protocol.requests import AppendRequest
from allsource.node.requests.context import AppendContext, ReplicaState
from allsource.node.requests.write.large_appends import LargeAppends
from allsource.node.requests.write.pending import PendingAppends
from allsource.node.requests.write.policy import AppendPolicy
from allsource.node.requests.write.run_clock import RunClock
from allsource.node.requests.write.tag_quota import charge_quota
from allsource.storage.interface import Storage
from allsource.storage.model.appends.append import (
    may_change_timers,
)
from allsource.storage.model.appends.append_fields import NO_OPTIONS, options_of
from allsource.storage.model.appends.conditions import Unfinished
from allsource.storage.model.appends.decision import (
    DuplicateIds,
    ExpectationFailed,
    decide,
    skipped_versions,
)
from allsource.storage.model.chunks import CheckedEvents
from allsource.storage.model.entry import NewAppend
from allsource.storage.model.errors import (
    AllsourceError,
    InvalidRequest,
    WrongExpectedVersion,
)
from allsource.storage.model.lookups import STEP_WORK, LimitReached
from allsource.storage.model.partition import DOT_SEGMENTS, dot_segment_refused
from allsource.storage.model.stream_names.snapshots import USUAL
from allsource.storage.model.timer_rules.timed_append import Decision, with_timers
from allsource.storage.model.timer_state.timer_scan import TimerScan
from allsource.storage.pacing import Interrupted
from allsource.storage.reading.log_view import LogView


class Skipping:
    """An accepted deletion that skips versions, and the `skipped_versions` that precede it in the log."""

    __slots__ = ("new", "skipped")

    def __init__(self, new: NewAppend, skipped: list[NewAppend]) -> None:
        self.new = new
        self.skipped = skipped


class Searching:
    """An unfinished search, for a condition, a deletion or timers, and what its next step needs."""

    __slots__ = ("checked", "checked_to", "scan")

    def __init__(self, checked: list[CheckedEvents], checked_to: int, scan: TimerScan | None) -> None:
        self.checked = checked
        self.checked_to = checked_to
        self.scan = scan


Verdict = NewAppend | Skipping | DuplicateIds | ExpectationFailed | Searching | InvalidRequest


class Decider:
    """Turns an append and its partition's newest state, committed or not, into a `Verdict`."""

    def __init__(
        self,
        replica: ReplicaState,
        store: Storage,
        policy: AppendPolicy,
        clock: RunClock,
        large: LargeAppends,
    ) -> None:
        self._replica = replica
        self._store = store
        self._policy = policy
        self._quotas = policy.quotas
        self._clock = clock
        self._large = large

    def decide(
        self,
        pending: PendingAppends,
        context: AppendContext,
        checked: list[CheckedEvents],
    ) -> Verdict:
        """Decide an append. Only the progress of its lookups changes in `context`.

        Raises `LimitReached` if the lookups are too much work for one step or wait too long for the disk,
        `Corrupt` or `Unavailable` if one fails, and `AccessDenied` if the user's quota is used up.
        """
        request, view, is_costly = context.request, pending.view, context is self._large.costly
        scan: TimerScan | None = None
        # A plain append makes three lookups at most, so the time limit of the run is enough.
        is_paced = len(request.parts) != 1 or options_of(request) != NO_OPTIONS or self._store.has_deletions
        view.lookups.limit = 0 if is_costly else view.lookups.work + STEP_WORK
        if is_paced:
            view.pacer.begin(context.progress, uses_threads=False)
            context.progress = None
        try:
            if is_costly or may_change_timers(request):
                decision, scan = self._decide_with_scan(pending, context, checked)
            else:
                decision = decide(request, checked, view, may_skip=True, checked_to=context.checked_to)
            if isinstance(decision, NewAppend):
                return self._accepted(decision, request, context, view)
            if isinstance(decision, Unfinished):
                return Searching(checked, max(context.checked_to, decision.checked_to), scan)
            if request.keeps_ids and isinstance(decision, ExpectationFailed):
                _mention_kept_ids(decision.error, view)
            return decision
        except Interrupted as interrupted:
            context.progress = interrupted.progress
            raise LimitReached from None
        finally:
            view.lookups.limit = 0
            if is_paced:
                view.pacer.end()

    def _decide_with_scan(
        self, pending: PendingAppends, context: AppendContext, checked: list[CheckedEvents]
    ) -> tuple[Decision, TimerScan]:
        """The decision, and the scan with which to continue if it is `Unfinished`."""
        request = context.request
        now_us = self._clock.start_of_delays(self._replica, pending, request)
        room = self._policy.limits.append_bytes_max
        preparation = self._large.preparation_of(context)
        if preparation is not None:
            return preparation.decision(now_us), preparation.scan
        scan = context.timer_scan or TimerScan()
        decision: Decision = decide(
            request, checked, pending.view, may_skip=True, checked_to=context.checked_to
        )
        if may_change_timers(request):
            decision = with_timers(request, decision, pending.view, now_us, room, scan)
        context.timer_scan = None  # not earlier: after `LimitReached`, the preparation continues the scan
        return decision, scan

    def _accepted(
        self, new: NewAppend, request: AppendRequest, context: AppendContext, view: LogView
    ) -> Verdict:
        """Apply the policy to an append that the log accepts, and find the versions that it skips."""
        if self._quotas.exceeded and (error := self._quotas.refusal(request, new.append, view)):
            return ExpectationFailed(error, 0)  # a newer leader may have stored an earlier attempt
        if context.user and (bytes_max := self._policy.tag_bytes_of(context.user)) is not None:
            new = charge_quota(new, context.user, bytes_max, view, request)
        skipped: list[NewAppend] | None = None
        if new.append.marks:
            prepared = self._large.preparation_of(context)
            skipped = skipped_versions(request, view) if prepared is None else prepared.skipped(request)
        for part in new.append.parts:
            if part.first_version == 1 and part.stream in DOT_SEGMENTS and not self._policy.allows_reserved:
                return dot_segment_refused(part.stream)
            if USUAL in part.stream:
                self._policy.snapshots.note(part.stream, part.last_version)
        return Skipping(new, skipped) if skipped else new


def _mention_kept_ids(error: AllsourceError, view: LogView) -> None:
    """Say in a version conflict that its stream began with an append that keeps its ids."""
    if isinstance(error, WrongExpectedVersion) and view.began_with_kept_ids(error.details["stream"]):
        error.details["keeps_ids"] = True
