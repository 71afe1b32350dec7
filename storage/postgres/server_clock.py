"""Bounds a process's clock by the server's, as the median of a cluster bounds a leader's.

The timestamps of a partition never decrease, so one event from a fast clock would postdate all later ones.
Retention by such a clock would delete events early.
"""

import logging
from collections.abc import Awaitable, Callable
from time import monotonic

from allsource.storage.model.clock import AHEAD_MAX_US

MEASURE_EVERY_S = 60.0

_log = logging.getLogger("allsource.clock")


class ServerClock:
    """Extrapolates the server's time from its last response, so that an append needs no extra statement."""

    def __init__(self, ask_us: Callable[[], Awaitable[int]]) -> None:
        self._ask_us = ask_us
        self._measured_us, self._measured_at = 0, 0.0
        self._reported: set[str] = set()

    def set(self, server_us: int) -> None:
        """Note the time in a response that has just arrived."""
        self._measured_us, self._measured_at = server_us, monotonic()

    def bounded(self, time_us: int) -> int:
        """The time, or the server's if the time is more than `AHEAD_MAX_US` ahead of that."""
        server_us = self._measured_us + int((monotonic() - self._measured_at) * 1e6)
        return time_us if time_us <= server_us + AHEAD_MAX_US else server_us

    async def verify(self, time_us: int, what: str) -> int:
        """Like `bounded`, but ask the server before replacing the time: its clock may have stepped, or this
        machine may have been suspended. `what` names the time in a warning."""
        if self.bounded(time_us) < time_us or monotonic() - self._measured_at > MEASURE_EVERY_S:
            self.set(await self._ask_us())
        bounded_us = self.bounded(time_us)
        if bounded_us < time_us and what not in self._reported:
            self._reported.add(what)
            _log.warning(
                "%s is %.0f s ahead of the database server, so new events get the server's time. Check the"
                " clocks",
                *(what, (time_us - bounded_us) / 1e6),
            )
        return bounded_us
