"""Decides which timer changes of a handler's append are made, and which only repeat an earlier delivery
(rule 124).

The append's *cause* is the event or batch being handled. For each timer name, the stream's record has a
`Row` with the causes of this consumer's last changes. Comparing them gives an `Action`: make the change,
skip it, or *divide* the batch, so that the handler gets its events singly. Two cases complicate that:

- A redelivered change can end a timer that a later event has set. That timer is then *owed*, and is set
  again when the later event is redelivered.
- A failed batch may have handled only some events. Its cancellations are counted, and each event that
  repeats one *claims* it. The last claim shows how far the batch got.
"""

from __future__ import annotations

from collections.abc import Collection

from allsource.storage.model.timer_state.timer_causes import (
    Action,
    Current,
    Row,
    cancellation_by_others,
    row_in,
    setting_by_others,
)
from allsource.storage.model.timer_state.timer_history import HistoryRow
from allsource.storage.model.timer_state.timer_records import (
    StreamTimers,
    digest_of,
    history_row_of,
    identity_of,
    inherited_among,
    key_of,
    may_have_forgotten,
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
        """The names of the `new` timers that repeat one from a record without a history of past timers."""
        self._timers, self._has_events = timers, has_events
        self._consumer, self._cause = cause.consumer, stamp_of(cause)
        self._is_stored = cause.is_stored
        """Whether an earlier delivery has stored all events of the append."""
        self._may_repeat = cause.is_partial or not has_events
        """False if all events of the append are new, which proves that its changes are too."""
        self._may_be_forgotten = may_have_forgotten(timers) and not has_events
        """Whether the stream's bounded history may have lost an earlier delivery of this append."""
        self._pending, self._fired = {timer.name for timer in timers.pending}, set(timers.fired)
        self.cancelled: list[str] = []
        self.new: list[SetTimer] = []
        self.rows: list[Row] = []

    def _state(self, name: str) -> tuple[Row, Current]:
        """The consumer's row for a name, and the name's newest timer."""
        key = key_of(name)
        current = Current(identity_of(self._timers, key), name in self._pending, key in self._fired)
        return row_in(self._timers.causes, self._consumer, key), current

    def set(self, timer: SetTimer, *, cancels: bool) -> bool:
        """Plan a timer that the stream does not remember. With `cancels`, the append first cancels that
        name. Returns False if the batch must be divided."""
        row, current = self._state(timer.name)
        digest = digest_of(history_row_of(timer))
        if not self._has_events:
            # The last batch began with this timer, so the handler is repeating that batch.
            if digest == row.first_timer:
                self.rows.append(row._replace(is_repeating=True))
                return True
            action = row.setting(self._cause, current, may_be_forgotten=self._may_be_forgotten)
            if action is Action.MAKE and self._may_be_forgotten and not self._cause.is_parked:
                action = setting_by_others(self._timers.causes, row, self._cause)
            if action is not Action.MAKE:
                return action is Action.SKIP
        # Skip the cancellation if it may be a repetition that precedes the consumer's current timer.
        if cancels and not (self._may_repeat and row.is_before(self._cause, current)):
            self.cancelled.append(timer.name)
        self.new.append(timer)
        self.rows.append(row.after_change(self._cause, current, digest))
        return True

    def repeat(self, timer: SetTimer) -> bool:
        """Plan a timer that an earlier delivery has set. It is set again only if it is owed. Returns
        whether a timer or a row changes."""
        row, current = self._state(timer.name)
        history_row = history_row_of(timer)
        digests = [digest_of(history_row)]
        if timer.name in self._inherited:  # the history has only its name
            digests.append(digest_of(HistoryRow(history_row.name_key)))
        if (owed := row.owed(self._cause, digests, current)) is None:
            # The redelivery has set a timer for an earlier event, which this one would have replaced.
            if current.digest not in digests and row.outdates(self._cause, current):
                self.cancelled.append(timer.name)
                self.rows.append(row.after_change(self._cause, current, digests[0]))
                return True
            if (seen := row.seen_again(self._cause, digests, current)) != row:
                self.rows.append(seen)
            return seen != row
        if not owed.has_fired:
            self.new.append(timer)
        elif current.is_pending and current.digest == row.timer:  # the fired timer has replaced this one
            self.cancelled.append(timer.name)
        # The timer is no longer owed (`settled`), and no later redelivered event replaces it
        # (`is_interim`).
        row = row.settled(owed).after_change(self._cause, current, digests[0])
        self.rows.append(row._replace(is_interim=False))
        return True

    def cancel(self, name: str, *, is_known: bool) -> bool:
        """Plan a cancellation. `is_known` says that the stream remembers the whole append. Returns False if
        the batch must be divided."""
        row, current = self._state(name)
        claims = self._claims(row, is_known=is_known)
        if claims and self._cause.is_batch:
            return False
        action = Action.MAKE
        is_superseded = self._may_be_forgotten and row.supersedes(self._cause)
        if is_superseded or (is_known and not self.follows_own_timer(name)):
            action = Action.SKIP
        elif self._may_repeat:
            action = row.cancellation(self._cause, current, has_events=self._has_events)
            # The group may have made it under another row, as before an import.
            if action is not Action.SKIP and self._may_end_other(row, current):
                by_others = cancellation_by_others(self._timers.causes, row, self._cause)
                if by_others is Action.SKIP or (by_others is Action.DIVIDE and current.exists):
                    action = by_others
        # Update the row. Even a skipped cancellation can show how far a batch got.
        updated = row.seen_stored(self._cause) if self._is_stored else row
        if action is Action.MAKE:
            self.cancelled.append(name)
            updated = row.after_change(self._cause, current)
        if claims:
            updated = updated.after_claim(self._cause)
        elif not (is_known or self._has_events) and updated.cancelled != row.cancelled:
            # A batch counts each new cancellation, so that its events can claim them if it fails.
            updated = updated.counting(self._cause)
        if action is Action.MAKE or updated != row:
            self.rows.append(updated)
        return action is not Action.DIVIDE

    def is_behind(self, name: str) -> bool:
        """Whether the record must change for a repeated cancellation, although the stream remembers its
        append: the repetition ends the consumer's own timer, or shows how far a batch got."""
        row = self._state(name)[0]
        if self.follows_own_timer(name) or self._claims(row, is_known=True):
            return True
        return self._is_stored and row.seen_stored(self._cause) != row

    def _claims(self, row: Row, *, is_known: bool) -> bool:
        """Whether this cancellation claims one of a failed batch's cancellations. An append with events
        never does, because its event ids already show whether it is a repetition."""
        return not (self._has_events or self._is_stored) and row.claims(self._cause, is_known=is_known)

    def _may_end_other(self, row: Row, current: Current) -> bool:
        """Whether a cancellation without events must be checked against the group's other rows: the timer
        is not one that this consumer has set earlier. A missing timer counts too, because a needless new
        row could evict a needed one."""
        return not (self._has_events or (current.exists and row.may_end_own(self._cause, current)))

    def follows_own_timer(self, name: str) -> bool:
        """Whether the name has a pending timer that the consumer may have set before this append."""
        row, current = self._state(name)
        # A cancellation in an append with events may have left no row. So for a stored append, a row
        # without a cancellation does not show that this one is the first.
        follows = row.ends_own if self._is_stored else row.may_be_after
        return current.is_pending and follows(self._cause, current)

    def is_in_doubt(self, name: str, *, is_repeated: bool, is_new_timer: bool | None) -> bool:
        """Whether a batch must be divided, because this change may belong either to a redelivered event or
        to a new one. With `is_repeated`, some events of the append are stored. `is_new_timer` says whether
        the timer to set is new to the stream, and is None for a cancellation."""
        row, current = self._state(name)
        has_effect = current.exists if is_new_timer is None else is_new_timer
        return (is_repeated and has_effect) or row.is_straddled_by(self._cause)
