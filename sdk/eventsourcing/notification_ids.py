"""Notification ids that a restore or a forced recovery never reuses.

A follower stores its position as a plain integer, so the id itself must name its history. An id is the
event's tag number until the first restore. After each restore, ids continue in a higher range::

    id = restores * 10**16 + history % 10**5 * 10**11 + tag number

The library only requires that ids ascend. A tracking id is valid if its range is one of this store's, and
reaches its number. A new store starts at 1, as the library expects, so its founding has no range. Nor has a
fork without a recorded cause, because followers already track the plain numbers after it.
"""

from typing import NamedTuple

from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.cleanup.followers import TAG_NUMBERS
from allsource.storage.model.errors import HistoryChanged
from allsource.storage.model.history import CONTINUED, Lineage

_HISTORIES = 10**5
_RANGES_MAX = 2**63 // (_HISTORIES * TAG_NUMBERS)
"""No more fit into 64 bits. The last range then continues through later forks."""


class _Range(NamedTuple):
    """The tag numbers above `after` and up to `last` have the ids `base + number`."""

    base: int
    after: int
    last: int


class NotificationIds:
    """Converts between the tag numbers and the notification ids of one application."""

    def __init__(self, tag: str, lineage: Lineage = ()) -> None:
        """`lineage`: the tag's."""
        self.lineage = lineage
        self._tag = tag
        self._ranges = [_Range(0, 0, NUMBER_MAX)]
        for fork in lineage:
            if fork.cause == CONTINUED and len(self._ranges) < _RANGES_MAX:
                base = (len(self._ranges) * _HISTORIES + fork.history % _HISTORIES) * TAG_NUMBERS
                self._ranges = [span._replace(last=min(span.last, fork.after)) for span in self._ranges]
                self._ranges.append(_Range(base, fork.after, NUMBER_MAX))

    def id_of(self, number: int) -> int:
        """The id of the event with this tag number."""
        return number + next(span.base for span in reversed(self._ranges) if span.after < number)

    def last_number(self, up_to_id: int) -> int:
        """The highest tag number whose id is at most this one; 0 if there is none."""
        reached = [span for span in self._ranges if span.base <= up_to_id]
        return max((min(span.last, max(span.after, up_to_id - span.base)) for span in reached), default=0)

    def tracked_number(self, tracking_id: int) -> int:
        """The tag number after which a follower with this id continues. Raises `HistoryChanged` if the
        follower has processed an event that this store does not have."""
        number = tracking_id % TAG_NUMBERS
        issuing = next((span for span in self._ranges if span.base == tracking_id - number), None)
        if issuing is None:
            raise self.rejection(tracking_id, "belongs to another store, or to another restore of this one")
        if number > issuing.last:
            resumed = self.id_of(issuing.last + 1) - 1
            raise self.rejection(
                tracking_id,
                "was lost in a restore or a forced recovery",
                f"; or, to keep what the lost events caused, record the tracking id {resumed}",
            )
        return self.last_number(tracking_id)

    def rejection(self, tracking_id: int, reason: str, alternative: str = "") -> HistoryChanged:
        """The error for a tracking id that this store does not have."""
        return HistoryChanged(
            f"notification {tracking_id} of {self._tag} {reason}. Rebuild the follower or view from the"
            f" beginning{alternative}"
        )
