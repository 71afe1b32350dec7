"""Adds changed timer records to an append, with the marks that index them (rules 120 and 121).

The records of one append must fit into its log entry. A record's *core*, the fields before `history`, is
always stored, and the append is rejected if the cores are too large. The other fields remember past timers.
They share the remaining room, and a record that exceeds its share is *abridged* to its newest digests.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from allsource.storage.model.command_keys import ROW_BYTES
from allsource.storage.model.entry import Append, Mark, NewAppend, TimedAppend, TimerRecord
from allsource.storage.model.errors import NotFound, Rejected, TooLarge
from allsource.storage.model.log import MarkAt
from allsource.storage.model.packing import pack
from allsource.storage.model.timer_state import timer_history
from allsource.storage.model.timer_state.timer_history import settings_in
from allsource.storage.model.timer_state.timer_records import (
    COUNT_MARK,
    FROM_MARK,
    StreamTimers,
    TimerLog,
    digest_of_setting,
    marks_of,
    stream_mark,
)
from allsource.storage.model.timer_state.timer_updates import with_pending, with_retired, without_history
from allsource.storage.model.timers import KEY_BYTES, TIMER_BYTES_MAX, TIMERS_MAX, too_many_timer_bytes

_MARKS_BYTES = 200
"""An upper bound for what the marks of one record add to an entry."""
_SPARE_BYTES_MAX = 4 << 20
"""The room that the histories of one append share."""
_ABRIDGED_BYTES = 37
"""An upper bound for the fixed overhead of a record that `_abridged` has shortened."""
_ABRIDGED_MAX = 16
"""How many past timers and commands such a record keeps. It bounds the work for a thousand streams."""
_CORE_FIELDS = StreamTimers.__struct_fields__.index("history")


class Change(NamedTuple):
    """What an append does to the timers of one stream."""

    before: StreamTimers
    after: StreamTimers


def with_records(
    new: NewAppend, changes: Iterable[Change], log: TimerLog, spare_bytes: int = 0
) -> NewAppend | TooLarge:
    """The append with a record and its marks for each stream whose timers differ. The records' histories
    may exceed the size limit of an append's timer records by `spare_bytes`."""
    changed: list[StreamTimers] = []
    marks, added = list(new.append.marks), 0
    for before, after in changes:
        if after == before:
            continue
        changed.append(replace(with_retired(before, after), revision=before.revision + 1))
        marks += marks_of(changed[-1])
        added += len(after.pending) - len(before.pending)
    if not changed:
        return new
    if isinstance(records := _records_of(changed, spare_bytes), TooLarge):
        return records
    count = log.mark(COUNT_MARK) or MarkAt(0, 0, 0, 0)  # a PostgreSQL repository counts its rows instead
    marks.append(Mark(COUNT_MARK, max(0, count.position + added), count.generation + 1))
    return NewAppend(TimedAppend(new.append.parts, tuple(marks), records), new.data)


def restoring(timers: StreamTimers, last_us: int) -> NewAppend:
    """The append with which a restore stores this record, in a log whose last timestamp is `last_us`. It
    does not move `COUNT_MARK`, the partition's number of pending timers."""
    timers = with_pending(replace(timers, queued_us=last_us), timers.pending)
    record = TimerRecord(stream_mark(timers.stream), pack(timers))
    return NewAppend(TimedAppend((), marks_of(timers), (record,)), ())


def queue_from(time_us: int, log: TimerLog) -> NewAppend | Rejected:
    """The append that moves the start of the queue of due streams (rule 121) to `time_us`, past its stale
    marks. An error if the start is already there."""
    start = log.mark(FROM_MARK)
    if start is not None and start.position >= time_us:
        return NotFound("the queue of timers has no stale marks before that time")
    return NewAppend(Append((), (Mark(FROM_MARK, time_us, 0),)), ())


def least_size(timers: StreamTimers) -> int:
    """A lower bound for the bytes of this record."""
    return len(pack(timers.pending)) + KEY_BYTES * (len(timers.fired) + len(timers.requests))


def _records_of(changed: Sequence[StreamTimers], spare_bytes: int) -> tuple[TimerRecord, ...] | TooLarge:
    sizes = [len(pack(each)) for each in changed]  # keeping many megabytes costs more than packing twice
    abridged: dict[int, bytes] = {}
    room = 2 * TIMER_BYTES_MAX - _MARKS_BYTES * len(changed)
    if sum(sizes) > room:
        cores = [pack(msgspec.structs.astuple(timers)[:_CORE_FIELDS]) for timers in changed]
        room -= sum(map(len, cores))
        if room < 0:
            return too_many_timer_bytes(2 * TIMER_BYTES_MAX - room)
        room += min(spare_bytes, _SPARE_BYTES_MAX)
        needs = [size - len(core) for size, core in zip(sizes, cores, strict=True)]
        # The smallest needs come first, so that what they leave of their shares goes to the larger ones.
        for done, at in enumerate(sorted(range(len(changed)), key=lambda at: needs[at])):
            share = room // (len(changed) - done)
            if needs[at] <= share:
                room -= needs[at]
            else:
                abridged[at] = _abridged(changed[at], share) or cores[at]
                room -= len(abridged[at]) - len(cores[at])
    contents = [abridged.get(at) or pack(timers) for at, timers in enumerate(changed)]
    return tuple(
        map(TimerRecord, [stream_mark(timers.stream) for timers in changed], contents, strict=False)
    )


def _abridged(timers: StreamTimers, room: int) -> bytes | None:
    """The record with digests instead of a history, within `room` bytes beyond its core; None if no digest
    fits. The digests of past timers (`former`) get the room first, then those of `imported` ones, and the
    newest `commands` the rest."""
    editions = tuple([each._replace(omitted=b"") for each in timers.editions])
    digests_max = (room - _ABRIDGED_BYTES - len(pack(editions))) // KEY_BYTES
    if digests_max <= 0:
        return None
    newest_settings = settings_in(timer_history.newest(timers.history, _ABRIDGED_MAX))
    former = timers.former + b"".join(map(digest_of_setting, newest_settings))
    former = former[-KEY_BYTES * min(digests_max, TIMERS_MAX) :]
    free_bytes = KEY_BYTES * digests_max - len(former)
    imported = timers.imported[-free_bytes:] if free_bytes else b""
    rows = min(_ABRIDGED_MAX, (free_bytes - len(imported)) // ROW_BYTES)
    commands = timers.commands[-ROW_BYTES * rows :] if rows else b""
    timers = replace(without_history(timers), causes={}, inherited=b"", originals=b"", copies=b"")
    timers = replace(timers, salvaged=None, retired=b"", editions=editions)
    return pack(replace(timers, former=former, imported=imported, commands=commands))
