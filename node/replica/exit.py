"""Ends the process at once when continuing would do harm.

The exit must happen even if writing the last log line fails (rule 31).
"""

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from structlog.typing import FilteringBoundLogger

from allsource.storage.model.errors import (
    Corrupt,
    DirectoryInUse,
    DiskFull,
    DiskRanFull,
    ForeignDirectory,
    Overloaded,
    StorageFault,
    Unavailable,
)

EXIT_UNAVAILABLE = 69
"""An address cannot be bound, or the PostgreSQL server is unavailable (EX_UNAVAILABLE)."""
EXIT_BROKEN = 70
"""The node found its own state inconsistent (EX_SOFTWARE)."""
EXIT_STORAGE = 73
"""The data directory cannot be used as it is (EX_CANTCREAT)."""
EXIT_SYNC_FAILED = 74
"""A sync failed (EX_IOERR)."""
EXIT_DAMAGED = 75
"""The database found corruption while running (EX_TEMPFAIL). The next start locates and isolates it."""
EXIT_LEFT = 77
"""The cluster has removed the node (EX_NOPERM)."""
NOT_AGAIN = (EXIT_SYNC_FAILED, EXIT_LEFT)
"""Statuses after which a supervisor must not restart the node, because an operator has to act first."""

_sync_failure_recorders: list[Callable[[BaseException], None]] = []
"""They belong to the process, like its exit."""
_recording = threading.RLock()
"""Held while they run. A failed sync also fails other threads, whose exit must not come first."""


def end_process(status: int, report: Callable[[], object]) -> None:
    """Call `report`, and exit with `status` even if it raises. Does not return, except in tests."""
    try:
        with suppress(Exception):
            report()
    finally:
        with _recording:
            os._exit(status)


def is_temporary(error: BaseException) -> bool:
    """Whether a storage error has a cause that passes, so that a supervisor should restart the node."""
    return any(
        type(cause) in (Unavailable, Overloaded)
        or (isinstance(cause, StorageFault) and bool(cause.details.get("temporary")))
        for cause in (error, error.__cause__)
    )


def end_for_failed_sync(log: FilteringBoundLogger, error: BaseException) -> None:
    """Exit after a failed sync, which is never retried (rule 16)."""
    if not _exit_if_resource_failed(log, error):
        with _recording:
            for record in _sync_failure_recorders:
                with suppress(Exception):
                    record(error)
        end_process(
            EXIT_SYNC_FAILED,
            lambda: log.critical(
                "the disk failed to sync; exiting, because recent writes may not be stored. Check the "
                "disk before you start the node again",
                error=repr(error),
            ),
        )


@contextmanager
def recording_failed_syncs(record: Callable[[BaseException], None]) -> Iterator[None]:
    """Call `record` before the exit, if a sync fails during the block."""
    _sync_failure_recorders.append(record)
    try:
        yield
    finally:
        _sync_failure_recorders.remove(record)


@contextmanager
def ending_on_failure(log: FilteringBoundLogger) -> Iterator[None]:
    """Treat any error of the block, which writes and syncs, as a failed sync."""
    try:
        yield
    except Exception as error:
        end_for_failed_sync(log, error)
        raise


def end_for_broken_state(log: FilteringBoundLogger, error: Exception) -> None:
    """Exit after a failed assertion or a storage failure."""
    if _exit_if_resource_failed(log, error):
        return
    if isinstance(error, Corrupt):
        end_process(
            EXIT_DAMAGED,
            lambda: log.critical(
                "the database found damage and accepts no more writes; exiting. Start the node again: it "
                "will check its data, and continue without the damaged partitions",
                found=error.message,
            ),
        )
    else:
        end_process(
            EXIT_BROKEN,
            lambda: log.critical(
                "this node's state is inconsistent; exiting to prevent harm. Check its data with "
                "`allsource verify`. The other nodes continue without it",
                exc_info=error,
            ),
        )


def _exit_if_resource_failed(log: FilteringBoundLogger, error: BaseException) -> bool:
    """Exit if the error is a full disk, or a PostgreSQL server that is unavailable or no longer has this
    node's data, and otherwise return False. The next start finds out whether the interrupted write was
    stored."""
    if isinstance(error, DiskRanFull | DiskFull):
        why = error.message
        end_process(EXIT_STORAGE, lambda: log.critical("the disk is full; exiting", reason=why))
    elif is_temporary(error) or isinstance(error.__cause__, Unavailable):
        end_process(
            EXIT_UNAVAILABLE,
            lambda: log.critical(
                "the PostgreSQL server is unavailable; exiting. Start the node again "
                "once the server is available",
                reason=str(error),
            ),
        )
    elif any(isinstance(cause, DirectoryInUse | ForeignDirectory) for cause in (error, error.__cause__)):
        end_process(
            EXIT_STORAGE,
            lambda: log.critical("this node's PostgreSQL schema has changed; exiting", reason=str(error)),
        )
    else:
        return False
    return True
