"""What all partitions of a member share: its budget for early saves, and the checks that it logs.

A member keeps running through an outage of the cluster, and while a partition makes no progress. Both look
like a member at work, so each is logged, at a bounded rate.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
from typing import NamedTuple

from allsource.client.consuming.erasure_watch import ErasureWatch
from allsource.client.consuming.log import LOG
from allsource.client.consuming.options import Options
from allsource.client.consuming.overload import Overload
from allsource.client.consuming.positions import Positions
from allsource.client.consuming.retry import RetryAbandoned
from allsource.client.consuming.running_calls import RunningCalls
from allsource.client.consuming.store import Access
from allsource.storage.groups.group_records import GroupReader, read_definition
from allsource.storage.model.errors import AllsourceError
from allsource.storage.model.events import Event
from allsource.storage.model.stream_names.group_filter import Definition

EARLY_SAVES_PER_S, EARLY_SAVES_BURST = 100, 20
"""How often a member may save a position as soon as a partition has caught up, which `wait_for` notices."""
TICK_S = 1.0
"""The checks count ticks and not time, so a stalled process does not report an outage."""
LATE_TICKS = 5
"""An outage, or a handler without `advance`, is reported after this many ticks."""
REMINDER_TICKS = 60
"""How often a lasting outage, or a partition without progress, is logged."""


class SaveBudget:
    """A token bucket for early saves. Without a token, a position waits for its periodic save."""

    def __init__(self) -> None:
        self._tokens, self._at = float(EARLY_SAVES_BURST), 0.0

    def take(self) -> bool:
        """Use a token, if there is one."""
        now = asyncio.get_running_loop().time()
        self._tokens = min(EARLY_SAVES_BURST, self._tokens + max(0.0, now - self._at) * EARLY_SAVES_PER_S)
        self._at = now
        if self._tokens < 1:
            return False
        self._tokens -= 1
        return True


class OutageLog:
    """Logs when a member cannot reach the cluster or one of its partitions, and when it can again."""

    def __init__(self, group: str, store: str = "the cluster") -> None:
        self._group, self._store = group, store
        self._error: AllsourceError | None = None
        self._silent_ticks = self._troubled_ticks = 0
        self._outage_ticks = 0

    def heartbeat(self, error: AllsourceError | None) -> None:
        """Note the outcome of a heartbeat."""
        self._error = error
        if error is None:
            self._silent_ticks = 0

    def tick(self, troubles: dict[int, AllsourceError]) -> None:
        """`troubles` has the error of each held partition that cannot be read."""
        self._silent_ticks += 1
        self._troubled_ticks = self._troubled_ticks + 1 if troubles else 0
        late = max(self._silent_ticks, self._troubled_ticks)
        if late < LATE_TICKS and not (self._outage_ticks and troubles):
            if self._outage_ticks:
                LOG.get().warning(
                    "group %s: %s is available again after about %.0f s",
                    *(self._group, self._store, (self._outage_ticks + LATE_TICKS) * TICK_S),
                )
            self._outage_ticks = 0
            return
        if self._outage_ticks % REMINDER_TICKS == 0:
            LOG.get().warning(
                "group %s: %s for about %.0f s (%s). The member keeps trying",
                self._group,
                f"{self._store} has answered no heartbeat"
                if self._silent_ticks >= LATE_TICKS
                else f"the partitions {sorted(troubles)} have been unavailable",
                (self._outage_ticks + LATE_TICKS) * TICK_S,
                self._error or next(iter(troubles.values()), "no response"),
            )
        self._outage_ticks += 1


class Backlog(NamedTuple):
    """A held partition that has events after the handled `position`."""

    position: int
    reason: str
    """What the next event waits for."""


class StallLog:
    """Logs the partitions that have events and make no progress, whatever the cause is."""

    def __init__(self, group: str) -> None:
        self._group = group
        self._remind_at = 0
        self._stalled: dict[int, tuple[int, int]] = {}
        """By partition with unhandled events, its position and the first tick at that position."""

    def check(self, tick: int, backlogs: dict[int, Backlog]) -> None:
        """`backlogs` has the held partitions with unhandled events. Call it twice in `REMINDER_TICKS`."""
        before, self._stalled = self._stalled, {}
        for partition, backlog in backlogs.items():
            position, since = before.get(partition, (-1, tick))
            self._stalled[partition] = backlog.position, since if position == backlog.position else tick
        late = {
            partition: since
            for partition, (_, since) in sorted(self._stalled.items())
            if tick - since >= REMINDER_TICKS
        }
        if late and tick >= self._remind_at:
            self._remind_at = tick + REMINDER_TICKS
            by_reason: dict[str, list[int]] = {}
            for partition in late:
                by_reason.setdefault(backlogs[partition].reason, []).append(partition)
            LOG.get().warning(
                "group %s: events wait, and there has been no progress for at least %.0f s. %s",
                *(self._group, (tick - min(late.values())) * TICK_S),
                ". ".join(f"Partitions {numbers}: {reason}" for reason, numbers in by_reason.items()),
            )


class Losses:
    """Counts how often in a row a handler has lost its partition at the same event."""

    def __init__(self) -> None:
        self._last: dict[int, tuple[int, int]] = {}

    def at(self, event: Event) -> int:
        """The count for the first event of a call."""
        position, losses = self._last.get(event.partition, (0, 0))
        return losses if position == event.position else 0

    def add(self, event: Event) -> None:
        """Count a loss."""
        self._last[event.partition] = event.position, self.at(event) + 1


class UncountedFailures:
    """The errors of events that have failed within a larger call. The next call of such an event has no
    other events, and ends with that error, so that the failure counts as its first attempt."""

    def __init__(self) -> None:
        self._last: dict[int, tuple[Event, BaseException]] = {}

    def add(self, event: Event, error: BaseException) -> None:
        """Note a failure."""
        self._last[event.partition] = event, error

    def has(self, event: Event) -> bool:
        """Whether the event has failed under the current claim. Each claim reads new objects."""
        return event.partition in self._last and self._last[event.partition][0] is event

    def raise_for(self, events: list[Event]) -> None:
        """Raise the error of a call's only event, once."""
        if len(events) == 1 and self.has(events[0]):
            raise self._last.pop(events[0].partition)[1]


