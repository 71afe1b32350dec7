"""Erases the events and timers that have some labels, for clients, repositories and the HTTP API."""

import asyncio
import time
from array import array
from collections import Counter
from collections.abc import AsyncIterable, Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from allsource.common.subscriptions.searches import PAGE_EVENTS, Fetch, next_events
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.appends.append import AppendRequest
from allsource.storage.model.appends.append_fields import UNDATED_US
from allsource.storage.model.deletion.deletions import (
    LABEL_ERASURE_MARK,
    Deletion,
    Ranges,
    erasures,
    grant_check,
    merged,
    timer_barrier,
    timer_erasure,
)
from allsource.storage.model.deletion.erasure_receipt import namespaces_text
from allsource.storage.model.deletion.erasure_scope import ErasureScope
from allsource.storage.model.deletion.label_erasures import within_mark
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import (
    AccessDenied,
    AllsourceError,
    ErasureIncomplete,
    MarkRefused,
    NotFound,
    OutcomeUnknown,
    StorageFault,
    TooLarge,
    Unavailable,
    WrongExpectedVersion,
)
from allsource.storage.model.partition import partition_of_tag
from allsource.storage.model.printable import pluralize
from allsource.storage.model.reads.finding import (
    FindEvents,
    MergedFind,
)
from allsource.storage.model.timers import PendingTimer

type Append = Callable[[AppendRequest], Awaitable[object]]
type Remove = Callable[[Deletion], Awaitable[object]]
"""Commits a deletion."""
type SetWith = Callable[[str, tuple[str, ...]], Awaitable[list[PendingTimer]]]
"""Lists the pending timers of a stream that lack these labels, although their append has them."""


@dataclass(frozen=True, slots=True)
class LabelErasure:
    """What `erase_by_label` has erased, or would erase in a dry run.

    `streams` has the number of events for each stream, and `timers` that of the cancelled timers. In a dry
    run, `is_restricted` means that the user lacks the role `read`, so the erasure would raise
    `ErasureIncomplete`. `namespaces` are those that it covers, or empty for the whole store.
    """

    streams: dict[str, int]
    is_restricted: bool = False
    timers: int = 0
    namespaces: tuple[str, ...] = ()

    @property
    def events(self) -> int:
        """The number of events."""
        return sum(self.streams.values())


_REFUSES_EVERY_WRITE = (StorageFault.code, "read_only", "store_moved")
"""The errors of a database or its server that a write reveals, but not the check of the grants."""


class _Removals:
    """Counts the commands that may have changed the store."""

    def __init__(self, remove: Remove) -> None:
        self._remove = remove
        self.possible_changes = 0

    async def send(self, command: Deletion) -> None:
        self.possible_changes += 1
        try:
            await self._remove(command)
        except AllsourceError as error:
            if error.code in _REFUSES_EVERY_WRITE:
                self.possible_changes -= 1
            raise


class _Timers:
    """The pending timers that an erasure by label cancels."""

    def __init__(self, labels: tuple[str, ...]) -> None:
        self._labels = labels
        self.counts: Counter[str] = Counter()
        """By stream."""
        self._ids: dict[str, tuple[bytes, ...]] = {}
        """By stream, the event ids of those that lack the labels."""
        self._others = array("q")
        """The hash of each other timer's stream. A store can have too many to keep the names."""

    async def add_labelled(self, timers: AsyncIterable[PendingTimer]) -> None:
        labels = set(self._labels)
        async for timer in timers:
            if labels.issubset(timer.labels):
                self.counts[timer.stream] += 1
            else:
                self._others.append(hash(timer.stream))

    async def add_unlabelled(self, streams: Iterable[str], set_with: SetWith) -> None:
        """Add the other timers that the labelled appends to these streams have set."""

        async def add(stream: str) -> None:
            if timers := await set_with(stream, self._labels):
                self._ids[stream] = tuple(timer.event.id for timer in timers)
                self.counts[stream] += len(timers)

        by_hash = {hash(stream): stream for stream in streams}
        await for_each([by_hash[each] for each in by_hash.keys() & self._others], add)

    def erasure(self, stream: str) -> Deletion:
        return timer_erasure(stream, self._labels, self._ids.get(stream, ()))


