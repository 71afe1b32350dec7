"""Stores the retry that a partition is in, for the group's state and for a successor.

The newest record of a partition's stream of retries describes the call that has been failing the longest,
or says that none is failing. The state shows it only while its claim lasts
(`storage.groups.group_records`). The writes are in the background, and delay no handler.

A record can be some seconds old, so a claim that ends in order writes a last one. After a crash, the
successor repeats the attempts that were not recorded.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import NamedTuple, Protocol

import msgspec

from allsource.client.consuming.log import LOG
from allsource.client.consuming.parking import storable
from allsource.client.consuming.removals import error_metadata
from allsource.client.consuming.retry import RetryAbandoned, persist
from allsource.client.consuming.store import ConsumerStore
from allsource.client.errors import PartitionLost
from allsource.storage.groups.group_records import RetryRecord, newest_retry
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import AllsourceError, MarkRefused, Unavailable
from allsource.storage.model.events import Event, NewEvent
from allsource.storage.model.reads.notices import subject_of
from allsource.storage.model.stream_names.groups import FAILED, retries_mark, retries_stream, skip_mark

QUIET_S = 1.0
"""A call that succeeds within this time after its first failure is not recorded. It is also the shortest
interval between two records."""
INTERVAL_MAX_S = 30.0
"""The interval is a tenth of the time since the first failure, and at most this."""

CurrentText = Callable[..., Awaitable[str]]
"""Replaces an error's text if the event that follows it has been removed."""


class Delay(NamedTuple):
    """The wait after a failure that has counted as an attempt. Times are those of `time.monotonic`."""

    failed_at: float
    asked_s: float | None = None
    """The delay of a `RetryAfter`. Any other is not stored, so a deployment can shorten its `Backoff`."""
    since: float | None = None
    """When the first attempt failed, if that was in an earlier claim."""


class Report(Protocol):
    """Reports that an attempt has failed. `events` are those of the call that can be the cause, if any.
    A successor continues only a retry with a `delay`."""

    def __call__(self, error: str, attempt: int, *events: Event, delay: Delay | None = None) -> None: ...


class InheritedRetry(NamedTuple):
    """A retry that an earlier claim has left unfinished."""

    attempt: int
    error: str
    is_of_batch: bool
    delay: Delay
    source: RetryReports
    """Its stream has the record. In an ordered group, another partition can continue the retry."""


class _Failing(NamedTuple):
    since: float
    error: str
    attempt: int
    events: tuple[Event, ...]
    delay: Delay | None
    is_overdue: bool = False


