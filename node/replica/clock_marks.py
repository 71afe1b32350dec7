"""Records in a partition's log that its timestamps are ahead of the clock.

Writers give up the order of causes and effects there (`storage.model.clock`), which a restore to a point in
time relies on. Once the clock has caught up, only this mark shows that.
"""

from collections.abc import Callable
from contextlib import suppress

from allsource.cluster.protocol.requests import AppendRequest
from allsource.cluster.shell.replica import Replica
from allsource.node.requests.background import Background
from allsource.node.requests.internal import TIMEOUT_MS, SubmitSystem
from allsource.storage.interface import Storage
from allsource.storage.model.errors import AllsourceError
from allsource.storage.model.recovery.restore_point import ahead_mark


class ClockMarks:
    """Stores the marks of the partitions that this node leads. `timestamp_us` is the cluster's clock."""

    def __init__(
        self,
        storage: Storage,
        replica: Replica,
        submit: SubmitSystem,
        timestamp_us: Callable[[], int],
        background: Background,
    ) -> None:
        self._storage, self._replica, self._background = storage, replica, background
        self._submit, self._timestamp_us = submit, timestamp_us
        self._pauses: dict[int, range] = {}
        """By partition, the times at which it is not checked again."""

    def poll(self) -> None:
        """Submit the missing marks. A later check repeats one that was not stored."""
        now_us = self._timestamp_us()
        for partition in range(self._storage.partition_count):
            if not self._replica.is_leader(partition) or now_us in self._pauses.get(partition, ()):
                continue
            if (mark := ahead_mark(self._replica.last_timestamp_us(partition), now_us)) is None:
                continue
            if not self._background.may_read():
                return
            self._pauses[partition] = range(now_us, now_us + 1000 * TIMEOUT_MS)
            with suppress(AllsourceError):  # the write path reports a storage failure
                if self._storage.mark(partition, mark.name) is None:
                    request = AppendRequest((), marks=(mark,), partition=partition)
                    self._submit(
                        request,
                        timeout_ms=TIMEOUT_MS,
                        forwarded=False,
                        reply=lambda _: None,
                        is_system=True,
                    )
