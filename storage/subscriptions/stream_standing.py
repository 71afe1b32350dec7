"""Works out where a consumer group stands with one stream.

A group stores positions in partitions, so a bisection of the stream finds the version that it has reached.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import aclosing
from typing import Literal, NamedTuple, TypeAlias

from allsource.storage.model.events import Event
from allsource.storage.model.group_filter import GroupFilter
from allsource.storage.model.groups import is_bookkeeping
from allsource.storage.subscriptions.group_records import DeadLetters, GroupFailure, GroupReader, GroupRetry

EXAMINED_MAX = 1000
"""How many events a search for one that passes the filter examines. The next is assumed to pass."""

Standing: TypeAlias = Literal["handled", "waiting", "retrying", "parked", "failed", "outside_filter"]


class StreamStanding(NamedTuple):
    """Where a consumer group stands with a stream."""

    group: str
    status: Standing
    handled_version: int
    """The group has handled, skipped, discarded or filtered out every event up to this version."""
    current_version: int
    """The version of the stream's newest event."""
    parked: int = 0
    """The number of the stream's parked events."""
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


async def standing_of(store: GroupReader, stream: str, group: GroupFacts) -> StreamStanding:
    """Raises the errors of a read of the stream."""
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
    discarded = sum(event.stream == stream for event in group.letters.discarded.values())
    standing = standing._replace(discarded=discarded)
    if stuck := _stuck(standing, stream, group):
        return stuck
    if waiting:
        return _waiting(standing._replace(status="waiting"), group)
    if is_followed and (not newest.events or await _next_wanted(store, stream, 1, wanted)):
        return standing
    return standing._replace(status="outside_filter")


def _stuck(standing: StreamStanding, stream: str, group: GroupFacts) -> StreamStanding | None:
    """The standing of a stream that has an event that is retried, is parked or has failed."""
    parked = group.letters.of_stream(stream)
    standing = standing._replace(parked=len(parked))
    for retry in group.retries:
        if retry.stream == stream:
            return standing._replace(
                status="retrying",
                handled_version=retry.version - 1,
                attempts=retry.attempt,
                error=retry.error,
            )
    for event in parked[:1]:
        handled = min(standing.handled_version, max(0, event.version - 1))
        return standing._replace(
            status="parked", handled_version=handled, attempts=event.attempts, error=event.error
        )
    for failure in group.failures:
        if failure.stream == stream:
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
            if not left or (wanted.matches_type(event.type) and not is_bookkeeping(stream, event.type)):
                return event.version
            left -= 1
    return 0
