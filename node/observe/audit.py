"""Logs administrative actions and rejected credentials.

Each is a log line with the event `audit` and the keys `who`, `address`, `what` and `result`. Actions are
rare, so each gets a line. An attacker controls how often credentials are rejected, so each address gets at
most one line per `QUIET_S`, with a count.

Every logged record is also passed to `keep`, which appends it to the stream `$audit` (`node.audit`).
"""

import time
from collections.abc import Callable, Mapping

import structlog
from structlog.typing import FilteringBoundLogger

from allsource.node.observe.log_backoff import Throttle

QUIET_S = 10.0
ADDRESSES_MAX = 256
"""Addresses that are tracked separately. All further ones share one line."""
OTHERS = "(others)"
NOBODY = "(nobody)"
"""The actor when the caller is not authenticated."""

DONE, FAILED, TURNED_AWAY = KINDS = ("ActDone", "ActFailed", "TurnedAway")
"""The event types of audit records."""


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
        self._rejections = Throttle(QUIET_S, clock)

    def acted(self, who: str, address: str, what: str, result: str, **fields: object) -> None:
        """Record an administrative action or an attempt at one. `result` is `done` or the failure."""
        record = {"who": who or NOBODY, "address": address, "what": what, "result": result, **fields}
        self._log.info("audit", **record)
        self._keep(DONE if result == "done" else FAILED, record)

    def on_rejected(self, who: str, address: str, what: str, result: str) -> None:
        """Record a wrong or missing credential, or a denied request that a program keeps repeating.

        `who` is the name that the caller claims.
        """
        if address not in self._rejections.keys and not self._has_room():
            address = OTHERS
        if times := self._rejections.count(address):
            record = {
                "who": who or NOBODY,
                "address": address,
                "what": what,
                "result": result,
                "times": times,
            }
            self._log.warning("audit", **record)
            self._keep(TURNED_AWAY, record)

    def _has_room(self) -> bool:
        if len(self._rejections.keys) >= ADDRESSES_MAX:
            self._rejections.prune(keep=OTHERS)
        return len(self._rejections.keys) < ADDRESSES_MAX


def default_audit() -> Audit:
    """An `Audit` that writes to the process's log."""
    return Audit(structlog.get_logger("allsource.audit"))
