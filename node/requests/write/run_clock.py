"""The time of one run of the batcher: how long it may last, and how it dates its appends."""

from collections.abc import Callable

from allsource.cluster.protocol.requests import AppendRequest
from allsource.node.requests.context import ReplicaState
from allsource.node.requests.write.pending import PendingAppends
from allsource.storage.model.arguments import NUMBER_MAX

RUN_US = 10_000
"""Approximate time limit of one run. An append costs from 20 us to 10 ms, and heartbeats must go out in
between. Its size does not tell which, because its decision may read large records, so the run reads the
clock after each. What stays in the queue provides backpressure."""
SHARED_RUN_US = 250
"""The time limit while several users are active: about ten appends, or one large one. A longer run is more
efficient, but other users must wait for it to end."""


class RunClock:
    """The clocks of the write path, and their latest readings.

    `now_us` is the monotonic clock for deadlines, `wall_us` the clock for event timestamps, and `lag_us` is
    `ClusterClock.lag`.
    """

    def __init__(
        self,
        now_us: Callable[[], int],
        wall_us: Callable[[], int],
        lag_us: Callable[[], int] = lambda: 0,
        deduplication_window_us: int = NUMBER_MAX,
    ) -> None:
        self.now_us = now_us
        self.wall_us = wall_us
        self._lag_us = lag_us
        self._deduplication_window_us = deduplication_window_us
        self.last_us = 0
        """The reading of `now_us` before the current append."""
        self.timestamp_us = 0
        """The reading of `wall_us` at the start of the run. All its appends share it."""

    def window_start_us(self) -> int:
        """The timestamp at which the deduplication window begins."""
        return self.timestamp_us - self._deduplication_window_us

    def start_of_delays(
        self, replica: ReplicaState, pending: PendingAppends, request: AppendRequest
    ) -> int:
        """The timestamp that an append will get, or the cluster's time if this node's clock is behind."""
        if request.timestamp_us is not None:
            return request.timestamp_us
        return max(
            self.timestamp_us + self._lag_us(),
            replica.last_timestamp_us(pending.view.partition),
            max(pending.after_us, request.after_us) + 1,
        )
