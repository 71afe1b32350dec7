"""Maps the events of one context to streams and tag numbers.

A context has a tag, and each originator a stream under it: ``{BankAccounts}/0b6f5c1e-...``. So one append
can hold the events of several aggregates, and `Event.tag_number` is the application's sequence: gapless,
and both numbered and visible in the order of recording.

Optimistic concurrency keeps versions unique. The originator's version at the end of its stream is cached or
read. A writer that loses a race reads again, finds its version taken, and raises `IntegrityError`.

Snapshots may arrive out of order without a conflict, for example from two threads. Such an event records
the highest version before it, which tells a backward read how far to look. An aggregate's own events are
always in order.

A deleted aggregate does not exist, and can be created again. A selection that needs truncated or erased
events raises `EventsDeleted`.
"""

import asyncio
import heapq
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import groupby
from typing import NamedTuple

from eventsourcing.persistence import StoredEvent

from allsource.common.subscriptions.losses import Losses
from allsource.common.subscriptions.subscription import OnDeleted
from allsource.eventsourcing.library import IntegrityError
from allsource.eventsourcing.mapping import behind, new_event, versions_of
from allsource.eventsourcing.notification_ids import NotificationIds
from allsource.repository.api import EventStreamRepository, feed_of, history_after
from allsource.storage.model.answers import AppendResult, Removals, StreamAppend, removals_of
from allsource.storage.model.deletion.deletions import record_of
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import (
    AllsourceError,
    EventsDeleted,
    NotFound,
    OutcomeUnknown,
    StreamDeleted,
    Unavailable,
    WrongExpectedVersion,
)
from allsource.storage.model.events import Event, NewEvent
from allsource.storage.model.expected import Expectation
from allsource.storage.model.history import current_history
from allsource.storage.model.partition import partition_of_tag
from allsource.storage.model.reads.subscriptions import EventSource
from allsource.storage.model.recent import Recent
from allsource.storage.model.stream_names.prefixes import Prefix

HEADS_MAX = 4096
"""The number of cached stream heads, in each of two generations."""
_PAGE = 100
"""The size of the first page of a backward read without a limit."""

_log = logging.getLogger("allsource.eventsourcing")


PAUSES_S = (0.1, 0.2, 0.4, 0.8)
"""The delay before each retry. Each attempt may also take the repository's full timeout."""


class OriginatorHead(NamedTuple):
    """The end of an originator's stream: the stream's version, and the originator's highest one."""

    version: int
    highest: int


_NO_EVENTS = OriginatorHead(0, -1)


class _New(NamedTuple):
    stream: str
    version: int
    event: NewEvent


class Range(NamedTuple):
    """A selection of an originator's events: versions above `gt` and up to `lte`, at most `most` of them,
    ascending or (`desc`) descending."""

    gt: int | None = None
    lte: int | None = None
    desc: bool = False
    most: int | None = None

    def holds(self, version: int) -> bool:
        return (self.gt is None or version > self.gt) and (self.lte is None or version <= self.lte)