class RetryReports:
    """The failing calls of one claim. Set `generation` before the handler's first call."""

    def __init__(
        self, store: ConsumerStore, group: str, partition: int, partitions: int, current_text: CurrentText
    ) -> None:
        self.generation = 0
        self.inherited: dict[tuple[int, int], InheritedRetry] = {}
        """By the partition and position of the first event, until a call continues them."""
        self._store, self._group, self._partition = store, group, partition
        self._stream = retries_stream(group, partition, partitions)
        self._may_be_continued = False
        """Whether a record of this claim's retries may be stored that a successor would continue."""
        self._current_text = current_text
        self._failing: dict[object, _Failing] = {}
        self._writes = 0
        self._task: asyncio.Task[None] | None = None

    @property
    def is_retrying(self) -> bool:
        """Whether a call has failed, and is to be repeated."""
        return any(not each.is_overdue for each in self._failing.values())

    async def inherit(self) -> None:
        """Read what the previous claims have left."""
        newest = await newest_retry(self._store, self._stream)
        if newest is None or (waited_ms := newest[0].waited_ms) is None:
            return
        record, stored = newest
        # A skip, a reset, a rebuild and a deletion all raise the generation of this mark.
        if (
            record.generation
            < (await self._store.read_mark(self._partition, skip_mark(self._group))).generation
        ):
            return
        stored_at = time.monotonic() - max(0.0, time.time() - stored.timestamp())
        asked_s = None if record.delay_ms is None else record.delay_ms / 1000
        delay = Delay(stored_at - waited_ms / 1000, asked_s, stored_at - record.elapsed_ms / 1000)
        retry = InheritedRetry(record.attempt, record.error, record.events > 1, delay, self)
        self.inherited[record.partition, record.position] = retry

    def take_over(self, place: tuple[int, int]) -> None:
        """A call continues an `inherited` retry, so `hand_over` must replace its record."""
        self.inherited.pop(place).source._may_be_continued = True

    @contextmanager
    def retrying(self) -> Iterator[Report]:
        """Surrounds a loop of attempts, which reports each failure. The retry ends with the block, unless
        the end of the claim has interrupted it."""
        call, is_interrupted = object(), False
        try:
            yield partial(self._failed, call)
        except RetryAbandoned, asyncio.CancelledError:
            is_interrupted = call in self._failing and self._failing[call].delay is not None
            raise
        finally:
            if not is_interrupted:
                self._failing.pop(call, None)

    @contextmanager
    def overdue(self, error: str, events: Iterable[Event]) -> Iterator[None]:
        """Surrounds the time for which a call runs beyond its timeout. It is shown before any retry."""
        self._add(call := object(), _Failing(time.monotonic(), error, 1, tuple(events), None, True))
        try:
            yield
        finally:
            del self._failing[call]

    async def hand_over(self) -> None:
        """Store the retry that a successor continues, or that there is none."""
        self.close()
        left = _oldest(each for each in self._failing.values() if each.delay is not None)
        if left is not None or self._may_be_continued:
            with suppress(AllsourceError):  # the successor then continues from the previous record
                await self._write(left)

    def close(self) -> None:
        """End the writes in the background, because the claim has ended."""
        if self._task is not None:
            self._task.cancel()

    def _failed(
        self, call: object, error: str, attempt: int, *events: Event, delay: Delay | None = None
    ) -> None:
        before = self._failing.get(call)
        since = time.monotonic() if before is None else before.since
        if delay is None and before is not None and before.delay is not None:
            # A wait for an outage keeps the attempts that have counted, so that a successor continues them.
            attempt, events, delay = before.attempt, before.events, before.delay
        if delay is not None and delay.since is not None:
            since = delay.since
        self._add(call, _Failing(since, error, attempt, events, delay))

    def _add(self, call: object, failing: _Failing) -> None:
        self._failing[call] = failing
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._keep_storing())

    async def _keep_storing(self) -> None:
        stored: _Failing | None = None
        due = 0.0
        while self._failing or stored is not None:
            await asyncio.sleep(QUIET_S)
            now, oldest = time.monotonic(), _oldest(self._failing.values())
            if oldest is not None and now - oldest.since < QUIET_S:
                oldest = None
            is_same_call = oldest is not None and stored is not None and oldest.since == stored.since
            if oldest is stored or (is_same_call and now < due):
                continue
            try:
                await self._write(oldest)
            except MarkRefused, PartitionLost, Unavailable:  # the last means that the client is closed
                return
            except AllsourceError as error:
                LOG.get().warning("group %s: a retry was not recorded: %r", self._group, error)
            stored = oldest
            due = now + min(INTERVAL_MAX_S, (now - oldest.since) / 10 if oldest else 0)

    async def _write(self, failing: _Failing | None) -> None:
        record = RetryRecord(self.generation) if failing is None else await self._record_of(failing)
        only = failing.events[0] if failing is not None and len(failing.events) == 1 else None
        metadata = await persist(partial(error_metadata, self._store, only))
        self._writes += 1
        fence = Mark(retries_mark(self._group), self._writes, record.generation)
        self._may_be_continued |= record.waited_ms is not None
        event = NewEvent.json(FAILED, msgspec.to_builtins(record), metadata)
        await persist(lambda: self._store.append(self._stream, event, marks=[fence]))

    async def _record_of(self, failing: _Failing) -> RetryRecord:
        since, error, attempt, events, delay, is_overdue = failing
        error = storable(await self._current_text(error, *events))
        elapsed_ms = int(1000 * (time.monotonic() - since))
        record = RetryRecord(self.generation, attempt, error, elapsed_ms, len(events), self._partition)
        record.is_overdue = is_overdue
        for first in events[:1]:
            record.partition, record.position = first.partition, first.position
            record.stream, record.version, record.subject = first.stream, first.version, subject_of(first)
        if delay is not None:
            record.waited_ms = int(1000 * (time.monotonic() - delay.failed_at))
            record.delay_ms = None if delay.asked_s is None else int(1000 * delay.asked_s)
        return record


def _oldest(calls: Iterable[_Failing]) -> _Failing | None:
    return min(calls, key=lambda call: (not call.is_overdue, call.since), default=None)
