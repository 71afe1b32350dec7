"""The background rounds in which a node removes what the store has derived from removed events."""

import asyncio
from collections.abc import Callable

from structlog.typing import FilteringBoundLogger

from allsource.node.observe.log_backoff import LogBackoff
from allsource.storage.model.cleanup.retention_sizes import RetentionLog
from allsource.storage.model.errors import AllsourceError, Unavailable

PAUSE_US = 2_000_000
"""The shortest pause between two rounds. After a long round, the pause is `_PAUSE_FACTOR` times as long."""
IDLE_PAUSE_US = 15_000_000
"""The pause while this node's store has no deletions. A failure may concern another node's partition."""
_PAUSE_FACTOR = 9


class Rounds:
    """Repeats the `_round` of a subclass. `subject` is what that removes."""

    def __init__(
        self, subject: str, storage: RetentionLog, steady_us: Callable[[], int], log: FilteringBoundLogger
    ) -> None:
        self._subject = subject
        self._storage = storage
        self._steady_us = steady_us
        self._log = log
        self._failures = LogBackoff(steady_us)
        self._task: asyncio.Task[None] | None = None
        self._ended_us, self._took_us = steady_us(), 0

    def poll(self) -> None:
        """Start a round if one is due."""
        pause_us = PAUSE_US if self._storage.has_deletions else IDLE_PAUSE_US
        is_due = self._steady_us() >= self._ended_us + max(pause_us, _PAUSE_FACTOR * self._took_us)
        if is_due and (self._task is None or self._task.done()):
            self._task = asyncio.get_running_loop().create_task(self._in_background(), name=self._subject)

    def stop(self) -> None:
        """Abandon the background round."""
        if self._task is not None:
            self._task.cancel()

    async def _round(self) -> bool:
        """Returns whether the next pause depends on this round's duration."""
        raise NotImplementedError

    async def _in_background(self) -> None:
        began_us = self._steady_us()
        try:
            if await self._round():
                self._took_us = self._steady_us() - began_us
        except Unavailable:  # other parts of the node report that
            pass
        except AllsourceError as error:
            if self._failures.holds():
                self._log.warning(f"the removal of {self._subject} is postponed", reason=error.message)
        except Exception:
            self._log.exception(f"the removal of {self._subject} failed")
        self._ended_us = self._steady_us()