async def erase_by_label(
    first: FindEvents,
    partition_count: int,
    fetch: Fetch,
    timers: AsyncIterable[PendingTimer],
    remove: Remove,
    *,
    set_with: SetWith,
    dry_run: bool,
    append: Append,
    prefixes: tuple[str, ...] = (),
) -> LabelErasure:
    """Erase the events that `first` finds, one stream at a time, and cancel those of the pending `timers`
    that have its labels or belong to the events' appends. `append` is for `record_erasure`.

    Nothing is erased until the search is complete and the user is known to have the grant for each stream.
    An erased event has no labels, so a repeated call finds exactly what an interrupted one has left.
    Raises `ErasureIncomplete` at the end if the user's grants did not cover the search. For a namespace's
    user, only what it may delete is searched (rule 149). With `prefixes`, only their streams are.
    """
    cancelled = _Timers(first.labels)
    await cancelled.add_labelled(timers)
    versions, is_restricted, scope = await _versions_found(first, partition_count, fetch, prefixes)
    namespaces = scope.namespaces if scope else ()
    planned = {stream: len(versions[stream]) for stream in sorted(versions)}
    await cancelled.add_unlabelled(planned, set_with)
    pending = Counter({stream: n for stream, n in cancelled.counts.items() if _is_within(scope, stream)})

    async def check_grant(stream: str) -> None:
        with suppress(WrongExpectedVersion):  # it comes after the grant's check
            await remove(grant_check(stream))

    await for_each({*planned, *pending}, check_grant)
    if dry_run:
        return LabelErasure(planned, is_restricted, pending.total(), namespaces)
    erased: Counter[str] = Counter()
    refusals: list[AllsourceError] = []
    removals = _Removals(remove)

    async def cancel_timers(stream: str) -> None:
        await removals.send(cancelled.erasure(stream))

    async def erase_stream(stream: str) -> None:
        try:
            for command in erasures(stream, await _ranges_of(versions[stream])):
                await removals.send(command)
                erased[stream] += sum(high - low + 1 for low, high in command.versions)
        except TooLarge as error:  # a repeated call would never reach the others
            refusals.append(TooLarge(f"stream {stream!r}: {error.message}", **error.details))

    try:
        if pending:
            await for_each(pending, cancel_timers)
            again = await _versions_found(first, partition_count, fetch, prefixes)  # some may have fired
            versions = again.versions
            is_restricted |= again.is_restricted or again.scope != scope
        await for_each(sorted(versions), erase_stream)
        if refusals:
            raise refusals[0]
    except AllsourceError as error:
        if not removals.possible_changes:
            raise
        raise _incomplete(sum(erased.values()), sum(planned.values()), error) from error
    await record_erasure(append, prefixes)
    done = LabelErasure(dict(sorted(erased.items())), False, pending.total(), namespaces)
    may_delete = await erase_ended_timers(remove, partition_count)
    check_complete(done, may_read_all=not is_restricted, may_delete=may_delete)
    return done


def check_complete(done: LabelErasure, *, may_read_all: bool = True, may_delete: bool = True) -> None:
    """Raise `ErasureIncomplete` if an erasure has `done` only what the user's grants allow. It cannot say
    whether the other streams have the labels, because that would reveal their content."""
    if may_read_all and may_delete:
        return
    lacks = {}
    if not may_read_all:
        lacks["read"] = "The streams that the user may not read were not searched, and keep their data"
    if not may_delete:
        lacks["delete"] = "The data of cancelled and replaced timers is left"
    raise ErasureIncomplete(
        f"the erasure is incomplete. It has erased {pluralize(done.events, 'event')} and cancelled"
        f" {pluralize(done.timers, 'timer')}. {'. '.join(lacks.values())}. Repeat it as a user who has the"
        " role read on all streams, and the role delete; or both roles in each of its namespaces",
        roles=list(lacks),
        events=done.events,
        streams=done.streams,
        timers=done.timers,
    )


