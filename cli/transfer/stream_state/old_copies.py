"""Cancels imported timers whose originals have ended, where the cluster cannot match the two (rule 139).

An imported timer is a *copy* of an *original* in the source. Normally the stream's timer history pairs
them, but the stores and exports of release 0.4 have no history. This module pairs them by event id
instead: a copy's id is derived from its original's. The import knows the original's id if that timer has
fired, or if an earlier run of the export lists it.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

from allsource.cli.transfer.records import read_timer_record
from allsource.client import Client, NewEvent, NotFound, PendingTimer, StreamDeleted, Timer, TimerFired
from allsource.storage.model.timer_state.timer_records import (
    StoredTimer,
    fingerprint_of,
    has_event_of,
    key_of,
    setting_of_copy,
)
from allsource.storage.model.timers import HISTORY_MAX, KEY_BYTES, FiredTimers, timers_of

_REVISIONS = range(4096)
"""Release 0.4 hashed the revision (the change counter) of the stream's timers into a copy's id. That
revision is unknown, so each of these is tried."""


class Original(NamedTuple):
    """A timer of the source, with the id of its event."""

    name: str
    due_us: int
    id: bytes

    def is_original_of(self, copy: PendingTimer) -> bool:
        if (self.name, self.due_us) != (copy.name, copy.due_us):
            return False
        if fingerprint_of(*self) == fingerprint_of(copy.name, copy.due_us, copy.event.id):
            return True
        # The event ids differ. Test whether release 0.4 has derived the copy's id from this timer's.
        stored = StoredTimer(copy.name, copy.due_us, (copy.event.id, *copy.event[1:]), copy.labels)
        timer = Timer(copy.name, copy.due, NewEvent.json(copy.event.type, id=self.id))
        return has_event_of(stored, timers_of(copy.stream, timer)[0], _REVISIONS)


async def cancel_copies(client: Client, stream: str, originals: Iterable[Original]) -> None:
    """Cancel the stream's pending copies of these timers."""
    by_name: dict[str, list[Original]] = {}
    for original in originals:
        by_name.setdefault(original.name, []).append(original)
    while names := [
        timer.name
        for timer in await client.timers(stream)
        if any(original.is_original_of(timer) for original in by_name.get(timer.name, ()))
    ]:
        with suppress(TimerFired):
            await client.append(stream, [], cancel_timers=names)


async def end_fired(client: Client, source: FiredTimers, pending: Sequence[PendingTimer]) -> FiredTimers:
    """Cancel each `pending` timer whose original has fired.

    `source` is what the source remembers of the stream's timers: `keys` has the digests of the fired names,
    and `ended` identifies past timers. Each entry of `ended` (a *setting*) begins with the digest of its
    timer's name. Returns `source` with the originals added to `ended`, so that importing it marks their
    names as fired.
    """
    listed, new = {setting[:KEY_BYTES] for setting in source.ended}, []
    for timer in pending:
        key = key_of(timer.name)
        original_id = await _fired_original(client, timer) if key in source.keys else None
        if original_id and timer in await client.timers(timer.stream):
            with suppress(TimerFired):
                await client.append(timer.stream, [], cancel_timers=[timer.name])
            if key not in listed:
                new.append(setting_of_copy(key, original_id, timer.due_us))
    return source._replace(ended=(*new, *source.ended)[-HISTORY_MAX:])  # as many as a history holds


async def possible_copies(client: Client, partitions: int, timers: Sequence[PendingTimer]) -> list[str]:
    """The names of these timers of one stream that are still pending and may be copies. The cluster reports
    the stream's history as `ended`, which includes pending timers unless an import or release 0.4 has set
    them. So a timer that appears there is not a copy."""
    stream = timers[0].stream
    page = await read_timer_record(client, stream, partitions)
    set_here = {setting[:KEY_BYTES] for row in page.fired for setting in row.ended}
    ids = {timer.event.id for timer in timers}
    return [
        each.name for each in page.timers() if each.event.id in ids and key_of(each.name) not in set_here
    ]


async def _fired_original(client: Client, copy: PendingTimer) -> bytes | None:
    """The id of the event that the timer's original appended when it fired; None if there is none."""
    with suppress(NotFound, StreamDeleted):
        async for event in client.stream(copy.stream, types=[copy.event.type]):
            # Copy and original share the first 6 bytes of their ids, which are cheap to compare.
            may_match = event.id[:6] == copy.event.id[:6]
            if may_match and Original(copy.name, copy.due_us, event.id).is_original_of(copy):
                return event.id
    return None
