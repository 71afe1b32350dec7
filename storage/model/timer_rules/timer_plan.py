"""Decides which timer changes of a handler's append are made, and which only repeat an earlier delivery
(rule 124).

Suppose that event 1 cancels a timer, and event 2 sets it again. If event 1 is redelivered, its cancellation
must not end the new timer.

The append's *cause* is the event or batch being handled. For each timer name, the stream's record has a
`Row` with the causes of this consumer's last changes. Comparing them gives an `Action`: make the change,
skip it, or *divide* the batch, so that the handler gets its events singly. Two cases complicate that:

- A redelivered change can end a timer that a later event has set. That timer is then *owed*, and is set
  again when the later event is redelivered.
- A failed batch may have handled only some events. Its cancellations are counted, and each event that
  repeats one *claims* it. The last claim shows how far the batch got.
"""

from collections.abc import Collection

from allsource.storage.model.timer_state.past_timers import identity_of, inherited_among, may_have_forgotten
from allsource.storage.model.timer_state.timer_causes import Action, Current, HandlerChange, Row, row_in
from allsource.storage.model.timer_state.timer_history import HistoryRow
from allsource.storage.model.timer_state.timer_reaches import cancellation_by_others, setting_by_others
from allsource.storage.model.timer_state.timer_records import (
    StreamTimers,
    digest_of,
    history_row_of,
    key_of,
)
from allsource.storage.model.timer_state.timer_stamps import stamp_of
from allsource.storage.model.timers import Cause, SetTimer


