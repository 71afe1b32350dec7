"""Stores the retry that a partition is in, so that the group's state can show it.

The newest record of a partition's stream of retries describes the call that has been failing the longest,
or says that none is failing. It counts only while its claim does (`storage.subscriptions.group_records`),
so a member that ends writes nothing. The writes are in the background, and delay no handler.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple, Protocol

import msgspec

from allsource.client.consuming.log import LOG
from allsource.client.consuming.parking import ERROR_CHARACTERS_MAX, error_metadata
from allsource.client.consuming.retry import persist
from allsource.client.consuming.store import ConsumerStore
from allsource.client.errors import PartitionLost
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import AllsourceError, MarkRefused, Unavailable
from allsource.storage.model.events import Event, NewEvent
from allsource.storage.model.groups import FAILED, retries_mark, retries_stream
from allsource.storage.subscriptions.group_records import RetryRecord

QUIET_S = 1.0
"""A call that succeeds within this time after its first failure is not recorded. It is also the shortest
interval between two records."""
INTERVAL_MAX_S = 30.0
"""The interval is a tenth of the time since the first failure, and at most this."""

Redact = Callable[..., Awaitable[str]]
"""Removes from a text the quotations of the events that follow it."""


class Report(Protocol):
    """Reports that an attempt has failed. `events` are those of the call that can be the cause, if any."""

    def __call__(self, error: str, attempt: int, *events: Event) -> None: ...


class _Failing(NamedTuple):
    since: float
    error: str
    attempt: int
    events: tuple[Event, ...]


class RetryReports:
    """The failing calls of one claim. Set `generation` to that of the claim before the first report."""

    def __init__(
        self, store: ConsumerStore, group: str, partition: int, partitions: int, redact: Redact
    ) -> None:
        self.generation = 0
        self._store, self._group, self._partition, self._partitions = store, group, partition, partitions
        self._redact = redact
        self._failing: dict[object, _Failing] = {}
        """In the order of their first failures."""
        self._writes = 0
        self._task: asyncio.Task[None] | None = None

    @contextmanager
    def retrying(self) -> Iterator[Report]:
        """Surrounds a loop of attempts, which reports each failure. The retry ends with the block."""
        call = object()
        try:
            yield partial(self._failed, call)
        finally:
            self._failing.pop(call, None)

    def close(self) -> None:
        """Store nothing more, because the claim has ended."""
        if self._task is not None:
            self._task.cancel()

    def _failed(self, call: object, error: str, attempt: int, *events: Event) -> None:
        since = self._failing[call].since if call in self._failing else time.monotonic()
        self._failing[call] = _Failing(since, error, attempt, events)
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._keep_storing())

    async def _keep_storing(self) -> None:
        stored: _Failing | None = None
        due = 0.0
        while self._failing or stored is not None:
            await asyncio.sleep(QUIET_S)
            now, oldest = time.monotonic(), next(iter(self._failing.values()), None)
            if oldest is not None and now - oldest.since < QUIET_S:
                oldest = None
            is_same_call = oldest is not None and stored is not None and oldest.since == stored.since
            if oldest is stored or (is_same_call and now < due):
                continue
            try:
                await self._write(oldest)
            except (MarkRefused, PartitionLost, Unavailable):  # the last means that the client is closed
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
        stream = retries_stream(self._group, self._partition, self._partitions)
        event = NewEvent.json(FAILED, msgspec.to_builtins(record), metadata)
        await persist(lambda: self._store.append(stream, event, marks=[fence]))

    async def _record_of(self, failing: _Failing) -> RetryRecord:
        since, error, attempt, events = failing
        error = (await self._redact(error, *events))[:ERROR_CHARACTERS_MAX]
        error = error.encode(errors="backslashreplace").decode()
        elapsed_ms = int(1000 * (time.monotonic() - since))
        record = RetryRecord(self.generation, attempt, error, elapsed_ms, len(events), self._partition)
        for first in events[:1]:
            record.partition, record.position = first.partition, first.position
            record.stream, record.version = first.stream, first.version
        return record
