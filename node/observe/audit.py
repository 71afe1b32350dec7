"""Logs administrative actions and rejected credentials.

Each is a log line with the event `audit` and the keys `who`, `address`, `what` and `result`. Actions are
rare, so each gets a line. An attacker controls how often credentials are rejected, so each address gets at
most one line per `QUIET_S`, with a count.

Every logged record is also passed to `keep`, which appends it to the stream `$audit` (`node.audit`).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import NamedTuple

import structlog
from structlog.typing import FilteringBoundLogger

QUIET_S = 10.0
ADDRESSES_MAX = 256
"""Addresses that are tracked separately. All further ones share one line."""
OTHERS = "(others)"
NOBODY = "(nobody)"
"""The actor when the caller is not authenticated."""

DONE, FAILED, TURNED_AWAY = KINDS = ("ActDone", "ActFailed", "TurnedAway")
"""The event types of audit records."""


class _LastLogged(NamedTuple):
    """When an address was last logged, and how often it was rejected since."""

    at_s: float
    times: int


Keep = Callable[[str, Mapping[str, object]], None]
"""Takes one of `KINDS` and the record's fields. Must not block or raise."""


class Audit:
    """The audit log. `clock` returns monotonic seconds."""

    def __init__(
        self,
        log: FilteringBoundLogger,
        keep: Keep = lambda kind, facts: None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._log = log
        self._keep = keep
        self._clock = clock
        self._last_logged: dict[str, _LastLogged] = {}

    def acted(self, who: str, address: str, what: str, result: str, **facts: object) -> None:
        """Record an administrative action or an attempt at one. `result` is `done` or the failure."""
        told = {"who": who or NOBODY, "address": address, "what": what, "result": result, **facts}
        self._log.info("audit", **told)
        self._keep(DONE if result == "done" else FAILED, told)

    def on_rejected(self, who: str, address: str, what: str, result: str) -> None:
        """Record a wrong or missing credential, or a denied request that a program keeps repeating.

        `who` is the name that the caller claims.
        """
        now = self._clock()
        if address not in self._last_logged and not self._has_room(now):
            address = OTHERS
        at_s, times = self._last_logged.get(address, _LastLogged(now - QUIET_S, 0))
        times += 1
        if now - at_s >= QUIET_S:
            told = {
                "who": who or NOBODY,
                "address": address,
                "what": what,
                "result": result,
                "times": times,
            }
            self._log.warning("audit", **told)
            self._keep(TURNED_AWAY, told)
            at_s, times = now, 0
        self._last_logged[address] = _LastLogged(at_s, times)

    def _has_room(self, now: float) -> bool:
        if len(self._last_logged) >= ADDRESSES_MAX:
            self._last_logged = {
                address: told
                for address, told in self._last_logged.items()
                if now - told.at_s < QUIET_S or address == OTHERS
            }
        return len(self._last_logged) < ADDRESSES_MAX


def default_audit() -> Audit:
    """An `Audit` that writes to the process's log."""
    return Audit(structlog.get_logger("allsource.audit"))
