"""Tracks the gapless prefix of handled events when they finish out of order."""

from __future__ import annotations


class Progress:
    """The handled positions of one partition. Every event up to `position` is handled or filtered out."""

    def __init__(self, position: int) -> None:
        self._reached = position
        self._open: dict[int, None] = {}
        """The positions in progress, in order."""

    @property
    def position(self) -> int:
        """The position after which a successor may resume."""
        return next(iter(self._open)) - 1 if self._open else self._reached

    @property
    def is_idle(self) -> bool:
        """Whether no event is in progress."""
        return not self._open

    def begin(self, position: int) -> None:
        """Record that an event is in progress. Events start in order."""
        self._open[position] = None
        self._reached = position

    def done(self, position: int) -> None:
        """Record that an event is handled."""
        del self._open[position]

    def reach(self, position: int) -> None:
        """Record that there are no other events to handle up to this position."""
        self._reached = max(self._reached, position)
