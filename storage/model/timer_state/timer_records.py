"""How a partition stores timers, and what an append does to them.

A *timer record* (`entry.Append.timers`) has all timers of one stream (rule 120). The newest record of a
stream supersedes the earlier ones, and system marks index it (rule 121):

    $timers/stream/<stream's digest>         points to the newest record. Its position is the time at which
                                             the stream is queued, or 0 if no timer is pending.
    $timers/queue/<that time>/<the digest>   sorts the streams by that time. It is *stale* if the first mark
                                             has another time by now.
    $timers/count                            the partition's number of pending timers
    $timers/from                             all marks of the queue before this time are stale

A stream is queued at its earliest due time, but never before the append that queues it. Timestamps do not
decrease, so nothing is ever added to the part of the queue that lies before the log's committed time.

A firing is an ordinary append of the timers' events, whose record lacks those timers (rule 122).

Scavenging removes superseded records, so each record also has a *history*: where the newest timer of each
name was set, and where and how it ended. A retry and a restore consult it (rule 123). A timer that leaves
the history leaves a digest, by which a repeated batch still recognizes it. Release 0.4 ignores both, and
writes records without them.

A past timer is identified in three ways:

- Its *setting* is the `key_of` its name, of the caller's event id and of its time or delay, joined.
- Its *digest* is a hash of that setting, and recognizes a repeated request.
- Its *fingerprint* hashes the stored event's id instead, and is shared by its imported *copies* (rule 139).
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Iterable, Iterator, Sequence
from hashlib import blake2b
from operator import attrgetter
from typing import NamedTuple, Protocol

import msgspec
from msgspec.structs import replace

from allsource.storage.model.chunks import PackedEvent, unpack_chunks
from allsource.storage.model.deletion.deletions import Deletion
from allsource.storage.model.entry import Append, Mark, NewAppend, Place, TimedAppend, TimerRecord
from allsource.storage.model.errors import Corrupt, NotFound, Rejected, TimerFired, TooLarge
from allsource.storage.model.events import NewEvent
from allsource.storage.model.log import MarkAt
from allsource.storage.model.packing import Natural, new_tuple, pack
from allsource.storage.model.partition import TIMER_MARKS
from allsource.storage.model.timer_state import timer_causes, timer_history
from allsource.storage.model.timer_state.timer_history import (
    HERE,
    HistoryRow,
    row_in,
    setting_of,
    settings_in,
)
from allsource.storage.model.timer_state.timer_history import NOWHERE as NOWHERE
from allsource.storage.model.timers import (
    FIRED_MAX,
    HISTORY_MAX,
    KEY_BYTES,
    TIMER_BYTES_MAX,
    TIMERS_MAX,
    Edition,
    PendingTimer,
    SetTimer,
    too_many_timer_bytes,
)

STREAM_MARKS, QUEUE_MARKS = f"{TIMER_MARKS}stream/", f"{TIMER_MARKS}queue/"
COUNT_MARK, FROM_MARK = f"{TIMER_MARKS}count", f"{TIMER_MARKS}from"

REQUESTS_MAX = 256
"""How many appends without events a stream remembers, to recognize a retry."""
_FURTHER = b"+"
"""The prefix of a request's further keys, which ignore its context or its metadata. It makes them longer
than the key of the whole request. Release 0.6 ignores them."""

_DIGEST_CHARS = 32
_MARKS_BYTES = 200
"""An upper bound for what the marks of one record add to an entry."""
INHERITED = struct.Struct(f">{KEY_BYTES}s16sQ")
"""The key of a timer's name, the id of its stored event, and its due time."""
_OWN_IDS_MAX = 4096
"""Bounds the work of `inherited_among`."""
_SPARE_BYTES_MAX = 4 << 20
"""The room that the histories of one append share."""
_ABRIDGED_BYTES = 34
"""An upper bound for the fixed overhead of a record that `_abridged` has shortened."""
_ABRIDGED_MAX = 16
"""How many timers of its history such a record keeps. It bounds the work for a thousand streams."""


class StoredTimer(NamedTuple):
    """A pending timer, in a record and on the wire."""

    name: str
    due_us: Natural
    event: PackedEvent
    """`(id, type, data, metadata, encoding)`, so `event[0]` is the id."""
    labels: tuple[str, ...]


