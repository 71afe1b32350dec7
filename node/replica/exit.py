"""How a process ends at once when going on would do harm.

What it says on its way must not be able to stop it: a log line that cannot be written raised once, and the
process that had to end lived on (rule 31).
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress

from structlog.typing import FilteringBoundLogger

from allsource.storage.model.errors import Corrupt, DiskFull, DiskRanFull, Unavailable

EXIT_UNAVAILABLE = 69
"""An address cannot be listened on, or the PostgreSQL server not be reached (EX_UNAVAILABLE)."""
EXIT_BROKEN = 70
"""The node found its own state wrong (EX_SOFTWARE)."""
EXIT_STORAGE = 73
"""The data directory cannot be used as it is (EX_CANTCREAT)."""
EXIT_SYNC_FAILED = 74
"""A sync failed (EX_IOERR)."""
EXIT_DAMAGED = 75
"""The database met damage as it ran (EX_TEMPFAIL): the next start finds out where, and does without."""
EXIT_LEFT = 77
"""The cluster has taken the node out (EX_NOPERM)."""
NOT_AGAIN = (EXIT_SYNC_FAILED, EXIT_LEFT)
"""Statuses after which no program should start the node again: a person is needed first."""


def end_process(status: int, say: Callable[[], object]) -> None:
    """End with this status, whatever becomes of `say`. Does not return (except in tests)."""
    try:
        with suppress(Exception):
            say()
    finally:
        os._exit(status)


def end_for_failed_sync(log: FilteringBoundLogger, error: BaseException) -> None:
    """A failed sync is never tried again (rule 16)."""
    if not _ends_for_want(log, error):
        end_process(
            EXIT_SYNC_FAILED,
            lambda: log.critical(
                "the disk failed to sync; this process ends at once, since nothing it holds can be trusted "
                "to be stored. Check the disk, then start the node again",
                error=repr(error),
            ),
        )


def end_for_broken_state(log: FilteringBoundLogger, error: Exception) -> None:
    """An assertion of ours failed, or the storage did."""
    if _ends_for_want(log, error):
        return
    if isinstance(error, Corrupt):
        end_process(
            EXIT_DAMAGED,
            lambda: log.critical(
                "this node ends at once: its database met damage and takes no write any more. Start it "
                "again: it then looks through all that it stores, and goes on without the partitions that "
                "are damaged",
                found=error.message,
            ),
        )
    else:
        end_process(
            EXIT_BROKEN,
            lambda: log.critical(
                "this node found its own state wrong and ends at once, before it does harm; `allsource "
                "verify` checks its data, and the others go on without it",
                exc_info=error,
            ),
        )


def _ends_for_want(log: FilteringBoundLogger, error: BaseException) -> bool:
    """End for want of room, or of the PostgreSQL server, if that is what failed. What the storage had begun
    to write is there or is not, and the next start finds out."""
    if isinstance(error, DiskRanFull | DiskFull):
        why = error.message
        end_process(
            EXIT_STORAGE, lambda: log.critical("this node ends at once: its disk ran full", reason=why)
        )
    elif type(error) is Unavailable or isinstance(error.__cause__, Unavailable):
        end_process(
            EXIT_UNAVAILABLE,
            lambda: log.critical(
                "this node ends at once: its PostgreSQL server does not answer, or was restarted. Start "
                "the node again: it goes on when the server does",
                reason=str(error),
            ),
        )
    else:
        return False
    return True
