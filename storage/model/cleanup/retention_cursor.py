"""Which streams of a partition can have exceeded a policy since its last round.

A stream exceeds `max_count` only by an append. It exceeds `max_age` or `max_bytes` only when that limit
passes one of its entries, and both move forward through the log, whose timestamps never decrease. A round
therefore needs only the streams in a few *spans* of the log, and those that were left *pending*.

A cursor states what the log shows, and never what a round has planned. A stream stays pending until a later
round sees its truncation, so a truncation that fails is planned again.
"""

from typing import NamedTuple

PENDING_MAX = 1000
"""The most streams that a cursor names. It stays before the entries of any further ones."""


class Extent(NamedTuple):
    """A stream's live, committed events."""

    first_index: int
    last_index: int
    is_too_long: bool
    """Whether they exceed `max_count`."""

    def index_in(self, spans: list[range]) -> int:
        """The one entry at which a scan of the spans reports the stream, however often it meets it."""
        return self.first_index if any(self.first_index in span for span in spans) else self.last_index


class Cursor(NamedTuple):
    """Three log indexes, each with a statement about all of the policy's streams that are not `pending`."""

    cleared: int = 0
    """No stream has a live event up to here."""
    aged: int = 0
    """No stream with live events ends up to here. It leads `cleared` by the delay of rule 108."""
    counted: int = 0
    """No stream that ends up to here exceeds `max_count`."""
    pending: tuple[str, ...] = ()

    def spans_to(self, goal: Cursor) -> list[range]:
        """The log indexes that lie between the two cursors, ascending and each once."""
        spans: list[range] = []
        covered = 0
        for old, new in sorted(zip(self[:3], goal[:3], strict=True)):
            if span := range(max(old, covered) + 1, new + 1):
                spans.append(span)
                covered = new
        return spans

    def before(self, extent: Extent) -> Cursor:
        """The furthest cursor, up to this one, whose statements hold for a stream."""
        return Cursor(
            min(self.cleared, extent.first_index - 1),
            min(self.aged, extent.last_index - 1),
            min(self.counted, extent.last_index - 1) if extent.is_too_long else self.counted,
        )


class NextCursor:
    """Derives a round's resulting cursor from its goal and the streams that it examines."""

    def __init__(self, goal: Cursor) -> None:
        self._reached = goal
        self._pending: dict[str, None] = {}

    def add(self, stream: str, extent: Extent) -> None:
        """Account for a stream that has live events."""
        allowed = self._reached.before(extent)
        if allowed == self._reached or stream in self._pending:
            return
        if len(self._pending) < PENDING_MAX:
            self._pending[stream] = None
        else:
            self._reached = allowed

    def result(self) -> Cursor:
        """The cursor, once all streams in the spans and all pending ones were examined."""
        return self._reached._replace(pending=tuple(self._pending))