class Definitions:
    """Lets the claims of a member share their reads of the group's definition."""

    def __init__(self, group: str) -> None:
        self._group, self._reading = group, asyncio.Lock()
        self._begun = 0
        self._last = 0, Definition()
        """The number of the last read that has succeeded, and its result."""

    async def read(self, store: GroupReader, given_up: asyncio.Event) -> Definition:
        """The result of a read that begins after this call. Raises `RetryAbandoned`."""
        earlier = self._begun
        async with self._reading:
            if self._last[0] <= earlier:
                if given_up.is_set():  # in an outage, each claim would wait for all timeouts before it
                    raise RetryAbandoned
                self._begun += 1
                self._last = self._begun, await read_definition(store, self._group)
            return self._last[1]


class SharedState:
    """The shared state of one run of a member."""

    def __init__(
        self, options: Options, positions: Positions, store: str, access: Access, handler: object
    ) -> None:
        self.early_saves = SaveBudget()
        self.positions = positions
        self.outages = OutageLog(options.group, store)
        self.stalls = StallLog(options.group)
        self.database = positions.database
        self.overload = Overload(options.group)
        self.calls = RunningCalls(options, handler, self.database, partial(self.overload.probe, access))
        self.losses = Losses()
        self.definitions = Definitions(options.group)
        self.uncounted = UncountedFailures()
        self.erasures = ErasureWatch(options.group, is_ordered=options.ordered)
        self.is_paused = False
        """Whether the coordinator's latest response says so."""
        self.member = ""
        self.stopped: set[int] = set()
        """The partitions that wait at a gap."""
        self.histories: dict[int, int] = {}
        """By partition, the history in which the member first met it."""
        self.starts: dict[int, int] = {}
        """By partition, the start that the member has last determined for its group."""

    async def watch(
        self,
        troubles: Callable[[], Awaitable[dict[int, AllsourceError]]],
        backlogs: Callable[[], Awaitable[dict[int, Backlog]]],
    ) -> None:
        """Run the checks until cancelled. For the arguments, see `OutageLog.tick` and `StallLog.check`."""
        for tick in count(1):
            await asyncio.sleep(TICK_S)
            self.erasures.tick()
            self.outages.tick(await troubles())
            if tick % (REMINDER_TICKS // 2) == 0:
                self.stalls.check(tick, await backlogs())
