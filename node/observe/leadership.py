"""Merges the leadership changes of many partitions into one log line.

A start or a failover moves a third of all partitions within milliseconds, and one line for each would flood
the log. A change therefore waits briefly for others in the same direction. A change in the other direction
flushes the pending line at once, so the lines stay in order.
"""

from collections.abc import Callable
from typing import Protocol

from allsource.storage.model.printable import pluralize

WINDOW_S = 0.1
"""How long the first of several changes waits for the others."""


class _LogFunction(Protocol):
    def __call__(self, event: str, /, *, partitions: list[int], terms: str) -> object: ...


class LeadershipLog:
    """Batches leadership changes. `say` writes a log line; `later` schedules a callback in seconds."""

    def __init__(self, say: _LogFunction, later: Callable[[float, Callable[[], None]], object]) -> None:
        self._say = say
        self._later = later
        self._gained = True
        self._terms: dict[int, int] = {}
        """The partitions not yet logged, with their terms."""
        self._timers = 0

    def changed(self, partition: int, term: int, *, gained: bool) -> None:
        """Note that this node gained or lost the leadership of a partition."""
        if gained != self._gained:
            self.tell()
        self._gained = gained
        if not self._terms:
            self._timers += 1
            self._later(WINDOW_S, self._window_is_over)
        self._terms[partition] = term

    def _window_is_over(self) -> None:
        self._timers -= 1
        if not self._timers:  # else the window of newer changes is still open
            self.tell()

    def tell(self) -> None:
        """Log the pending changes now, if there are any."""
        if not self._terms:
            return
        terms, self._terms = self._terms, {}
        lowest, highest = min(terms.values()), max(terms.values())
        what = "leads" if self._gained else "no longer leads"
        self._say(
            f"{what} {pluralize(len(terms), 'partition')}",
            partitions=sorted(terms),
            terms=str(lowest) if lowest == highest else f"{lowest}-{highest}",
        )
