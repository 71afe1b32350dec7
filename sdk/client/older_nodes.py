"""Lookups, and appends with `compares_data` or `own_key`, also for nodes up to 0.6, which reject them.

Such a node reveals what it has stored under an id only in the error of an append that cannot succeed
(`_by_failing_append`). A retry in another context then reads the stored events, and repeats their metadata
and labels.

The client remembers for a few seconds that a partition has rejected a request, and then begins with the old
way. It accepts only those answers that a current node gives too: an unknown id, and an append without a
conflict. For any other, it asks in the current way first, so the memory never changes a result.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from time import monotonic
from typing import Any, NamedTuple

from allsource.storage.appending.causes import Send
from allsource.storage.model.answers import AppendedStream, AppendResult
from allsource.storage.model.appends.append import AppendPart, AppendRequest, append_part
from allsource.storage.model.appends.append_context import as_stored, without_context
from allsource.storage.model.appends.stored_ids import FoundAppend, IdsPage, LookupIds
from allsource.storage.model.chunks import unpack_chunks
from allsource.storage.model.errors import (
    AccessDenied,
    EventIdConflict,
    InvalidRequest,
    NotFound,
    StreamDeleted,
    UpgradeRequired,
    WrongExpectedVersion,
)
from allsource.storage.model.events import Event, NewEvent
from allsource.storage.model.expected import NEVER_MET
from allsource.storage.model.labels import labels_of

REMEMBER_S = 5.0


class Calls(NamedTuple):
    """The requests of a client to one partition."""

    partition: int
    send: Send
    fetch: Callable[[LookupIds], Awaitable[IdsPage]]
    read_stream: Callable[..., Awaitable[Any]]


class OlderNodes:
    """What one client knows of the partitions that an older node serves."""

    def __init__(self) -> None:
        self._until: dict[int, float] = {}

    def _is_older(self, partition: int) -> bool:
        return monotonic() < self._until.get(partition, 0.0)

    async def lookup(self, request: LookupIds, calls: Calls, *, needs_results: bool = True) -> IdsPage:
        """One page. Without `needs_results`, the page of an older node has only the versions, the first
        position and the time of each append. A node before 0.5 raises `EventIdConflict` for a known id."""
        if self._is_older(calls.partition):
            with suppress(AccessDenied, InvalidRequest, EventIdConflict):
                if not (page := await _older_page(request, calls)).appends:
                    return page
        try:
            page = await calls.fetch(request)
        except UpgradeRequired:
            self._until[calls.partition] = monotonic() + REMEMBER_S
        else:
            self._until.pop(calls.partition, None)
            return page
        page = await _older_page(request, calls)
        if not needs_results:
            return page
        return page._replace(appends=tuple([await _completed(each, calls) for each in page.appends]))

    async def append(self, request: AppendRequest, own: AppendRequest | None, calls: Calls) -> AppendResult:
        """Send an append that may need a current node. `own` is the append without a context, if known."""
        if not request.compares_data and request.own_key is None:
            return await calls.send(request)
        if request.parts and self._is_older(calls.partition):
            with suppress(EventIdConflict):
                return await calls.send(request._replace(compares_data=False))
        try:
            return await calls.send(request)
        except UpgradeRequired:
            self._until[calls.partition] = monotonic() + REMEMBER_S
        request = request._replace(compares_data=False, own_key=None)
        try:
            return await calls.send(request)
        except EventIdConflict as conflict:
            if conflict.details.keys() & {"reason", "stored"} or not request.parts:
                raise
            if (repeated := await _repeated(request, own, calls)) == request:
                raise
        return await calls.send(repeated)


async def _by_failing_append(
    parts: list[AppendPart], send: Send, **options: Any
) -> AppendResult | EventIdConflict | WrongExpectedVersion | StreamDeleted:
    """The response to these parts with a version that no stream reaches, so that nothing is written."""
    never = tuple([part._replace(expected=NEVER_MET) for part in parts])
    try:
        return await send(AppendRequest(never, **options))
    except (EventIdConflict, WrongExpectedVersion, StreamDeleted) as error:
        return error


async def begun_before_0_5(
    stream: str, event: NewEvent, labels: Iterable[str], calls: Calls
) -> tuple[int, int, int] | None:
    """The first and the last version and the time of the append that this event has begun, if any. A node
    before 0.5 tells them only for the whole event."""
    with suppress(InvalidRequest, AccessDenied):
        own = labels_of("labels", labels)
        part = append_part(stream, event, NEVER_MET)
        answer = await _by_failing_append([part], calls.send, labels=(own,) if own else ())
        if isinstance(answer, AppendResult):
            return answer.streams[0].first_version, answer.streams[0].last_version, answer.timestamp_us
        if "last_version" in (details := answer.details):
            first = details.get("first_version") or details["stored"][0][1]
            return first, details["last_version"], details["timestamp_us"]
    return None


def _part_with(stream: str, event_id: bytes) -> AppendPart:
    return append_part(stream, NewEvent("?", b"0", id=event_id), NEVER_MET)


async def _older_page(request: LookupIds, calls: Calls) -> IdsPage:
    """The response for as many ids as the node's limits allow in an append."""
    ids = request.ids
    try:
        return await _appends_with(request, calls)
    except (InvalidRequest, AccessDenied):  # a user's limits may be lower too
        if len(ids) == 1:
            raise
    except UpgradeRequired:
        if not request.keeps_ids:
            raise
        return await _older_page(request._replace(keeps_ids=False), calls)
    return await _older_page(request._replace(ids=ids[: len(ids) // 2]), calls)


async def _appends_with(request: LookupIds, calls: Calls) -> IdsPage:
    """Each conflict lists the ids of one stored append, so the others are sent again."""
    stream, ids = request.stream, request.ids
    left, size = list(range(len(ids))), len(ids)
    appends, began_kept = [], False
    while asked := left[:size]:
        parts = [_part_with(stream, ids[at]) for at in asked]
        answer = await _by_failing_append(parts, calls.send, keeps_ids=request.keeps_ids)
        if isinstance(answer, WrongExpectedVersion | StreamDeleted):
            began_kept |= bool(answer.details.get("keeps_ids"))
            left[:size], size = [], 2 * size
            continue
        if isinstance(answer, AppendResult):  # the stored events happen to equal those of the question
            first = answer.streams[0].first_version
            found = FoundAppend.of(answer, [(at, first + n, first + n) for n, at in enumerate(asked)])
        else:
            found = _append_in(answer, stream, asked)
        appends.append(found)
        known = {at for at, _, _ in found.parts}
        # The next stored append is probably of a similar size.
        left[:size], size = [at for at in asked if at not in known], 2 * len(known)
    return IdsPage(calls.partition, len(ids), tuple(appends), began_kept)


def _append_in(conflict: EventIdConflict, stream: str, asked: list[int]) -> FoundAppend:
    """The stored append, as far as the parts that the conflict lists describe it."""
    details = conflict.details
    if not (parts := tuple([(asked[at], first, last) for at, first, last in details.get("begun", ())])):
        raise conflict
    own = [version for _, *versions in parts for version in versions if version]
    streams = (AppendedStream(stream, min(own), max(own)),) if own else ()
    first = details["first_position"]
    last = first + max(own, default=0) - min(own, default=0)
    return FoundAppend(0, first, last, streams, 0, details["timestamp_us"], parts)


async def _completed(found: FoundAppend, calls: Calls) -> FoundAppend:
    """The append with its token, which only a retry gets. That needs all of its events."""
    with suppress(AccessDenied):
        for stream, first, last in found.streams:
            events = await _events(stream, first, last, calls)
            if len(events) == last + 1 - first and not any(event.erased for event in events):
                part = append_part(stream, list(map(NewEvent.again, events)), NEVER_MET)
                labels = (events[0].labels,) if events[0].labels else ()
                answer = await _by_failing_append([part], calls.send, labels=labels)
                if isinstance(answer, AppendResult):
                    return FoundAppend.of(answer, found.parts)
    return found


async def _events(stream: str, first: int, last: int, calls: Calls) -> list[Event]:
    events: list[Event] = []
    with suppress(NotFound, StreamDeleted):
        while 0 < first <= last:
            page = await calls.read_stream(stream, from_version=first, limit=last + 1 - first)
            events += [event for event in page.events if event.version <= last]
            first = page.events[-1].version + 1 if page.events else 0
    return events


async def _repeated(request: AppendRequest, own: AppendRequest | None, calls: Calls) -> AppendRequest:
    """The request as its events are stored. A user who may not read them can only try it without a
    context."""
    parts = [_part_with(part.stream, _first_id(part)) for part in request.parts]
    answer = await _by_failing_append(parts, calls.send)
    stored: list[Event] = []
    try:
        for at, first, last in answer.details.get("begun", ()) if isinstance(answer, Exception) else ():
            stored += await _events(parts[at].stream, first, last, calls)
    except AccessDenied:
        own = own or without_context(request)
        if list(map(_first_id, own.parts)) != list(map(_first_id, request.parts)):  # split for a batch
            return request
        pairs = zip(request.parts, own.parts, strict=True)
        plain = tuple(part._replace(chunks=other.chunks) for part, other in pairs)
        return request._replace(parts=plain, labels=own.labels)
    return as_stored(request, stored) if stored else request


def _first_id(part: AppendPart) -> bytes:
    return unpack_chunks(part.chunks[:1])[0][0]