class Sequences:
    """The events of one context. Each call runs in the event loop of the repository that it receives."""

    def __init__(self, tag: str, *, may_come_late: bool, on_deleted: OnDeleted = "raise") -> None:
        """`tag`: without its braces. `on_deleted`: what a reader of the sequence does at a truncation."""
        self.tag = tag
        self.prefix = f"{{{tag}}}/"
        self._may_come_late = may_come_late
        self._heads: Recent[str, OriginatorHead] = Recent(HEADS_MAX)
        self._ids = NotificationIds(tag)
        self._appended_in: int | None = None
        """The history of the last append for which `_ids` was read."""
        self._on_deleted = on_deleted
        self._truncations: Losses | None = None

    def partition(self, events: EventStreamRepository) -> int:
        """The partition of the context's tag."""
        return partition_of_tag(self.tag, events.partition_count)

    def source(self, events: EventStreamRepository) -> EventSource:
        """The context's sequence."""
        return EventSource("tag", self.partition(events), self.tag)

    async def notification_ids(self, events: EventStreamRepository) -> NotificationIds:
        """The ids of the context's sequence, in the store's current history."""
        lineage = await feed_of(events).lineage(self.source(events), self._ids.lineage)
        if lineage != self._ids.lineage:
            self._ids = NotificationIds(self.tag, lineage)
        return self._ids

    async def removals(self, events: EventStreamRepository, originator_id: object) -> Removals | None:
        """What was removed from an originator's events; None if its stream is deleted."""
        return await _removals(events, f"{self.prefix}{originator_id}")

    async def deliverable(
        self, events: EventStreamRepository, first: int, last: int, found: Sequence[Event], deleted: int
    ) -> list[Event]:
        """Those of the events `found` from the number `first` to `last` that are not erased.

        A deleted aggregate and an erased event are meant to be missed, and are only logged. The rest of a
        truncated aggregate would make a view wrong, so that raises `EventsDeleted`.
        """
        if deleted and self._on_deleted == "raise" and await self._is_truncated_from(events, first):
            raise EventsDeleted(
                f"{self.tag} has lost {deleted} of the notifications {first} to {last}, and retention or a"
                " truncation may have deleted them before this reader got there. To pass over them, set"
                f" {self.tag.upper()}_ALLSOURCE_ON_DELETED=skip",
                count=deleted,
            )
        kept = [event for event in found if not event.erased]
        if deleted or len(kept) < len(found):
            _log.warning(
                "a reader of %s skips %d deleted and %d erased events among the notifications %d to %d",
                *(self.tag, deleted, len(found) - len(kept), first, last),
            )
        return kept

    async def _is_truncated_from(self, events: EventStreamRepository, first: int) -> bool:
        """Whether an aggregate was truncated after the event before this number was recorded. A deleted
        event has no stream any more, so the order of the deletion records is all that can be known."""
        if self._truncations is None:
            read = partial(feed_of(events).deletion_records, self.partition(events))
            self._truncations = Losses(read, self.prefix, _is_truncation)
        before = (
            await events.read_tag(self.tag, from_number=first - 1, limit=1, backward=True)
            if first > 1
            else []
        )
        history = current_history((await self.notification_ids(events)).lineage)
        return await self._truncations.are_recorded(before[0].position + 1 if before else 1, history)

    # -- recording

    async def insert(
        self, events: EventStreamRepository, stored: Sequence[StoredEvent], marks: Sequence[Mark] = ()
    ) -> list[int]:
        """Record at least one event and move marks, atomically. Returns the events' notification ids.

        Raises `IntegrityError` for a version that exists, and the errors of `events.append`.
        """
        new = [
            _New(f"{self.prefix}{item.originator_id}", item.originator_version, new_event(item))
            for item in stored
        ]
        is_sure = False
        while True:
            heads: dict[str, OriginatorHead] = {}
            for item in new:
                if item.stream not in heads:
                    heads[item.stream] = await self._head(events, item, read=is_sure)
            try:
                appends = await self._arranged(events, new, heads)
                result = await append_idempotently(partial(events.append, *appends, marks=marks))
            except (IntegrityError, WrongExpectedVersion) as error:
                if is_sure and isinstance(error, IntegrityError):
                    raise
                is_sure = True
                continue
            for stream, _, version in result.streams:
                self._heads.put(stream, heads[stream]._replace(version=version))
            return await self._ids_of(events, result, len(new))

    async def _ids_of(self, events: EventStreamRepository, result: AppendResult, count: int) -> list[int]:
        """The ids of an append's events. It has committed, so this raises no error."""
        if (history := history_after(events, result)) != self._appended_in:
            try:
                await self.notification_ids(events)
            except AllsourceError as error:
                _log.warning("events of %s are recorded, but their ids are unknown: %s", self.tag, error)
                return []
            self._appended_in = history
        return [self._ids.id_of(result.tag_number - later) for later in reversed(range(count))]

    async def _head(self, events: EventStreamRepository, first: _New, *, read: bool) -> OriginatorHead:
        """The head of these events' stream: read if `read` is set, otherwise cached or guessed (an event of
        version 0 or 1 is the first). A wrong guess makes the append fail its version check."""
        if not read:
            known = self._heads[first.stream]
            if known is not None:
                return known
            if first.version <= 1:
                return _NO_EVENTS
        try:
            last = await events.read_stream(first.stream, limit=1, backward=True)
            if last:
                return _head_at(last[0])
            if not self._may_come_late:
                raise _incomplete(first.stream, "deleted")
            return OriginatorHead((await events.stream_info(first.stream)).current_version, -1)
        except NotFound as missing:
            if "deleted_at" in missing.details and first.version > 1 and not self._may_come_late:
                raise _deleted_since(first.stream) from None
            return _NO_EVENTS

    async def _arranged(
        self, events: EventStreamRepository, new: Sequence[_New], heads: dict[str, OriginatorHead]
    ) -> list[StreamAppend]:
        """Build the appends of these events, and advance `heads`."""
        placed: list[tuple[str, Expectation, NewEvent]] = []
        checked: set[str] = set()  # once is enough, and the later versions of a reopened stream are unknown
        for number, (stream, version, event) in enumerate(new):
            before = heads[stream]
            if version <= before.highest:
                if not self._may_come_late or await self._is_there(events, new[:number], new[number]):
                    raise IntegrityError(
                        f"version {version} of {stream!r} is taken; it is at {before.highest}"
                    )
                event = behind(event, before.highest)
            elif version > max(before.highest + 1, 1) and before.version and not self._may_come_late:
                removals = await _removals(events, stream)  # the library allows gaps, but makes none
                if removals is None or removals.first_version > 1:
                    raise _deleted_since(stream)
            heads[stream] = OriginatorHead(before.version + 1, max(version, before.highest))
            placed.append((stream, "any" if stream in checked else before.version, event))
            checked.add(stream)
        runs = [list(run) for _, run in groupby(placed, key=lambda row: row[0])]
        return [StreamAppend(run[0][0], [event for *_, event in run], run[0][1]) for run in runs]

    async def _is_there(self, events: EventStreamRepository, before: Sequence[_New], wanted: _New) -> bool:
        if any(other[:2] == wanted[:2] for other in before):
            return True
        return bool(await self._backward(events, wanted.stream, Range(wanted.version - 1, wanted.version)))

    # -- reading

    async def select(
        self, events: EventStreamRepository, originator_id: object, wanted: Range
    ) -> list[Event]:
        """Select an originator's events; none if it has no stream."""
        stream = f"{self.prefix}{originator_id}"
        if wanted.most is not None and wanted.most < 1:
            return []
        if self._may_come_late:
            return [event for event in await self._backward(events, stream, wanted) if not event.erased]
        selected = await (self._backward if wanted.desc else self._forward)(events, stream, wanted)
        if any(event.erased for event in selected):
            raise _incomplete(stream, "erased")
        return selected

    async def _forward(self, events: EventStreamRepository, stream: str, wanted: Range) -> list[Event]:
        """Read an ordered stream. Its originator versions normally start at 0 or 1 without gaps, so the
        read starts at version `gt`, and the first event shows whether any was skipped."""
        start = max(1, wanted.gt or 1)
        limit = None if wanted.most is None else wanted.most + 2  # with version `gt`, and the one before
        if wanted.lte is not None:
            up_to = wanted.lte + 2 - start  # versions ascend from at least 0, so no later event can match
            if up_to < 1:
                return []
            limit = up_to if limit is None else min(limit, up_to)
        read = await _read(events, stream, from_version=start, limit=limit)
        if read is None:
            return []
        if not read or versions_of(read[0]).version > start or _is_shifted(read[0], start):
            if start > 1 or limit is not None:
                read = await _read(events, stream, limit=None) or []
            await _check_beginning(events, stream, read, wanted)
        if read and limit is None:
            self._heads.put(stream, _head_at(read[-1]))
        # An erased event has lost its originator version, so it may be a wanted one.
        selected = [event for event in read if event.erased or wanted.holds(versions_of(event).version)]
        return selected[: wanted.most]

    async def _backward(self, events: EventStreamRepository, stream: str, wanted: Range) -> list[Event]:
        """Read backward from the end until no earlier event can match."""
        matches: list[tuple[int, int, Event]] = []
        start = None if wanted.lte is None or self._may_come_late else max(1, wanted.lte + 1)
        limit = _PAGE if wanted.most is None or not wanted.desc else wanted.most + (wanted.lte is not None)
        is_guess = True
        while True:
            page = await _read(events, stream, from_version=start, limit=limit, backward=True)
            if page is None:
                return []
            if is_guess and start and (not page or _is_shifted(page[0], page[0].version)):
                start, is_guess = None, False
                continue
            is_guess = False
            if page and start is None:
                self._heads.put(stream, _head_at(page[0]))
            for event in page:
                version, highest = versions_of(event)
                if wanted.holds(version):
                    matches.append((version, event.version, event))
                if _is_enough(matches, wanted, highest - (version == highest)):
                    return _chosen(matches, wanted)
            if not page or page[-1].version == 1:
                return _chosen(matches, wanted)
            start, limit = page[-1].version - 1, 4 * limit


