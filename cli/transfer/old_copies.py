"""Ends the pending copies of fired timers that release 0.4 has set or imported.

A stream's history pairs a copy with its original, but release 0.4 keeps no history. The id of a copy's
event derives from that of the original's event, though, which the import has stored if the original has
fired. The cluster pairs the cancelled ones by their due times, as far as the source knows those.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from allsource.client import Client, NewEvent, NotFound, PendingTimer, StreamDeleted, Timer, TimerFired
from allsource.client.client import timer_pages
from allsource.cluster.protocol.requests import ReadTimers
from allsource.storage.model.errors import UpgradeRequired
from allsource.storage.model.partition import partition_of
from allsource.storage.model.timer_records import StoredTimer, has_event_of, key_of, setting_of_copy
from allsource.storage.model.timers import HISTORY_MAX, KEY_BYTES, FiredTimers, timers_of

_REVISIONS = range(4096)
"""A copy is recognized if its stream's timers had changed less often than this before the import."""


async def end_fired(client: Client, source: FiredTimers, pending: Sequence[PendingTimer]) -> FiredTimers:
    """Cancel those of a stream's timers whose originals have fired. Returns `source` with these originals,
    so that its import marks their names as fired."""
    listed, new = {setting[:KEY_BYTES] for setting in source.ended}, []
    for timer in pending:
        key = key_of(timer.name)
        original = await _fired_original(client, timer) if key in source.keys else b""
        if original and timer in await client.timers(timer.stream):
            with suppress(TimerFired):
                await client.append(timer.stream, [], cancel_timers=[timer.name])
            if key not in listed:
                new.append(setting_of_copy(key, original, timer.due_us))
    return source._replace(ended=(*new, *source.ended)[-HISTORY_MAX:])


async def possible_copies(client: Client, partitions: int, timers: Sequence[PendingTimer]) -> list[str]:
    """The names of those of a stream's timers that are still pending, and that an import or release 0.4 may
    have set. A page's history omits both."""
    stream = timers[0].stream
    with suppress(UpgradeRequired):
        request = ReadTimers(partition_of(stream, partitions), stream, fired_after=0)
        page = await anext(timer_pages(client, request))
        own = {setting[:KEY_BYTES] for row in page.fired for setting in row.ended}
        ids = {timer.event.id for timer in timers}
        return [
            each.name for each in page.timers() if each.event.id in ids and key_of(each.name) not in own
        ]
    return []


async def _fired_original(client: Client, copy: PendingTimer) -> bytes:
    """The id of the stream's event from which the timer was copied, or empty."""
    stored = StoredTimer(copy.name, copy.due_us, (copy.event.id, *copy.event[1:]), copy.labels)
    with suppress(NotFound, StreamDeleted):
        async for event in client.stream(copy.stream, types=[copy.event.type]):
            if event.id[:6] == copy.event.id[:6]:
                original = Timer(copy.name, copy.due, NewEvent.json(event.type, id=event.id))
                if has_event_of(stored, timers_of(copy.stream, original)[0], _REVISIONS):
                    return event.id
    return b""