class Plan:
    """The plan for one stream. Call `set`, `repeat` or `cancel` for each change, and then read `cancelled`,
    `new` and the updated `rows`."""

    def __init__(
        self, timers: StreamTimers, cause: Cause, new: Collection[SetTimer], *, has_events: bool
    ) -> None:
        """`new` has all timers that the append sets in the stream. `has_events` says whether it appends
        events too."""
        self._inherited = set(inherited_among(timers, new))
        """The names of the `new` timers that repeat one from a record without a history."""
        self._timers, self._has_events = timers, has_events
        self._consumer, self._stamp = cause.consumer, stamp_of(cause)
        self._is_stored = cause.is_stored
        """Whether an earlier delivery has stored all events of the append."""
        self._may_repeat = cause.is_partial or not has_events
        """False if all events of the append are new, which proves that its changes are too. A partial
        append is one from which the client has left out events that were already stored."""
        self._may_be_forgotten = may_have_forgotten(timers) and not has_events
        """Whether the stream's bounded history may have lost an earlier delivery of this append."""
        self._pending, self._fired = {timer.name for timer in timers.pending}, set(timers.fired)
        self.cancelled: list[str] = []
        self.new: list[SetTimer] = []
        self.rows: list[Row] = []

    def change_of(self, name: str) -> HandlerChange:
        key = key_of(name)
        current = Current(identity_of(self._timers, key), name in self._pending, key in self._fired)
        return HandlerChange(self._stamp, row_in(self._timers.causes, self._consumer, key), current)

    def set(self, timer: SetTimer, *, cancels: bool) -> bool:
        """Plan a timer that the stream does not remember. With `cancels`, the append first cancels that
        name. Returns False if the batch must be divided."""
        change = self.change_of(timer.name)
        digest = digest_of(history_row_of(timer))
        if not self._has_events:
            # The last batch began with this timer, so the handler is repeating that batch.
            if digest == change.row.first_timer:
                self.rows.append(change.row._replace(is_repeating=True))
                return True
            action = change.action_for_new_timer(may_be_forgotten=self._may_be_forgotten)
            if action is Action.MAKE and self._may_be_forgotten and not self._stamp.is_parked:
                action = setting_by_others(self._timers.causes, change.row, self._stamp)
            if action is not Action.MAKE:
                return action is Action.SKIP
        if cancels and not (self._may_repeat and change.may_precede_own_timer()):
            self.cancelled.append(timer.name)
        self.new.append(timer)
        self.rows.append(change.row_after_setting(digest))
        return True

    def repeat(self, timer: SetTimer) -> bool:
        """Plan a timer that an earlier delivery has set. It is set again only if it is owed. Returns
        whether a timer or a row changes."""
        change = self.change_of(timer.name)
        history_row = history_row_of(timer)
        digest = digest_of(history_row)
        digests = [digest]
        if timer.name in self._inherited:  # the history has only its name
            digests.append(digest_of(HistoryRow(history_row.name_key)))
        if (owed := change.owed_timer(digests)) is not None:
            if not owed.has_fired:
                self.new.append(timer)
            elif change.current.is_pending and change.finds_own_timer():
                self.cancelled.append(timer.name)  # the fired timer would have replaced the pending one
            row = change._replace(row=change.row.without_owed(owed)).row_after_setting(digest)
            self.rows.append(row._replace(is_interim=False))  # no later redelivered event replaces it
        elif change.current.digest not in digests and change.replaces_interim_timer():
            # An interim timer was set during the redelivery, and a later redelivered event may replace it.
            self.cancelled.append(timer.name)
            self.rows.append(change.row_after_setting(digest))
        elif (row := change.row_after_repeated_timer(digests)) != change.row:
            self.rows.append(row)
        else:
            return False
        return True

    def cancel(self, name: str, *, is_known: bool) -> bool:
        """Plan a cancellation. `is_known` says that the stream remembers the whole append. Returns False if
        the batch must be divided."""
        change = self.change_of(name)
        claims = self._claims(change, is_known=is_known)
        if claims and self._stamp.is_batch:
            return False
        action, row = self._action_for_cancellation(change, is_known=is_known), change.row
        if action is Action.MAKE:
            self.cancelled.append(name)
            row = change.row_after_cancelling()
        elif self._is_stored:  # even a skipped cancellation can show how far a batch got
            row = change.row_after_stored_cancellation()
        if claims:
            row = row.after_claim(self._stamp)
        elif not (is_known or self._has_events) and row.cancelled != change.row.cancelled:
            # A batch counts each new cancellation, so that its events can claim them if it fails.
            row = row.after_batch_cancellation(self._stamp)
        if action is Action.MAKE or row != change.row:
            self.rows.append(row)
        return action is not Action.DIVIDE

    def _action_for_cancellation(self, change: HandlerChange, *, is_known: bool) -> Action:
        if self._may_be_forgotten and change.is_superseded():
            return Action.SKIP
        if is_known and not self._ends_own_timer(change):
            return Action.SKIP
        if not self._may_repeat:
            return Action.MAKE
        action = change.action_for_cancellation(has_events=self._has_events)
        has_timer = change.current.exists
        if action is Action.SKIP or self._has_events or (has_timer and change.may_follow_own_timer()):
            return action
        # The group may have made it as another consumer, as before an import. That matters even without a
        # timer, because a needless new row could evict a needed one.
        by_others = cancellation_by_others(self._timers.causes, change.row, self._stamp)
        overrides = by_others is Action.SKIP or (by_others is Action.DIVIDE and has_timer)
        return by_others if overrides else action

    def cancelling_again_has_effect(self, name: str) -> bool:
        """Whether the record must change for a repeated cancellation, although the stream remembers its
        append: the repetition ends the consumer's own timer, or shows how far a batch got."""
        change = self.change_of(name)
        if self._ends_own_timer(change) or self._claims(change, is_known=True):
            return True
        return self._is_stored and change.row_after_stored_cancellation() != change.row

    def _claims(self, change: HandlerChange, *, is_known: bool) -> bool:
        """Whether this cancellation claims one of a failed batch's cancellations. An append with events
        never does, because its event ids already show whether it is a repetition."""
        return not (self._has_events or self._is_stored) and change.claims(is_known=is_known)

    def _ends_own_timer(self, change: HandlerChange) -> bool:
        """Whether the name has a pending timer that the consumer may have set before this cancellation."""
        if not change.current.is_pending:
            return False
        # An append with events may have cancelled without leaving a row, so it can look like the first.
        is_first = not self._is_stored and change.is_first_cancellation_of_own_timer()
        return is_first or change.must_cancel_own_timer()