def _is_shifted(event: Event, start: int) -> bool:
    """Whether deletions mislead a read that began at version `start`, and found this event first."""
    return event.version > start or versions_of(event).version < event.version - 1


async def _check_beginning(
    events: EventStreamRepository, stream: str, every: Sequence[Event], wanted: Range
) -> None:
    """Raise `EventsDeleted` if a truncation has deleted wanted events. `every` is the whole stream."""
    after = -1 if wanted.gt is None else wanted.gt
    if every and (every[0].version == 1 or versions_of(every[0]).version <= after + 1):
        return
    with suppress(NotFound):
        if removals_of(await events.stream_info(stream)).is_truncated:
            raise _incomplete(stream, "deleted")


async def _removals(events: EventStreamRepository, stream: str) -> Removals | None:
    try:
        return removals_of(await events.stream_info(stream))
    except NotFound as missing:
        return None if "deleted_at" in missing.details else Removals()
    except StreamDeleted:
        return None


def _deleted_since(stream: str) -> IntegrityError:
    return IntegrityError(f"{stream!r} was deleted after it was loaded")


def _incomplete(stream: str, how: str) -> EventsDeleted:
    return EventsDeleted(
        f"events of {stream!r} were {how}, so the aggregate cannot be rebuilt; delete the whole stream to"
        " remove the aggregate",
        stream=stream,
    )


