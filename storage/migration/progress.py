"""Logs the progress of a migration to the `allsource.migration` logger.

The level is WARNING, so the lines reach standard error in a program that has not configured logging, and a
node copies them into its own log.
"""

import logging
from collections.abc import Mapping
from time import monotonic

INTERVAL_S = 2.0

CORRUPT_ADVICE = (
    "The store was not migrated and is unchanged. If other nodes have replicas, upgrade those nodes, then"
    " replace this one (`allsource cluster replace`); otherwise restore a backup"
)

_log = logging.getLogger("allsource.migration")


class Progress:
    """One line at the start, one every `INTERVAL_S`, and one at the end."""

    def __init__(self, subject: str, total: int, unit: str) -> None:
        """`subject`: what is migrated. `total`: how many `unit`s of work that is."""
        self._subject = subject
        self._total = total
        self._unit = unit
        self._done = 0
        self._started = self._logged = monotonic()
        _log.warning(f"migrating {subject} from log format 1 to 2: {total:,} {unit}")

    def advance(self, count: int) -> None:
        """Count finished work."""
        self._done += count
        if (now := monotonic()) - self._logged >= INTERVAL_S:
            self._logged = now
            percent = 100 * self._done // max(self._total, self._done, 1)
            _log.warning(
                f"migrating {self._subject}: {percent}% ({self._done:,} of {self._total:,} {self._unit})"
            )

    def renamed(self, names: Mapping[str, str]) -> None:
        """Report streams that have a new name."""
        for old, new in names.items():
            _log.warning(f"stream {old!r} is now named {new!r}: a cluster reserves its old name")

    def finish(self) -> None:
        """Report success."""
        _log.warning(f"migrated {self._subject} to log format 2 in {monotonic() - self._started:.1f} s")
