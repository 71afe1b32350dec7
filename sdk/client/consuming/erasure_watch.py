"""Keeps a member from starting a call with an event that was erased after it was fetched (rule 155).

Once a second, each claim that has work reads its partition's new deletion records. It remembers what they
have removed, and gives itself up as soon as a call has such an event: the next claim reads what is stored.
Then it *confirms* the records in a mark, for which a receipt waits (`common.receipts.members`). A claim
without work reads nothing, because its position passes the records.

A receipt does not wait for a member that its coordinator has forgotten. So a member whose heartbeats have
got no response reads the records before each call.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from math import inf
from typing import NamedTuple, Protocol

from allsource.client.consuming.release import Reason, Release
from allsource.client.consuming.retry import persist
from allsource.client.consuming.store import ConsumerStore
from allsource.storage.model.deletion.deletions import DeletionState, record_of
from allsource.storage.model.errors import MarkRefused, NotFound
from allsource.storage.model.events import Event
from allsource.storage.model.stream_names.group_filter import GroupFilter
from allsource.storage.model.stream_names.groups import confirmed_mark

KNOWN_S = 2.5
"""For this long after it has sent a heartbeat that got a response, a member counts for receipts. It is the
time for which a new coordinator waits for its members."""
REMOVALS_MAX = 1000
"""A claim that would have to remember more gives itself up."""
_PAGE = 200


class _Removal(NamedTuple):
    """A deletion record of one stream."""

    position: int
    is_erasure: bool
    state: DeletionState

    def outdates(self, event: Event) -> bool:
        """Whether an event of its stream has data that a receipt can cover. A deleted event counts if it
        has labels, because an erasure by label no longer finds it."""
        counts = not event.erased if self.is_erasure else bool(event.labels)
        return counts and self.state.blanks(event.version, event.version)


class Progress(Protocol):
    """The part of a `PartitionWorker` that tells how far it is."""

    @property
    def behind(self) -> int: ...

    @property
    def handled(self) -> int: ...


class ErasureWatch:
    """The calls and the claims of one run of a member."""

    def __init__(self, group: str, *, is_ordered: bool) -> None:
        self.group, self._is_ordered = group, is_ordered
        self.claims: dict[int, WatchedClaim] = {}
        self.calls: dict[int, list[Event]] = {}
        """The events of each call that waits, runs or will be repeated, by the identity of their list."""
        self.has_batch_out: Callable[[], bool] = bool
        """Whether an HTTP worker has events, which it starts without asking this member."""
        self._known_until = inf
        self._unchecked: set[int] = set()
        """The partitions whose records were not read since the member was last silent."""

    def begin(self, events: list[Event]) -> None:
        """Note a call before its first attempt."""
        self.calls[id(events)] = events
        for event in events:
            if (claim := self.claims.get(event.partition)) is not None and claim.removals:
                claim.check(event)

    def end(self, events: list[Event]) -> None:
        """Note that a call gets no further attempt."""
        del self.calls[id(events)]

    def heard(self, sent_at: float) -> None:
        """Note the response to a heartbeat that was sent at this `time.monotonic()`."""
        if time.monotonic() > self._known_until:
            self._unchecked = set(self.claims)
        self._known_until = sent_at + KNOWN_S

    async def catch_up(self, events: list[Event], given_up: asyncio.Event) -> None:
        """Before an attempt, read the records if a receipt may have been completed without this member.
        Raises as `persist` does."""
        unchecked, is_silent = self._unchecked, time.monotonic() > self._known_until
        if not (unchecked or is_silent):
            return
        for partition in {event.partition for event in events}:
            if (is_silent or partition in unchecked) and (claim := self.claims.get(partition)):
                await persist(claim.read_records, given_up)
            unchecked.discard(partition)

    def tick(self) -> None:
        """Wake the claims that have work. The partitions of an ordered member wait for each other."""
        busy = {event.partition for events in self.calls.values() for event in events}
        busy.update(partition for partition, claim in self.claims.items() if claim.progress.behind)
        for partition, claim in self.claims.items():
            if partition in busy or (busy and self._is_ordered):
                claim.is_due.set()

    def events_in(self, partition: int) -> Iterable[Event]:
        """The events of the calls that belong to a partition."""
        return (event for events in self.calls.values() for event in events if event.partition == partition)


class WatchedClaim:
    """What one claim knows of the deletion records in the stream `records`."""

    def __init__(
        self,
        watch: ErasureWatch,
        store: ConsumerStore,
        partition: int,
        records: str,
        *,
        wanted: GroupFilter,
        release: Release,
        progress: Progress,
    ) -> None:
        self._watch, self._store, self._partition, self._records = watch, store, partition, records
        self._prefixes, self._release, self.progress = wanted.prefixes or wanted.prefix, release, progress
        self.is_due = asyncio.Event()
        self.removals: dict[str, list[_Removal]] = {}
        """By stream, the records that the claim's position has not passed."""
        self._read = self._confirmed = 0
        """Versions of `records`."""

    async def open(self) -> None:
        """Call it before the claim reads any event. Those reads reflect the records so far."""
        self._read, _ = await self._newest()
        self._watch.claims[self._partition] = self

    def close(self) -> None:
        """End the claim."""
        self._watch.claims.pop(self._partition, None)

    def check(self, event: Event) -> None:
        """Give up the claim if a record that it has read outdates the event."""
        if any(removal.outdates(event) for removal in self.removals.get(event.stream, ())):
            self._release.begin(Reason.EVENTS_REMOVED)

    async def keep_confirming(self, check_claim: Callable[[], Awaitable[None]]) -> None:
        """Run until cancelled. `check_claim` raises if another member has claimed the partition: that one
        may have fetched events before the records that this one would confirm."""
        while True:
            await self.is_due.wait()
            self.is_due.clear()
            version = await persist(self.read_records)
            is_out = self._release.given_up.is_set() and self._watch.has_batch_out()
            if version > self._confirmed and not is_out:
                await check_claim()
                marks = [(confirmed_mark(self._watch.group), version, 0)]
                with suppress(MarkRefused):  # an earlier claim has confirmed them
                    await persist(partial(self._store.move_marks, self._partition, marks))
                self._confirmed = version

    async def read_records(self) -> int:
        """Apply the new records to the calls, and remember them for later ones. Returns the version up to
        which they are applied, or 0 if none comes after the claim's events."""
        passed = min([self.progress.handled, *(e.position for e in self._watch.events_in(self._partition))])
        self.removals = {
            stream: left
            for stream, removals in self.removals.items()
            if (left := [removal for removal in removals if removal.position > passed])
        }
        version, newest = await self._newest()
        if newest is not None and newest.position <= passed:
            return 0
        if version > self._read:
            await self._remember(version, passed)
            self._read = max(self._read, version)
            for event in self._watch.events_in(self._partition):
                self.check(event)
        return version

    async def _newest(self) -> tuple[int, Event | None]:
        """The version of the newest record, and the record unless it is hidden from the user."""
        try:
            page = await self._store.read_stream(self._records, limit=1, backward=True)
        except NotFound:
            return 0, None
        return page.current_version, next(iter(page.events), None)

    async def _remember(self, version: int, passed: int) -> None:
        """The role `read` allows to read the records only backward and without `types`."""
        count, known = sum(map(len, self.removals.values())), self._read
        while version > known:
            limit = min(_PAGE, version - known)
            page = await self._store.read_stream(
                self._records, from_version=version, limit=limit, backward=True
            )
            for record in page.events:
                if record.position <= passed:
                    return
                command, state = record_of(record.data, record.metadata)
                if state.is_notice and command.stream.startswith(self._prefixes):
                    removal = _Removal(record.position, command.operation == "erase", state)
                    self.removals.setdefault(command.stream, []).append(removal)
                    count += 1
            if count > REMOVALS_MAX:
                self._release.begin(Reason.EVENTS_REMOVED)
                return
            version = page.next_from