def _is_enough(matches: Sequence[tuple[int, int, Event]], wanted: Range, highest_before: int) -> bool:
    """Whether the selection is complete, given that all remaining versions are at most `highest_before`."""
    if wanted.gt is not None and highest_before <= wanted.gt:
        return True
    if not wanted.desc or wanted.most is None or len(matches) < wanted.most:
        return False
    return heapq.nlargest(wanted.most, matches)[-1][0] > highest_before


def _chosen(matches: list[tuple[int, int, Event]], wanted: Range) -> list[Event]:
    return [event for *_, event in sorted(matches, reverse=wanted.desc)][: wanted.most]


def _head_at(event: Event) -> OriginatorHead:
    return OriginatorHead(event.version, versions_of(event).highest)


async def _read(
    events: EventStreamRepository,
    stream: str,
    *,
    from_version: int | None = None,
    limit: int | None,
    backward: bool = False,
) -> list[Event] | None:
    """A page of a stream; None if the stream does not exist."""
    try:
        return await events.read_stream(stream, from_version=from_version, limit=limit, backward=backward)
    except NotFound, StreamDeleted:
        return None


def _is_truncation(record: Event, prefix: Prefix) -> bool:
    command, state = record_of(record.data, record.metadata)
    return command.stream.startswith(prefix) and state.removals.is_truncated


async def append_idempotently(append: Callable[[], Awaitable[AppendResult]]) -> AppendResult:
    """Make an idempotent append and return its result.

    Raises `OutcomeUnknown` if the outcome stays unknown, and `IntegrityError` if an append from before this
    call had the same events or moved the same marks.
    """
    doubt: OutcomeUnknown | None = None
    for pause_s in (*PAUSES_S, None):
        try:
            answer = await append()
        except OutcomeUnknown as error:
            doubt = error
        except Unavailable:
            if doubt is None:
                raise
        else:
            if answer.duplicate and doubt is None:
                raise IntegrityError("these events, or this position, were recorded before")
            return answer
        if pause_s is not None:
            await asyncio.sleep(pause_s)
    assert doubt is not None
    raise doubt
