"""The quota on the bytes that a user may store under one tag (`tag_bytes` in the users file).

The total is a mark in the partition, and each of the user's appends advances it atomically. So it is
replicated, survives a change of leader, and does not count truncated entries. Only users with a quota are
counted, starting with their first append under the quota.
"""

from collections.abc import Iterator
from hashlib import blake2b

from allsource.storage.model.appends.append import AppendRequest
from allsource.storage.model.appends.decision import DecisionLog
from allsource.storage.model.entry import Append, Mark, NewAppend, append_with
from allsource.storage.model.errors import AccessDenied
from allsource.storage.model.part_labels import label_bytes
from allsource.storage.model.partition import STREAM_ID_BYTES_MAX, SYSTEM_PREFIX, tag_of
from allsource.storage.model.timer_state.timer_records import StreamTimers, stream_mark_of, timers_in

LIMIT = "tag_bytes"
_HANDLER_FACTOR = 2
"""How many times its quota a tag can hold with the records that protect a handler's redeliveries."""


def mark_of(user: str, tag: str) -> str:
    """The name of the mark whose position is the number of bytes that the user has stored under the tag."""
    name = f"{SYSTEM_PREFIX}stored/{user}/{tag}"
    if len(name.encode()) <= STREAM_ID_BYTES_MAX:
        return name
    return f"{SYSTEM_PREFIX}stored/{blake2b(name.encode(), digest_size=16).hexdigest()}"


def charge_quota(
    new: NewAppend, user: str, bytes_max: int, marks: DecisionLog, request: AppendRequest | None = None
) -> NewAppend:
    """The append, with marks added that update the user's totals. Raises `AccessDenied` if a total would
    exceed `bytes_max`. The timers that its `request` changes count now, and not when they fire.

    An append that only removes timers is free. If it changes none, its record only recognizes a repetition,
    and is left out if it does not fit. A handler and a command depend on that record, so they have a higher
    limit instead."""
    if request is None or request.parts or request.fired_timers or not new.append.timers:
        return _charged(new, user, bytes_max, marks, request)
    records = [record.content for record in new.append.timers]
    if request.timers and any(adds_timers(after, marks) for after in map(timers_in, records)):
        return _charged(new, user, bytes_max, marks, request)
    if any(_removes_timers(after, marks) for after in map(timers_in, records)):
        return new
    if request.cause or request.commands:
        return _charged(new, user, bytes_max, marks, request, _HANDLER_FACTOR)
    try:
        return _charged(new, user, bytes_max, marks, request)
    except AccessDenied:
        return NewAppend(Append((), tuple(m for m in new.append.marks if not stream_mark_of(m.name))), ())


def adds_timers(after: StreamTimers, log: DecisionLog) -> bool:
    """Whether a new timer record has a timer that the stream's newest one lacks."""
    before = {timer.event[0] for timer in log.timers(after.stream)[0].pending}
    return any(timer.event[0] not in before for timer in after.pending)


def _removes_timers(after: StreamTimers, log: DecisionLog) -> bool:
    return len(after.pending) < len(log.timers(after.stream)[0].pending)


def _charged(
    new: NewAppend,
    user: str,
    bytes_max: int,
    marks: DecisionLog,
    request: AppendRequest | None,
    factor: int = 1,
) -> NewAppend:
    added: dict[str, int] = {}
    for part in new.append.parts:
        if part.first_tag_number:
            tag = tag_of(part.stream)
            size = sum([chunk.stored_size for chunk in part.chunks]) + label_bytes([part.labels])
            added[tag] = added.get(tag, 0) + size
    if request is not None and request.timer_streams():
        for tag, size in _timer_bytes(new, request, marks):
            added[tag] = added.get(tag, 0) + size
    moved = []
    for tag, size in added.items():
        name = mark_of(user, tag)
        before = marks.mark(name)
        stored = 0 if before is None else before.position
        if stored + size > factor * bytes_max:
            raise AccessDenied(
                f"user {user} may store {bytes_max} bytes under a tag, and has stored {stored} under "
                f"{tag!r}: another {size} bytes would exceed the quota",
                limit=LIMIT,
                tag=tag,
                stored=stored,
                most=bytes_max,
            )
        moved.append(Mark(name, stored + size, 0))
    return NewAppend(
        append_with(new.append.parts, (*new.append.marks, *moved), new.append.timers), new.data
    )


def _timer_bytes(new: NewAppend, request: AppendRequest, log: DecisionLog) -> Iterator[tuple[str, int]]:
    """The tag and size of each timer record. One that only removes timers is free, so that a user at the
    quota can still cancel them."""
    with_new = {timer.stream for timer in request.timers}
    for record in new.append.timers:
        after = timers_in(record.content)
        if (tag := tag_of(after.stream)) and (after.stream in with_new or not _removes_timers(after, log)):
            yield tag, len(record.content)
