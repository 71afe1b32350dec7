"""Reporting of internal errors in a request, and of protocol violations by peers.

A bug that one request triggers must neither end the process nor flood the log. The caller gets `internal`,
and the log gets at most one line a second, with a count. This applies only to work without side effects:
parsing, validating and reading. Any other failure ends the process (rule 31).
"""

import traceback
from collections.abc import Callable

from structlog.typing import FilteringBoundLogger

from allsource.cluster.protocol.frames import ProtocolError
from allsource.node.observe.instruments import Instruments
from allsource.node.observe.log_backoff import Throttle
from allsource.storage.model.errors import AllsourceError

OnFault = Callable[[Exception], AllsourceError]
"""The type of `FaultLog.report`."""

EVERY_US = 1_000_000
VIOLATION_EVERY_US = 10_000_000
_SHOWN_CHARS = 200


class FaultLog:
    """Counts and logs internal errors. `now_us` is a monotonic clock in microseconds."""

    def __init__(
        self, log: FilteringBoundLogger, instruments: Instruments, now_us: Callable[[], int]
    ) -> None:
        self._log = log
        self._instruments = instruments
        self._throttle = Throttle(EVERY_US, now_us)

    def report(self, error: Exception) -> AllsourceError:
        """Count the error, log it subject to the rate limit, and return the error for the caller."""
        self._instruments.failed()
        if times := self._throttle.count():
            where = traceback.extract_tb(error.__traceback__)[-1:]
            self._log.error(
                "internal error in a request; this is a bug, please report it",
                error=f"{type(error).__name__}: {error}"[:_SHOWN_CHARS],
                where=[f"{frame.filename}:{frame.lineno}" for frame in where],
                times=times,
            )
        return AllsourceError("internal error; nothing was changed, and the node's log has the details")


class ProtocolViolations:
    """Counts and logs protocol violations by peers (RULES.md rule 38), at most one line per peer every ten
    seconds. The offending peer loses its connection."""

    def __init__(
        self, log: FilteringBoundLogger, instruments: Instruments, now_us: Callable[[], int]
    ) -> None:
        self._log = log
        self._instruments = instruments
        self._throttle = Throttle(VIOLATION_EVERY_US, now_us)

    def report(self, peer: str, error: ProtocolError) -> None:
        """Count the violation, and log it subject to the rate limit."""
        self._instruments.failed()
        if times := self._throttle.count(peer):
            self._log.error(
                "protocol violation by a peer; connection closed. Check whether the peer runs "
                "another version or uses a stale data directory, and whether the network alters its data",
                peer=peer,
                reason=str(error)[:_SHOWN_CHARS],
                times=times,
            )


def not_expected(error: Exception) -> AllsourceError:
    """An `OnFault` for tests and simulations, which raises the error."""
    raise error
