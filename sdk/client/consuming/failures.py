"""Records why a group's members stopped, so that the group's state can show it.

A failure is an event in a separate stream of the group. Nothing is written when its cause is gone: the
partition's marks show whether it still applies.
"""

from __future__ import annotations

import asyncio
import logging
from datetime import datetime
from typing import NamedTuple

from allsource.client.consuming.claim import attempted_position
from allsource.client.consuming.errors import HandlerFailed
from allsource.client.consuming.parking import ERROR_CHARACTERS_MAX
from allsource.client.consuming.store import Store
from allsource.storage.model.errors import AllsourceError, NotFound
from allsource.storage.model.events import Event, NewEvent
from allsource.storage.model.groups import FAILED, attempts_mark, failures_stream, mark_of_group

RECORDING_S = 5.0
"""The timeout for recording a failure."""
RECENT = 100
"""How many of the newest failures are read."""

_log = logging.getLogger("allsource.consumer")


class GroupFailure(NamedTuple):
    """An error that stopped a member."""

    partition: int
    position: int
    """The position of the event; 0 if no event was the cause."""
    stream: str
    """The stream of the event; empty if no event was the cause."""
    error: str
    time: datetime


async def record_failure(store: Store, group: str, partition: int, failure: AllsourceError) -> None:
    """Store a failure. If the cluster does not accept it, that is only logged."""
    event, message = {}, failure.message
    if isinstance(failure, HandlerFailed):
        event, message = failure.details, failure.stored_message or message
    try:
        async with asyncio.timeout(RECORDING_S):
            mark = await store.read_mark(partition, mark_of_group(group))
            record = {
                "partition": partition,
                "position": event.get("position", 0),
                "stream": event.get("stream", ""),
                "error": message.removeprefix(f"group {group!r}: ")[:ERROR_CHARACTERS_MAX],
                "generation": mark.generation,
            }
            await store.append(failures_stream(group), NewEvent.json(FAILED, record))
    except (AllsourceError, TimeoutError) as error:
        _log.warning("group %s: the failure was not recorded in the cluster: %r", group, error)


async def current_failures(store: Store, group: str) -> tuple[GroupFailure, ...]:
    """The newest failure of each partition, if it still applies. The newest comes first."""
    try:
        page = await store.read_stream(failures_stream(group), limit=RECENT, backward=True)
    except NotFound:
        return ()
    newest: dict[int, Event] = {}
    for event in page.events:
        if event.type == FAILED:
            newest.setdefault(event.json()["partition"], event)
    found = await asyncio.gather(*[_if_current(store, group, event) for event in newest.values()])
    return tuple(failure for failure in found if failure is not None)


async def _if_current(store: Store, group: str, event: Event) -> GroupFailure | None:
    record = event.json()
    partition, position, generation = record["partition"], record["position"], record["generation"]
    mark = await store.read_mark(partition, mark_of_group(group))
    if position:
        # A reset, a deletion and a later member's first attempt all move the attempts mark.
        tried = await store.read_mark(partition, attempts_mark(group))
        is_unchanged = tried.generation <= generation or attempted_position(tried) == position
        is_current = mark.position < position and is_unchanged
    else:
        is_current = mark.generation <= generation
    if not is_current:
        return None
    return GroupFailure(partition, position, record["stream"], record["error"], event.timestamp)
