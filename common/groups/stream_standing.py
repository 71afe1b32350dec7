"""Works out where a consumer group stands with one stream.

A group stores positions in partitions, so a bisection of the stream finds the version that it has reached.
A notice of a removal counts for the stream that it is about, although it has no version there.
"""

from collections.abc import Callable, Sequence
from contextlib import aclosing, suppress
from typing import Literal, NamedTuple, Protocol

from allsource.storage.groups.group_records import (
    DeadLetters,
    GroupFailure,
    GroupReader,
    GroupRetry,
    subjects_of,
)
from allsource.storage.model.errors import AccessDenied, NotFound, StreamDeleted
from allsource.storage.model.events import Event
from allsource.storage.model.reads.notices import Notice
from allsource.storage.model.stream_names.group_filter import GroupFilter
from allsource.storage.model.stream_names.groups import is_bookkeeping

EXAMINED_MAX = 1000
"""How many events a search for one that passes the filter examines. The next is assumed to pass."""

type Standing = Literal["handled", "waiting", "retrying", "parked", "failed", "outside_filter"]


class _StandingFields(NamedTuple):
    group: str
    status: Standing
    handled_version: int
    """The group has handled, skipped, discarded or filtered out every event up to this version."""
    current_version: int
    """The version of the stream's newest event."""
    parked: int = 0
    """The number of the stream's parked events, including the notices about it."""
    discarded: int = 0
    """The number of its events that the group has given up."""
    attempts: int = 0
    """The failed attempts at the event that is retried or parked."""
    error: str = ""
    """The error of that event, or of the one that the stream waits for."""
    waits_for: Literal["", "resume", "member", "database", "stream"] = ""
    """What a `waiting` stream waits for; empty if the group has just not got to it."""
    blocking_stream: str = ""
    """With `waits_for="stream"`, the stream whose event is being retried or has stopped a member."""


class StreamStanding(_StandingFields):
    """Where a consumer group stands with a stream. As a tuple, it lacks `skipped_versions`."""

    skipped_versions: tuple[int, int] | None = None
    """The first and the last version that a skip or a reset has passed over, if any. A group records only
    the last skip of each partition."""


class _Placed(Protocol):
    """A record about an event."""

    @property
    def stream(self) -> str: ...

    @property
    def position(self) -> int: ...


class GroupFacts(NamedTuple):
    """What a group has stored about a stream's partition. The retries and failures of an ordered group are
    those of all partitions."""

    name: str
    filter: GroupFilter
    position: int
    paused: bool
    has_member: bool
    letters: DeadLetters
    retries: Sequence[GroupRetry]
    failures: Sequence[GroupFailure]
    deletions: str
    """The partition's deletion stream, which holds the notices."""
    skipped: range
    """The positions of the partition's last skip."""


class NoticesAbout:
    """Finds the notices about a stream. The groups of a list share it, so each record is read once."""

    def __init__(self, store: GroupReader, stream: str) -> None:
        self.stream = stream
        self._store = store
        self._positions: set[int] = set()
        self._oldest: Event | None = None
        """The last record that was read, going backward."""

    async def after(self, position: int, deletions: str) -> set[int]:
        """The positions of the notices after this one. `deletions` is the partition's deletion stream."""
        oldest = self._oldest
        if oldest is None or (oldest.position > position and oldest.version > 1):
            start = None if oldest is None else oldest.version - 1
            older = self._store.stream(deletions, from_version=start, backward=True, page=100)
            with suppress(AccessDenied, NotFound):
                async with aclosing(older) as records:
                    async for record in records:
                        self._oldest = record
                        if (notice := Notice.of(record)) and notice.stream == self.stream:
                            self._positions.add(record.position)
                        if record.position <= position:
                            break
        return {each for each in self._positions if each > position}


async def standing_of(
    store: GroupReader, stream: str, group: GroupFacts, about: NoticesAbout
) -> StreamStanding:
    """Raises the errors of a read of the stream, except for a deleted stream whose notice the group has not
    handled."""
    try:
        standing, is_waiting = await _with_events(store, stream, group)
        skipped = await _skipped_versions(store, stream, group, standing)
    except (NotFound, StreamDeleted) as missing:
        if not (notices := await _open_notices(store, about, group)):
            raise
        version = missing.details.get("deleted_at", 0)
        standing, is_waiting = StreamStanding(group.name, "handled", version, version), False
        skipped = None
    else:
        notices = await _open_notices(store, about, group)

    def is_about(each: _Placed) -> bool:
        return each.stream == stream or (each.stream == group.deletions and each.position in notices)

    standing = standing._replace(discarded=sum(map(is_about, group.letters.discarded.values())))
    if stuck := _stuck(standing, stream, group, is_about):
        standing = stuck
    elif is_waiting or notices - group.letters.discarded.keys():
        standing = _waiting(standing._replace(status="waiting"), group)
    standing.skipped_versions = skipped
    return standing