class Salvaged(NamedTuple):
    """The digests of former timers that a restore has taken from a later record, in place of a scavenged
    one (rule 131)."""

    former: bytes
    name_keys: bytes
    """The names whose `former` timers were all set before the restore point."""

    def has(self, name_key: bytes, digest: bytes) -> bool:
        return name_key in self.name_keys and digest in self.former


class Imported(NamedTuple):
    """The newest version of the stream's timers that was imported from one cluster. `omitted` has the
    timers that the export's filter left out."""

    source: bytes
    edition: Edition
    omitted: bytes


class StreamTimers(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The content of a timer record."""

    stream: str
    revision: int = 0
    """The number of the stream's records so far."""
    queued_us: int = 0
    """The time at which the stream is queued; 0 if no timer is pending."""
    pending: tuple[StoredTimer, ...] = ()
    """By due time, and then in the order in which they were set."""
    fired: tuple[bytes, ...] = ()
    """The keys of the names whose newest timer has fired, oldest first."""
    requests: tuple[bytes, ...] = ()
    """The keys of the appends without events that changed the timers, oldest first. The key of a whole
    request follows its further keys."""
    history: bytes = b""
    """The names that changed last (`timer_history`)."""
    history_after: Place = HERE
    """The history has every name that changed after this place."""
    former: bytes = b""
    """The digests of the last timers that left the history, oldest first. They outlast a deletion."""
    imported: bytes = b""
    """The digests of what imports stored last, oldest first. No other change displaces them."""
    causes: timer_causes.Rows = {}
    """What handlers changed last (`timer_causes`)."""
    inherited: bytes = b""
    """The timers that were pending in the last record without a history, such as one of release 0.4, packed
    as `INHERITED`."""
    originals: bytes = b""
    """For the names that imports stored last: the name's key, and the digest of its timer in the source."""
    cleared: int = 0
    """The revision at which a deletion last removed all timers. Another cluster that imports this record
    cancels its copies of the timers from before that deletion."""
    copies: bytes = b""
    """Where the imported timers come from, as `timer_imports` packs it. Some may no longer be pending."""
    salvaged: Salvaged | None = None
    retired: bytes = b""
    """The `fingerprint_of` the last timers that have fired, or were cancelled or replaced, oldest first."""
    editions: tuple[Imported, ...] = ()


_FIELDS_BEFORE_HISTORY = StreamTimers.__struct_fields__.index("history")


def listed(stream: str, timers: Iterable[StoredTimer]) -> list[PendingTimer]:
    """A stream's timers as callers get them."""
    return [
        PendingTimer(stream, name, due_us, new_tuple(NewEvent, event), labels)
        for name, due_us, event, labels in timers
    ]


class TimerLog(Protocol):
    """The part of `decision.DecisionLog` that timers need."""

    @property
    def timer_bytes(self) -> int:
        """The bytes of all records that the next two methods have read so far."""
        ...

    def timers(self, stream: str) -> tuple[StreamTimers, Place]:
        """The stream's newest timer record and its place, or an empty record at `NOWHERE`."""
        ...

    def may_have_timers(self, stream: str, names: Sequence[str]) -> bool:
        """False only if none of these names is pending or has fired. It is cheaper than `timers`."""
        ...

    def mark(self, name: str) -> MarkAt | None:
        """The mark, None if it was never set."""
        ...


_decode = msgspec.msgpack.Decoder(StreamTimers).decode


def timers_in(record: bytes) -> StreamTimers:
    """Decode a timer record. Raises `Corrupt`."""
    try:
        return _decode(record)
    except ValueError as error:
        raise Corrupt(f"unreadable timer record: {error}") from error


class _Undecoded(msgspec.Struct, array_like=True, gc=False):
    """The first fields of `StreamTimers`."""

    stream: str
    revision: int
    queued_us: int
    pending: msgspec.Raw
    fired: msgspec.Raw


_skim = msgspec.msgpack.Decoder(_Undecoded).decode


def may_hold(record: bytes, names: Sequence[str]) -> bool:
    """`TimerLog.may_have_timers` for a record, without decoding its timers."""
    try:
        fields = _skim(record)
    except ValueError:
        return True  # `timers_in` reports it
    pending, fired = bytes(fields.pending), bytes(fields.fired)
    return any(pack(name) in pending or key_of(name) in fired for name in names)


def placed(timers: StreamTimers, place: Place) -> StreamTimers:
    """A record with its own place filled into its history."""
    after = place if timers.history_after == HERE else timers.history_after
    return replace(timers, history=timer_history.placed(timers.history, place), history_after=after)


def newest(log: TimerLog, stream: str) -> tuple[StreamTimers, Place]:
    """The stream's newest record, `placed`, and its place. Every change starts from this."""
    timers, place = log.timers(stream)
    # The record was written without a history, so its pending timers become `inherited`.
    if timers.pending and not (timers.history or timers.former or timers.inherited):
        rows = [INHERITED.pack(key_of(each.name), each.event[0], each.due_us) for each in timers.pending]
        timers = replace(timers, inherited=b"".join(rows))
    return placed(timers, place), place


# -- marks


def stream_mark(stream: str) -> str:
    """The mark that points to a stream's newest timer record."""
    return STREAM_MARKS + blake2b(stream.encode(), digest_size=_DIGEST_CHARS // 2).hexdigest()


def queue_at(time_us: int) -> str:
    """A name that sorts after the marks of the queue before this time, and before all others."""
    return f"{QUEUE_MARKS}{time_us:016x}/"


def queued_at(name: str) -> int:
    """The time in a mark of the queue, or in a result of `queue_at`."""
    return int(name[len(QUEUE_MARKS) :].partition("/")[0], 16)


def stream_mark_of(name: str) -> str:
    """The `stream_mark` of the record that a mark belongs to. Empty for a mark without a timer record."""
    return STREAM_MARKS + name[-_DIGEST_CHARS:] if name.startswith((STREAM_MARKS, QUEUE_MARKS)) else ""


# -- changes


class Change(NamedTuple):
    """What an append does to the timers of one stream."""

    before: StreamTimers
    after: StreamTimers


def key_of(*values: object) -> bytes:
    """A short digest, from which a record recognizes a name or a request without holding it."""
    return blake2b(pack(values), digest_size=KEY_BYTES).digest()


def history_row_of(timer: SetTimer) -> HistoryRow:
    """The entry of the history for a timer that is being set."""
    event_id = unpack_chunks(timer.chunks)[0][0]
    return HistoryRow(key_of(timer.name), key_of(event_id), key_of(timer.due_us, timer.is_delay), HERE)


def was_set(timers: StreamTimers, candidates: Collection[SetTimer], *, is_repetition: bool) -> set[str]:
    """The names of the candidates that were set before, whether they are still pending or not. With
    `is_repetition`, the append is known to repeat an earlier one. A candidate then also counts if its name
    has fired, and the history no longer says with which timer."""
    fired, names = set(timers.fired if is_repetition else ()), set(inherited_among(timers, candidates))
    for timer in candidates:
        new = history_row_of(timer)
        row = row_in(timers.history, new.name_key)
        is_same = (row.id_key, row.due_key) == (new.id_key, new.due_key)
        digest = digest_of(new)
        is_former = digest in timers.former
        is_former = is_former or bool(timers.salvaged and timers.salvaged.has(new.name_key, digest))
        if is_same or is_former or (not row.id_key and new.name_key in fired):
            names.add(timer.name)
    return names


def may_have_forgotten(timers: StreamTimers) -> bool:
    """Whether the stream may have dropped the key of an append, or the digest of a timer."""
    return (
        len(_request_ends(timers.requests)) >= REQUESTS_MAX or len(timers.former) >= KEY_BYTES * HISTORY_MAX
    )


def inherited_among(timers: StreamTimers, candidates: Collection[SetTimer]) -> Iterator[str]:
    """The names of the candidates that repeat an `inherited` timer. Such a timer has no setting, so this
    derives the stored event's id again, for each recent revision."""
    rows = {key: (own_id, due_us) for key, own_id, due_us in INHERITED.iter_unpack(timers.inherited)}
    for timer in candidates if rows else ():
        own_id, due_us = rows.get(key_of(timer.name), (b"", 0))
        revisions = range(timers.revision)[-min(REQUESTS_MAX, _OWN_IDS_MAX // len(candidates)) :]
        if (timer.is_delay or timer.due_us == due_us) and _is_own_id(own_id, timer, revisions):
            yield timer.name


def digest_of(row: HistoryRow) -> bytes:
    """The digest that identifies its timer."""
    return digest_of_setting(setting_of(row))


def digest_of_setting(setting: bytes) -> bytes:
    return blake2b(setting, digest_size=KEY_BYTES).digest()


def digests_in(joined: bytes) -> list[bytes]:
    """Split joined digests into a list."""
    return [joined[at : at + KEY_BYTES] for at in range(0, len(joined) - KEY_BYTES + 1, KEY_BYTES)]


def with_former(timers: StreamTimers, digests: Iterable[bytes], count: int) -> StreamTimers:
    """Add digests to `former`. `count` is the stream's number of timers, which sets the limit
    (`_extended`)."""
    new = [each for each in digests if each not in timers.former and each not in timers.imported]
    return replace(timers, former=_extended(timers.former, new, count)) if new else timers


def _extended(joined: bytes, digests: Iterable[bytes], count: int) -> bytes:
    """Append digests to `joined`, and drop the oldest beyond the limit. The limit is `HISTORY_MAX`, unless
    the stream has had more timers at once; it has `count` now."""
    size = max(KEY_BYTES * (TIMERS_MAX if count > HISTORY_MAX else HISTORY_MAX), len(joined))
    return (joined + b"".join(digests))[-size:]


def with_history_rows(timers: StreamTimers, new: Sequence[HistoryRow], count: int) -> StreamTimers:
    """The timers with new rows in their history. Timers that leave the history become `former` ones."""
    history, left, dropped = timer_history.with_rows(timers.history, new)
    timers = with_former(timers, map(digest_of_setting, settings_in(left)), count)
    if dropped is None:
        return replace(timers, history=history)
    last = dropped.set_at if dropped.ended_at == NOWHERE else dropped.ended_at
    return replace(timers, history=history, history_after=last)


def without_history(timers: StreamTimers) -> StreamTimers:
    """The timers with a history that begins after their next record."""
    return replace(timers, history=b"", history_after=HERE)


def _retiring_history(timers: StreamTimers) -> StreamTimers:
    """The timers with an empty history, and its timers as `former` ones."""
    return without_history(
        with_former(timers, map(digest_of_setting, settings_in(timers.history)), TIMERS_MAX)
    )


def with_ended(timers: StreamTimers, names: Collection[str], *, has_fired: bool = False) -> StreamTimers:
    """The timers after those that are pending with these names have fired or were cancelled."""
    keys = [key_of(timer.name) for timer in timers.pending if timer.name in names] if names else []
    if not keys:
        return timers
    ended = [row_in(timers.history, key)._replace(ended_at=HERE, has_fired=has_fired) for key in keys]
    if has_fired:
        timers = replace(timers, fired=(*timers.fired, *keys)[-FIRED_MAX:])
    pending = [timer for timer in timers.pending if timer.name not in names]
    return _with_pending(with_history_rows(timers, ended, len(timers.pending)), pending)


def cancelled(timers: StreamTimers, names: Collection[str]) -> StreamTimers | Rejected:
    """The timers without those that have these names, or the reason why it is too late."""
    keys = set(timers.fired if names else ())
    if keys and (fired := [name for name in dict.fromkeys(names) if key_of(name) in keys]):
        return TimerFired(timers.stream, fired)
    return with_ended(timers, names)


class Undated(NamedTuple):
    """A stream's timers after an append whose time is not known yet."""

    timers: StreamTimers
    """Its `pending` timers lack the new ones."""
    new: Sequence[tuple[StoredTimer, bool]] = ()
    """The timers that the append sets, each with whether its `due_us` is still a delay."""

    def at(self, now_us: int) -> StreamTimers | Rejected:
        """The timers if delays count from this time, or the limit that they exceed."""
        timers = self.timers
        if not self.new:
            return timers
        pending = list(timers.pending)
        for (name, due_us, event, labels), is_delay in self.new:
            pending.append(new_tuple(StoredTimer, (name, due_us + now_us * is_delay, event, labels)))
        for what, limit, actual in (
            ("pending timers", TIMERS_MAX, len(pending)),
            ("bytes of pending timers", TIMER_BYTES_MAX, len(pack(pending))),
        ):
            if actual > limit:
                return TooLarge(
                    f"stream {timers.stream!r} can have at most {limit} {what}; spread them over more"
                    " streams",
                    limit=limit,
                    actual=actual,
                )
        pending.sort(key=attrgetter("due_us"))
        # The stream is queued no earlier than now, unless it is already queued (not 0) at an earlier time.
        return _with_pending(replace(timers, queued_us=min(timers.queued_us or now_us, now_us)), pending)


def with_set(timers: StreamTimers, new: Sequence[SetTimer], *, are_exported: bool = False) -> Undated:
    """The timers with new ones, which replace those of their names."""
    if not new:
        return Undated(timers)
    names = {timer.name for timer in new}
    kept = tuple([timer for timer in timers.pending if timer.name not in names])
    rows = list(map(history_row_of, new))
    keys = {row.name_key for row in rows}
    fired = tuple(key for key in timers.fired if key not in keys)
    return Undated(
        replace(with_history_rows(timers, rows, len(kept) + len(new)), pending=kept, fired=fired),
        [(_stored(timer, timers.revision, are_exported), timer.is_delay) for timer in new],
    )


def _stored(timer: SetTimer, revision: int, is_exported: bool) -> StoredTimer:
    """The stored form of a new timer. The event gets an id of its own, because a caller may use one
    `NewEvent` for many timers."""
    ((event_id, event_type, data, metadata, encoding),) = unpack_chunks(timer.chunks)
    own_id = (copy_id_of if is_exported else _own_id)(event_id, timer, revision)
    event = own_id, event_type, data, metadata, encoding
    return StoredTimer(timer.name, timer.due_us, event, timer.labels)


def _own_id(event_id: bytes, timer: SetTimer, revision: int) -> bytes:
    """The id of a timer's stored event: a UUID of version 8. It keeps the time prefix of the caller's id,
    so that it sorts near other recent ids in the index."""
    digest = blake2b(pack((event_id, timer.stream, timer.name, revision)), digest_size=10).digest()
    # The masks set the UUID's version and variant bits.
    return event_id[:6] + bytes([0x80 | digest[0] & 0x0F, digest[1], 0x80 | digest[2] & 0x3F]) + digest[3:]


def may_be_timer_id(event_id: bytes) -> bool:
    """Whether it has the UUID version that the event of every timer has."""
    return event_id[6] >> 4 == 8


def copy_id_of(event_id: bytes, timer: SetTimer, revision: int) -> bytes:
    """The id of an imported timer's event. An exported id is kept, so that the timer fires as the same
    event in every cluster."""
    return event_id if may_be_timer_id(event_id) else _own_id(event_id, timer, revision)


def fingerprint_of(name: str, due_us: int, stored_id: bytes) -> bytes:
    """A digest that is the same for a timer and for all its copies, through any number of imports."""
    return key_of(name, due_us, stored_id)


def with_retired(before: StreamTimers, after: StreamTimers) -> StreamTimers:
    """`after`, with the fingerprints of the timers that have ended since `before`."""
    pending = {timer.event[0] for timer in after.pending} if before.pending else ()
    gone = [
        fingerprint_of(name, due, event[0])
        for name, due, event, _ in before.pending
        if event[0] not in pending
    ]
    new = [each for each in gone if each not in after.retired]
    return replace(after, retired=_extended(after.retired, new, len(before.pending))) if new else after


def revisions_that_moved(timers: StreamTimers, pending: StoredTimer, timer: SetTimer, later: int) -> range:
    """The revisions at which the `pending` timer can have replaced `timer` with another time or other
    labels. At least the `later` newest records were written after the one that set `timer`."""
    differs = pending.labels != timer.labels or not (timer.is_delay or pending.due_us == timer.due_us)
    # A delay cannot be compared with a stored time, so any of the `later` records may have moved it.
    count = REQUESTS_MAX if differs else later if timer.is_delay else 0
    return range(max(0, timers.revision - count), timers.revision)


def has_event_of(pending: StoredTimer, timer: SetTimer, revisions: range) -> bool:
    """Whether the pending timer was set with the event of `timer`, at one of these revisions."""
    return _is_own_id(pending.event[0], timer, revisions)


def _is_own_id(own_id: bytes, timer: SetTimer, revisions: range) -> bool:
    event_id = unpack_chunks(timer.chunks)[0][0]
    return event_id[:6] == own_id[:6] and any(_own_id(event_id, timer, at) == own_id for at in revisions)


def fired(timers: StreamTimers, event_ids: Collection[bytes]) -> StreamTimers | Rejected:
    """The timers after those with these events have fired, or an error if one is no longer pending."""
    names = {timer.name for timer in timers.pending if timer.event[0] in event_ids}
    if len(names) < len(event_ids):
        return NotFound(f"a timer of stream {timers.stream!r} is no longer pending", stream=timers.stream)
    return with_ended(timers, names, has_fired=True)


def after_deletion(timers: StreamTimers, command: Deletion) -> StreamTimers:
    """The timers that remain after a deletion of their stream's events (rule 125)."""
    if command.cancels_timers and (timers.pending or timers.fired or timers.history):
        causes = timer_causes.without_displaced(timers.causes)
        return without_pending(replace(_retiring_history(timers), fired=(), causes=causes))
    if labels := set(command.timer_labels):
        return with_ended(timers, {each.name for each in timers.pending if labels.issubset(each.labels)})
    return timers


def without_pending(timers: StreamTimers) -> StreamTimers:
    """The timers after a deletion has removed all pending ones."""
    return _with_pending(replace(timers, cleared=timers.revision + 1, copies=b""), ())


def remembers_timers(timers: StreamTimers) -> bool:
    """Whether the record identifies a timer, or a timer may have fired or been cancelled."""
    # The history does not reach back to the first record, so unknown timers may have ended.
    has_gap = timers.history_after != NOWHERE and timers.revision > 1
    return has_gap or bool(
        timers.pending or timers.fired or timers.history or timers.former or timers.causes
    )


def ended_in(timers: StreamTimers) -> tuple[bytes, ...]:
    """The settings that an export lists for a stream: those of its history, and of cancelled `inherited`
    timers. Pending copies are left out, because `former` has their originals."""
    pending = {key_of(timer.name) for timer in timers.pending} if timers.imported else set()
    every = settings_in(timers.history)
    ended = [
        setting
        for setting in every
        if setting[:KEY_BYTES] not in pending or digest_of_setting(setting) not in timers.imported
    ]
    if not timers.inherited:
        return tuple(ended)
    others = {*timers.fired, *(key_of(each.name) for each in timers.pending)}
    others.update(setting[:KEY_BYTES] for setting in every)
    rows = [row for row in INHERITED.iter_unpack(timers.inherited) if row[0] not in others]
    return (*[setting_of_copy(*row) for row in rows[: HISTORY_MAX - len(ended)]], *ended)


def setting_of_copy(name_key: bytes, stored_id: bytes, due_us: int) -> bytes:
    """The setting with which an import copies the timer whose stored event has this id."""
    return name_key + key_of(stored_id) + key_of(due_us, False)  # False: a time, not a delay


def identity_of(timers: StreamTimers, name_key: bytes) -> bytes:
    """The `digest_of` the newest timer of a name. An imported copy has that of its original."""
    row = row_in(timers.history, name_key)
    at = timer_history.offset_of(timers.originals, name_key, 2 * KEY_BYTES)
    is_imported = at >= 0 and is_copy(timers, row)
    return timers.originals[at + KEY_BYTES : at + 2 * KEY_BYTES] if is_imported else digest_of(row)


def is_copy(timers: StreamTimers, row: HistoryRow) -> bool:
    """Whether an import has set this timer."""
    return bool(row.id_key) and digest_of_setting(setting_of(row)) in timers.imported


def remembering(timers: StreamTimers, keys: Sequence[bytes]) -> StreamTimers:
    """The timers with the keys of an append without events, by which its retry is recognized. The first key
    covers the whole request."""
    requests = (*timers.requests, *[_FURTHER + key for key in keys[1:]], keys[0])
    ends = _request_ends(requests)
    start = ends[-REQUESTS_MAX - 1] if len(ends) > REQUESTS_MAX else 0
    return replace(timers, requests=requests[start:])


def remembered(timers: StreamTimers, keys: Sequence[bytes]) -> tuple[bytes, int]:
    """Find the newest remembered append with one of these keys. Returns the key of its whole request, and
    the number of appends after it; `(b"", 0)` if there is none."""
    wanted = {*keys, *[_FURTHER + key for key in keys]}
    whole, later = b"", -1
    for key in () if wanted.isdisjoint(timers.requests) else timers.requests[::-1]:
        if len(key) == KEY_BYTES:
            whole, later = key, later + 1
        if key in wanted:
            return whole, later
    return b"", 0


def _request_ends(requests: Sequence[bytes]) -> list[int]:
    """For each remembered append, the index after its keys."""
    return [at + 1 for at, key in enumerate(requests) if len(key) == KEY_BYTES]


def _with_pending(timers: StreamTimers, pending: Sequence[StoredTimer]) -> StreamTimers:
    # At least 1, because 0 means that no timer is pending.
    queued_us = max(pending[0].due_us, timers.queued_us, 1) if pending else 0
    return replace(timers, pending=tuple(pending), queued_us=queued_us)


def with_records(
    new: NewAppend, changes: Iterable[Change], log: TimerLog, spare_bytes: int = 0
) -> NewAppend | TooLarge:
    """The append with a record and its marks for each stream whose timers differ. Its entry has room for
    `spare_bytes` beyond the limit of timers."""
    changed: list[StreamTimers] = []
    marks, added = list(new.append.marks), 0
    for before, after in changes:
        if after == before:
            continue
        changed.append(replace(with_retired(before, after), revision=before.revision + 1))
        marks += _marks_of(changed[-1])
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
    does not move the count."""
    timers = _with_pending(replace(timers, queued_us=last_us), timers.pending)
    record = TimerRecord(stream_mark(timers.stream), pack(timers))
    return NewAppend(TimedAppend((), _marks_of(timers), (record,)), ())


def _marks_of(timers: StreamTimers) -> tuple[Mark, ...]:
    own = Mark(stream_mark(timers.stream), timers.queued_us, timers.revision)
    if not timers.pending:
        return (own,)
    return own, Mark(queue_at(timers.queued_us) + own.name[-_DIGEST_CHARS:], 0, timers.revision)


def least_size(timers: StreamTimers) -> int:
    """A lower bound for the bytes of their record."""
    return len(pack(timers.pending)) + KEY_BYTES * (len(timers.fired) + len(timers.requests))


def _records_of(every: Sequence[StreamTimers], spare_bytes: int) -> tuple[TimerRecord, ...] | TooLarge:
    """The records of one append. What they remember of past timers does not count towards its limit. If
    that exceeds the spare room, each record that has more than its share keeps only the newest digests."""
    sizes = [len(pack(timers)) for timers in every]  # keeping many megabytes costs more than packing twice
    abridged: dict[int, bytes] = {}
    room = 2 * TIMER_BYTES_MAX - _MARKS_BYTES * len(every)
    if sum(sizes) > room:
        least = [pack(msgspec.structs.astuple(timers)[:_FIELDS_BEFORE_HISTORY]) for timers in every]
        if (room := room - sum(map(len, least))) < 0:
            return too_many_timer_bytes(2 * TIMER_BYTES_MAX - room)
        room += min(spare_bytes, _SPARE_BYTES_MAX)
        # The smallest needs come first, so that what they leave of their shares goes to the larger ones.
        by_need = sorted(range(len(every)), key=lambda at: sizes[at] - len(least[at]))
        for done, at in enumerate(by_need):
            if sizes[at] - len(least[at]) > (share := room // (len(every) - done)):
                abridged[at] = _abridged(every[at], share) or least[at]
                sizes[at] = len(abridged[at])
            room -= sizes[at] - len(least[at])
    contents = [abridged.get(at) or pack(timers) for at, timers in enumerate(every)]
    return tuple(map(TimerRecord, [stream_mark(timers.stream) for timers in every], contents))


def _abridged(timers: StreamTimers, room: int) -> bytes:
    """The record with digests instead of a history, in at most `room` bytes. Empty if none fits."""
    editions = tuple([each._replace(omitted=b"") for each in timers.editions])
    if (count := (room - _ABRIDGED_BYTES - len(pack(editions))) // KEY_BYTES) <= 0:
        return b""
    newest = b"".join(
        map(digest_of_setting, settings_in(timer_history.newest(timers.history, _ABRIDGED_MAX)))
    )
    former = (timers.former + newest)[-KEY_BYTES * min(count, TIMERS_MAX) :]
    # The newest imported digests fill what `former` leaves of the `count` digests that fit.
    imported = timers.imported[max(0, len(timers.imported) + len(former) - KEY_BYTES * count) :]
    timers = replace(without_history(timers), causes={}, inherited=b"", originals=b"", copies=b"")
    timers = replace(timers, salvaged=None, retired=b"", editions=editions)
    return pack(replace(timers, former=former, imported=imported))


def queue_from(time_us: int, log: TimerLog) -> NewAppend | Rejected:
    """The append that moves the start of the queue, or an error if it is already there."""
    start = log.mark(FROM_MARK)
    if start is not None and start.position >= time_us:
        return NotFound("the queue of timers has no stale marks before that time")
    return NewAppend(Append((), (Mark(FROM_MARK, time_us, 0),)), ())
