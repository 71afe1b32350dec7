"""Rate-limited log lines about HTTP clients.

Anyone who can reach the port controls how often errors occur and what they contain. A line therefore has a
few short fields and never a body, a header or a traceback. Each kind of line is written at most once per
`QUIET_S`, with the number of suppressed lines. Rendering a line takes microseconds.
"""

import logging
import time
import traceback
from collections.abc import Callable
from pathlib import PurePath

import structlog
from structlog.typing import FilteringBoundLogger

from allsource.node.observe.log_backoff import Throttle

QUIET_S = 10.0
"""Seconds between two lines of one kind: a flood of bad requests is 360 lines in an hour."""

_REASON_MAX = 200
_FRAMES_MAX = 3


class ClientErrorLog:
    """A log that writes each kind of line at most once per `QUIET_S`. `clock` returns monotonic seconds."""

    def __init__(self, log: FilteringBoundLogger, clock: Callable[[], float] = time.monotonic) -> None:
        self._log = log
        self._throttle = Throttle(QUIET_S, clock)

    def client(self, event: str, **fields: object) -> None:
        """Log a client's misbehaviour. `event` must be one of a few fixed strings."""
        if times := self._throttle.count(event):
            self._log.warning(event, **fields, **_suppressed(times))

    def defect(self, event: str, error: BaseException, **fields: object) -> None:
        """Log an unexpected exception with its type and location, but no values of variables."""
        if times := self._throttle.count(event):
            self._log.error(
                event,
                error=type(error).__name__,
                reason=str(error)[:_REASON_MAX],
                where=_where(error),
                **fields,
                **_suppressed(times),
            )


def _suppressed(times: int) -> dict[str, int]:
    return {"more_since_the_last_line": times - 1} if times > 1 else {}


def _where(error: BaseException) -> str:
    """`file.py:12 in function`, innermost first."""
    frames = traceback.extract_tb(error.__traceback__)[-_FRAMES_MAX:]
    return " < ".join(f"{PurePath(f.filename).name}:{f.lineno} in {f.name}" for f in reversed(frames))


class _Handler(logging.Handler):
    """Receives aiohttp's log records. They hold the request's repr and a traceback, both of which a client
    can make long."""

    def __init__(self, error_log: ClientErrorLog) -> None:
        super().__init__()
        self._error_log = error_log

    def emit(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info else None
        if error is None:
            self._error_log.client("HTTP: a connection failed")
        else:
            self._error_log.defect("HTTP: a connection failed", error)


def aiohttp_logger(error_log: ClientErrorLog) -> logging.Logger:
    """A standalone logger for aiohttp that writes only to the `ClientErrorLog`."""
    logger = logging.Logger("allsource.http", logging.WARNING)
    logger.addHandler(_Handler(error_log))
    return logger


def default_error_log() -> ClientErrorLog:
    """A `ClientErrorLog` that writes to the process's log."""
    return ClientErrorLog(structlog.get_logger("allsource.http"))