async def record_erasure(append: Append, prefixes: tuple[str, ...] = ()) -> None:
    """Record the time of an erasure by label. It has not found the events that were deleted by then,
    and an export or a read model may still have them. Raises `OutcomeUnknown`."""

    async def move(time_us: int) -> None:
        names = LABEL_ERASURE_MARK, *dict.fromkeys(map(within_mark, prefixes))
        for count in dict.fromkeys((len(names), 1)):  # a node of 0.13 may allow only the first
            marks = tuple(Mark(name, time_us, 0) for name in names[:count])
            with suppress(AccessDenied):  # the user may delete nothing
                await append(AppendRequest((), marks=marks, partition=0, timestamp_us=UNDATED_US))
                return

    time_us = time.time_ns() // 1000
    try:
        with suppress(OutcomeUnknown, Unavailable):  # the retry of a move is not idempotent
            return await move(time_us)
    except MarkRefused as refused:  # another clock is ahead, and receipts must still see a new erasure
        time_us = refused.details.get("position", 0) + 1
    try:
        with suppress(MarkRefused):
            await move(max(time_us, time.time_ns() // 1000))
    except Unavailable as error:
        raise OutcomeUnknown(
            f"the erasure is not recorded, and it is safe to repeat it: {error.message}", cause=error.code
        ) from error


async def erase_ended_timers(remove: Remove, partition_count: int, tag: str | None = None) -> bool:
    """Store a *timer barrier* in the tag's partition, or else in all. Returns False if the user may delete
    nothing. Raises `OutcomeUnknown`.

    The data of ended timers stays in superseded timer records, where no search finds it. A barrier is a
    deletion record that removes nothing. It counts as cleared only when scavenging has pruned the timer
    records before it, so purges and the checks of checkpoints and backups cover them.
    """
    rejected: list[int] = []

    async def store(partition: int) -> None:
        try:
            with suppress(NotFound):  # the partition needs none
                await remove(timer_barrier(partition, partition_count))
        except AccessDenied:
            rejected.append(partition)

    partitions = range(partition_count) if tag is None else [partition_of_tag(tag, partition_count)]
    try:
        await for_each(partitions, store)
    except AllsourceError as error:
        raise OutcomeUnknown(
            "the removal may not cover the data of cancelled and replaced timers, and it is safe to repeat"
            f" it: {error.message}",
            cause=error.code,
        ) from error
    return not rejected


class _Erasable(NamedTuple):
    """The result of an erasure's search."""

    versions: dict[str, list[int]]
    """Those of the found events within the scope, by stream."""
    is_restricted: bool
    """Whether the search has left out streams within the scope."""
    scope: ErasureScope | None


def _is_within(scope: ErasureScope | None, stream: str) -> bool:
    return scope is None or scope.covers(stream)


async def _versions_found(
    first: FindEvents, partition_count: int, fetch: Fetch, prefixes: tuple[str, ...]
) -> _Erasable:
    merge = MergedFind(first, partition_count, PAGE_EVENTS)
    versions: dict[str, list[int]] = {}
    while merge.questions():
        for event in await next_events(merge, fetch):
            versions.setdefault(event.stream, []).append(event.version)
    scope = merge.erasable.pop() if len(merge.erasable) == 1 else None
    is_restricted = merge.is_restricted and scope is None
    if prefixes:
        granted, scope = scope, ErasureScope((), (), prefixes)
        if granted and not granted.includes(scope):
            namespaces = namespaces_text(granted.namespaces)
            raise AccessDenied(
                f"this user erases only within {namespaces}; name no other prefix", role="delete"
            )
    within = {stream: some for stream, some in versions.items() if _is_within(scope, stream)}
    return _Erasable(within, is_restricted, scope)


async def _ranges_of(versions: list[int]) -> Ranges:
    """The versions as ranges. It pauses between pages, because a node's event loop may run it."""
    ranges: list[tuple[int, int]] = []
    versions.sort()  # they were found in order, so this is quick
    for start in range(0, len(versions), PAGE_EVENTS):
        if start:
            await asyncio.sleep(0)
        ranges[-1:] = merged(
            [*ranges[-1:], *((each, each) for each in versions[start : start + PAGE_EVENTS])]
        )
    return tuple(ranges)


def _incomplete(erased: int, planned: int, error: AllsourceError) -> OutcomeUnknown:
    """The error for an erasure that has begun. It is never a definite one, which would claim that nothing
    has changed."""
    return OutcomeUnknown(
        f"the erasure stopped after at least {erased} of {pluralize(planned, 'event')}, and it is safe to"
        f" repeat it: {error.message}",
        erased=erased,
        cause=error.code,
    )