async def _skipped_versions(
    store: GroupReader, stream: str, group: GroupFacts, standing: StreamStanding
) -> tuple[int, int] | None:
    """The stream's versions in the last skip, from the first one that passes the filter."""
    if not group.skipped or standing.status == "outside_filter":
        return None
    last = await _version_at(store, stream, group.skipped[-1], standing.handled_version)
    before = await _version_at(store, stream, group.skipped[0] - 1, last)
    first = await _next_wanted(store, stream, before + 1, group.filter) if before < last else 0
    return (first, last) if 0 < first <= last else None


async def _with_events(store: GroupReader, stream: str, group: GroupFacts) -> tuple[StreamStanding, bool]:
    """What the group's position says about the stream's events, and whether one of them waits."""
    wanted = group.filter
    newest = await store.read_stream(stream, limit=1, backward=True)
    current = newest.current_version
    if newest.events and newest.events[0].position <= group.position:
        reached = current
    else:
        reached = await _version_at(store, stream, group.position, current)
    is_followed = stream.startswith(wanted.prefixes or wanted.prefix)
    waiting = (
        await _next_wanted(store, stream, reached + 1, wanted) if is_followed and reached < current else 0
    )
    standing = StreamStanding(group.name, "handled", waiting - 1 if waiting else current, current)
    if waiting or (is_followed and (not newest.events or await _next_wanted(store, stream, 1, wanted))):
        return standing, waiting > 0
    return standing._replace(status="outside_filter"), False


async def _open_notices(store: GroupReader, about: NoticesAbout, group: GroupFacts) -> set[int]:
    """The positions of the notices about a stream that are parked, discarded or still to come."""
    stream, wanted, letters = about.stream, group.filter, group.letters
    subjects = await subjects_of(store, [*letters.parked.values(), *letters.discarded.values()])
    positions = {position for (_, position), subject in subjects.items() if subject == stream}
    if wanted.notices and stream.startswith(wanted.prefixes or wanted.prefix):
        positions |= await about.after(group.position, group.deletions)
    return positions


def _stuck(
    standing: StreamStanding, stream: str, group: GroupFacts, is_about: Callable[[_Placed], bool]
) -> StreamStanding | None:
    """The standing of a stream that has an event or a notice that is retried, is parked or has failed."""
    parked = sorted(filter(is_about, group.letters.parked.values()))
    standing = standing._replace(parked=len(parked))
    for retry in filter(is_about, group.retries):
        handled = retry.version - 1 if retry.stream == stream else standing.handled_version
        return standing._replace(
            status="retrying", handled_version=handled, attempts=retry.attempt, error=retry.error
        )
    for event in parked[:1]:
        before = [max(0, each.version - 1) for each in parked if each.stream == stream]
        handled = min([standing.handled_version, *before[:1]])
        return standing._replace(
            status="parked", handled_version=handled, attempts=event.attempts, error=event.error
        )
    for failure in filter(is_about, group.failures):
        return standing._replace(status="failed", error=failure.error)
    return None


def _waiting(standing: StreamStanding, group: GroupFacts) -> StreamStanding:
    if group.paused:
        return standing._replace(waits_for="resume")
    causes: list[GroupRetry | GroupFailure] = [*group.retries, *group.failures]
    for cause in causes:
        if cause.stream:
            return standing._replace(waits_for="stream", blocking_stream=cause.stream, error=cause.error)
    if group.retries:
        return standing._replace(waits_for="database", error=group.retries[0].error)
    error = causes[0].error if causes else ""
    return standing._replace(waits_for="" if group.has_member else "member", error=error)


async def _first(store: GroupReader, stream: str, version: int) -> Event | None:
    """The first event from a version on."""
    async with aclosing(store.stream(stream, from_version=version, page=1)) as events:
        return await anext(events, None)


async def _version_at(store: GroupReader, stream: str, position: int, high: int) -> int:
    """The last version up to `high` whose event is at or before a position; 0 if there is none."""
    low = 0
    while low < high:
        middle = (low + high + 1) // 2
        event = await _first(store, stream, middle)
        if event is not None and event.position <= position:
            low = event.version
        else:
            high = middle - 1
    return low


async def _next_wanted(store: GroupReader, stream: str, version: int, wanted: GroupFilter) -> int:
    """The first version from this one on whose type passes the filter; 0 if there is none."""
    left, page = EXAMINED_MAX, 100 if wanted.types or wanted.not_types else 1
    async with aclosing(store.stream(stream, from_version=version, page=page)) as events:
        async for event in events:
            is_own = is_bookkeeping(stream, event.type, wanted.types, wanted.prefixes or wanted.prefix)
            if not left or (wanted.matches_type(event.type) and not is_own):
                return event.version
            left -= 1
    return 0
