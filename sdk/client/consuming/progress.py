"""Up to where everything is handled, though events end in another order than they began."""

from __future__ import annotations


class Progress:
    """Positions of one partition. `position`: everything up to it is handled, or was not asked for."""

    def __init__(self, position: int) -> None:
        self._reached = position
        self._open: dict[int, None] = {}
        """Positions that were begun and are not done, in order."""

    @property
    def position(self) -> int:
        """Where a successor may go on behind."""
        return next(iter(self._open)) - 1 if self._open else self._reached

    @property
    def is_idle(self) -> bool:
        """Whether all that was begun is done."""
        return not self._open

    def begin(self, position: int) -> None:
        """An event is going to be handled. They begin in order."""
        self._open[position] = None
        self._reached = position

    def done(self, position: int) -> None:
        """It is handled, for good."""
        del self._open[position]

    def reach(self, position: int) -> None:
        """Up to here there is nothing but what was begun."""
        self._reached = max(self._reached, position)
