"""The durable count of the corruptions that a node has found. A repair takes seconds, and the disk that
caused the corruption stays."""

import time
from collections.abc import Iterator

from allsource.cluster.membership.status import ClusterWarning
from allsource.storage.interface import Storage
from allsource.storage.model.printable import pluralize
from allsource.storage.model.times import rfc3339

REPORTED_S = 24 * 3600
"""How long the status reports a corruption."""
_KEY = "corruptions"


class Corruptions:
    """The corruptions of one data directory."""

    def __init__(self, store: Storage) -> None:
        self._store = store
        total, latest_s = (store.get_meta(_KEY) or b"0 0").split()
        self.total = int(total)
        self._latest_s = int(latest_s)
        """When the last one was found, in seconds since 1970."""

    def add(self) -> None:
        """Count one that was found now. The next sync stores the count. Raises `Unavailable`."""
        self.total, self._latest_s = self.total + 1, int(time.time())
        self._store.stage_meta({_KEY: b"%d %d" % (self.total, self._latest_s)})

    def warnings(self, node: str) -> Iterator[ClusterWarning]:
        """A warning if the last one is recent."""
        if self.total and abs(time.time() - self._latest_s) < REPORTED_S:
            yield ClusterWarning(
                kind="corruption",
                message=f"{node} has found corrupt data {pluralize(self.total, 'time')}, last at"
                f" {rfc3339(self._latest_s * 1_000_000)}",
                advice=f"Check the disk and the memory of {node}, even if it has repaired the data.",
            )
