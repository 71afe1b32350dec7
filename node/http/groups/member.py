"""A member of a consumer group that this node runs for an HTTP worker.

It is the Python client's `Consumer` with the worker's grants, so it claims, fences, retries and parks as
that one does. It lives while the worker renews its lease. If the lease runs out during a batch, or the
worker replaces the member then, it ends as in a crash: it stores nothing more, so its successor finds the
unfinished attempt.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from functools import partial

from allsource.client.consuming.consumer import (
    Consumer,
    handled_position,
    has_group,
    has_start,
    is_delayed,
    is_releasing,
    release,
    report_handled,
)
from allsource.client.consuming.isolation import Isolation
from allsource.client.consuming.log import LOG
from allsource.client.consuming.options import Options
from allsource.client.consuming.retry import pause, persist
from allsource.client.consuming.store import Access
from allsource.cluster.consumer_groups.coordinator import SESSION_US
from allsource.node.http.errors import MemberGone
from allsource.node.http.groups.batches import Batch, Batches
from allsource.node.http.groups.store import MemberStore
from allsource.storage.model.errors import AllsourceError, Unavailable
from allsource.storage.model.events import Event
from allsource.storage.model.partition import DELETIONS

POLL_S = 0.2
"""How often a member checks its lease and its partitions, and a fetch its connection."""
STOPPING_S = 3.0
"""How long a member that leaves may take to store its positions."""
SESSION_S = SESSION_US / 1e6
"""A member that has not reached its coordinator for this long ends, so that its worker tries another node.
The other members have its partitions by then."""
WARNINGS_MAX = 100
CHECKING_S = 5.0
"""How long a fetch tries to read a batch's events again, before the member releases their partition."""


class _Warnings(logging.Handler):
    """Keeps a member's newest warnings for its worker."""

    def __init__(self, arrived: Callable[[], None]) -> None:
        super().__init__(logging.WARNING)
        self._arrived = arrived
        self._texts: deque[str] = deque(maxlen=WARNINGS_MAX)
        self.count = 0
        self._taken: tuple[str, list[str]] = "", []

    def emit(self, record: logging.LogRecord) -> None:
        self._texts.append(record.getMessage())
        self.count += 1
        self._arrived()

    def take(self, key: str = "") -> list[str]:
        """The new warnings. A fetch with the `key` of the previous one gets those of that one too."""
        texts, dropped = list(self._texts), self.count - len(self._texts)
        self._texts.clear()
        self.count = 0
        if dropped:
            texts.insert(0, f"{dropped} earlier warnings were dropped")
        if key and key == self._taken[0]:
            texts[:0] = self._taken[1]
        self._taken = key, texts[-WARNINGS_MAX - 1 :]
        return texts


class HostedMember:
    """Starts at once. `task` is done when the member has left its group and takes no more requests."""

    def __init__(self, name: str, store: MemberStore, options: Options, lease_ms: int) -> None:
        self.name, self.group, self.lease_ms = name, options.group, lease_ms
        self._store, self._admission = store, store.admission
        self._selection = options.selection
        self._changed = asyncio.Event()
        self._ending = asyncio.Event()
        self.batches = Batches(options.batch, options.retry.attempts, self._changed.set, self._advanced)
        self.warnings = _Warnings(self._changed.set)
        access = Access(store, store.feed, store.beat, store.count_lag, Isolation())
        self._consumer = Consumer(access, options, self.batches.handle)
        self._consumer.member = name
        self._delivered = 0
        """The number of the batch that the last fetch returned."""
        self._consumer._has_batch_out = self._worker_has_batch
        store.feed.handled = partial(handled_position, self._consumer)
        store.feed.is_delayed = partial(is_delayed, self._consumer)
        self._now = asyncio.get_running_loop().time
        self.renew()
        self._work = asyncio.create_task(self._consume())
        self._work.add_done_callback(lambda _: self._changed.set())
        self.task = asyncio.create_task(self._supervise())

    @property
    def is_ending(self) -> bool:
        """Whether it takes no more requests."""
        return self._ending.is_set()

    def _worker_has_batch(self) -> bool:
        batch = self.batches.current_batch()
        return batch is not None and batch.number == self._delivered

    def renew(self) -> None:
        """Start the lease again."""
        self._expires = self._now() + self.lease_ms / 1000

    def observe(self, timestamp_us: int) -> None:
        """See `MemberStore.observe`."""
        self._store.observe(timestamp_us)

    async def until_started(self, wait_s: float, is_connected: Callable[[], bool]) -> None:
        """Wait until the group and its start are stored. Otherwise leave, and raise as `fetch` does, or
        `Unavailable`."""
        end = self._now() + wait_s
        while self.is_ending or not self._has_started():
            if not self.is_ending:
                self._check_running()
            self.renew()
            if self.is_ending or self._now() >= end or not is_connected():
                self.leave()
                raise Unavailable(
                    "the group or the end of some partitions was not stored in time; join the group again"
                )
            await asyncio.sleep(POLL_S / 10)

    def _has_started(self) -> bool:
        """A member that the group has rejected reports that to its first fetch."""
        return has_start(self._consumer) and (has_group(self._consumer) or self._work.done())

    async def fetch(self, wait_s: float, is_connected: Callable[[], bool]) -> Batch | None:
        """Wait for a batch or a warning, as long as the worker is connected. Raises the error that has
        ended the member, or `MemberGone`."""
        end = self._now() + wait_s
        while is_connected():
            self._changed.clear()
            self._check_running()
            self.renew()
            self._abandon_released()
            self._store.feed.poll()
            repeated = self.batches.current_batch()
            batch = self.batches.fetch()
            if batch is not None and not await self._is_current(batch, is_connected):
                continue
            if batch is not None and batch is not repeated and self._is_released(batch):
                self.batches.take_back()
                continue
            if batch is not None or self.warnings.count or self._now() >= end:
                self._delivered = batch.number if batch else 0
                return batch
            await pause(min(POLL_S, end - self._now()), self._changed)
        return None

    def _is_released(self, batch: Batch) -> bool:
        return any(is_releasing(self._consumer, partition) for partition in batch.generations)

    async def _is_current(self, batch: Batch, is_connected: Callable[[], bool]) -> bool:
        """Whether the batch may be delivered. Its events were prefetched, perhaps before an erasure or a
        deletion. The member then releases the partition, so that its next claim reads what is stored."""
        runs: dict[tuple[int, int], list[Event]] = {}
        for number, call in enumerate(batch.calls):  # a replay can be far before the other calls
            for event in call.events:
                if not event.stream.startswith(DELETIONS):
                    runs.setdefault((number, event.partition), []).append(event)
        checks = {key: asyncio.create_task(self._still_has(events)) for key, events in runs.items()}
        try:
            while checks and (await asyncio.wait(checks.values(), timeout=POLL_S))[1]:
                if not is_connected():
                    return False
                self.renew()
        finally:
            for check in checks.values():
                check.cancel()
        outdated = [partition for (_, partition), check in checks.items() if not check.result()]
        if self.is_ending or self.batches.current_batch() is not batch:
            return False
        for partition in outdated:
            release(self._consumer, partition)
            self.batches.take_back()
        return not outdated

    async def _still_has(self, events: list[Event]) -> bool:
        try:
            async with asyncio.timeout(CHECKING_S):
                return await persist(partial(self._store.still_has, events, self._selection))
        except AllsourceError, TimeoutError:  # the next claim meets the error too, and reports it
            return False

    def _check_running(self) -> None:
        if self._work.done() and not self.is_ending:
            self.leave()
            error = self._work.exception()
            if error is not None and not isinstance(error, Unavailable):  # else this node is stopping
                raise error
        if self.is_ending:
            raise MemberGone(f"member {self.name} has ended; join the group again")

    def leave(self) -> None:
        """Store the positions, and leave the group."""
        self._ending.set()
        self._changed.set()

    def kill(self, *, is_silent: bool = False) -> None:
        """End without storing anything more. With `is_silent`, the coordinator is not told either."""
        self._admission.is_closed, self._admission.passes_heartbeats = True, not is_silent
        self.leave()

    def end_without_worker(self) -> None:
        """The worker is silent or has joined again. A batch that it has not settled may have crashed it."""
        if not self.is_ending:
            (self.kill if self.batches.is_out else self.leave)()

    async def _consume(self) -> None:
        log = logging.Logger(self.name)  # not registered, so it is freed with the member
        log.addHandler(self.warnings)
        LOG.set(log)
        await self._consumer.run()

    def _advanced(self, partition: int, position: int) -> None:
        report_handled(self._consumer, partition, position)

    def _abandon_released(self) -> None:
        self.batches.abandon(partial(is_releasing, self._consumer))

    async def _supervise(self) -> None:
        try:
            while not self.is_ending:
                self._abandon_released()
                self._store.feed.poll()
                await pause(POLL_S, self._ending)
                if self._now() >= self._expires:
                    self.end_without_worker()
                elif self._now() - self._store.coordinator_heard > SESSION_S and not self._work.done():
                    self.leave()
            await self._stop_consumer()
        finally:
            self._admission.is_closed = True
            self._work.cancel()
            await asyncio.gather(self._work, return_exceptions=True)
            self._store.feed.close()

    async def _stop_consumer(self) -> None:
        self._consumer.stop()
        self.batches.take_back()
        end = self._now() + STOPPING_S
        while not (self._admission.is_closed or self._work.done()) and self._now() < end:
            self.batches.abandon(lambda partition: True)
            await asyncio.wait([self._work], timeout=POLL_S / 4)
