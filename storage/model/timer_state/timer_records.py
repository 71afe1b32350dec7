"""How a partition stores timers, and how a timer is identified.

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
the history leaves a digest, by which a repeated batch still recognizes it. A stored record may lack both.

A *key* is a short hash (`key_of`). A timer is identified in four ways:

    setting       key of the name + key of the caller's event id + key of the time or delay
    digest        a hash of the setting; it recognizes a repeated request
    stored id     the id with which its event is appended; it differs each time that the timer is set
    fingerprint   a hash of name, due time and stored id; its imported *copies* share it (rule 139)
"""

import struct
from collections.abc import Iterable, Sequence
from hashlib import blake2b
from typing import NamedTuple, Protocol

import msgspec
from msgspec.structs import replace

from allsource.storage.model.chunks import PackedEvent
from allsource.storage.model.entry import Mark, Place
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.events import NewEvent
from allsource.storage.model.log import MarkAt
from allsource.storage.model.packing import Natural, new_tuple, pack
from allsource.storage.model.partition import TIMER_MARKS
from allsource.storage.model.timer_state import timer_causes, timer_history
from allsource.storage.model.timer_state.timer_history import HERE, HistoryRow, setting_of
from allsource.storage.model.timer_state.timer_history import NOWHERE as NOWHERE
from allsource.storage.model.timers import KEY_BYTES, Edition, PendingTimer, SetTimer

STREAM_MARKS, QUEUE_MARKS = f"{TIMER_MARKS}stream/", f"{TIMER_MARKS}queue/"
COUNT_MARK, FROM_MARK = f"{TIMER_MARKS}count", f"{TIMER_MARKS}from"

REQUESTS_MAX = 256
"""How many appends without events a stream remembers, to recognize a retry."""

_DIGEST_CHARS = 32
INHERITED = struct.Struct(f">{KEY_BYTES}s16sQ")
"""The key of a timer's name, the id of its stored event, and its due time."""


class StoredTimer(NamedTuple):
    """A pending timer, in a record and on the wire."""

    name: str
    due_us: Natural
    event: PackedEvent
    """`(id, type, data, metadata, encoding)`."""
    labels: tuple[str, ...]

    @property
    def stored_id(self) -> bytes:
        return self.event[0]

    @property
    def fingerprint(self) -> bytes:
        return fingerprint_of(self.name, self.due_us, self.stored_id)


class Salvaged(NamedTuple):
    """If the record at a restore point was scavenged, the restore takes the digests of former timers from
    a later record (rule 131). A repeated request is recognized by them."""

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
    """The content of a timer record. The order of the fields is stored. A field of type `bytes` joins items
    of a fixed size."""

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
    """The keys of the appends without events that changed the timers, oldest first. See `past_timers`."""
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
    """The timers that were pending in the last record without a history, packed as `INHERITED`.
    They have no setting, so a repeated request is recognized by their stored ids."""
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
    commands: bytes = b""
    """The last commands that have stored no event (`command_keys`). They outlast a deletion."""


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
_split = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


def pending_in(record: bytes) -> tuple[str, int, int]:
    """A record's stream, and the packed size and the number of its pending timers. Raises `Corrupt`."""
    try:
        fields = _skim(record)
        count = len(_split(fields.pending))
    except ValueError as error:
        raise Corrupt(f"unreadable timer record: {error}") from error
    return fields.stream, len(fields.pending) - 1, count  # an empty array has one byte


def may_hold(record: bytes, names: Sequence[str]) -> bool:
    """`TimerLog.may_have_timers` for a record, without decoding its timers."""
    try:
        fields = _skim(record)
    except ValueError:
        return True  # `timers_in` reports it
    pending, fired = bytes(fields.pending), bytes(fields.fired)
    return any(pack(name) in pending or key_of(name) in fired for name in names)


def placed(timers: StreamTimers, place: Place) -> StreamTimers:
    """Replace each `HERE` in the record with `place`, the location of its append in the log. A record is
    written with that placeholder because its place is not known yet."""
    after = place if timers.history_after == HERE else timers.history_after
    return replace(timers, history=timer_history.placed(timers.history, place), history_after=after)


def newest(log: TimerLog, stream: str) -> tuple[StreamTimers, Place]:
    """The stream's newest record, `placed`, and its place. Every change starts from this."""
    timers, place = log.timers(stream)
    was_written_without_history = not (timers.history or timers.former or timers.inherited)
    if timers.pending and was_written_without_history:
        rows = [INHERITED.pack(key_of(each.name), each.stored_id, each.due_us) for each in timers.pending]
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


def marks_of(timers: StreamTimers) -> tuple[Mark, ...]:
    """The marks that index a record."""
    pointer = Mark(stream_mark(timers.stream), timers.queued_us, timers.revision)
    if not timers.pending:
        return (pointer,)
    return pointer, Mark(queue_at(timers.queued_us) + pointer.name[-_DIGEST_CHARS:], 0, timers.revision)


# -- identifying a timer


def key_of(*values: object) -> bytes:
    """A short digest, from which a record recognizes a name or a request without holding it."""
    return blake2b(pack(values), digest_size=KEY_BYTES).digest()


def history_row_of(timer: SetTimer) -> HistoryRow:
    """The entry of the history for a timer that is being set."""
    return HistoryRow(
        key_of(timer.name), key_of(timer.event_id), key_of(timer.due_us, timer.is_delay), HERE
    )


def digest_of(row: HistoryRow) -> bytes:
    """The digest that identifies its timer."""
    return digest_of_setting(setting_of(row))


def digest_of_setting(setting: bytes) -> bytes:
    return blake2b(setting, digest_size=KEY_BYTES).digest()


def digests_in(joined: bytes) -> list[bytes]:
    """Split joined digests into a list."""
    return [joined[at : at + KEY_BYTES] for at in range(0, len(joined) - KEY_BYTES + 1, KEY_BYTES)]


def stored_id_of(event_id: bytes, timer: SetTimer, revision: int) -> bytes:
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
    return event_id if may_be_timer_id(event_id) else stored_id_of(event_id, timer, revision)


def fingerprint_of(name: str, due_us: int, stored_id: bytes) -> bytes:
    """A digest that is the same for a timer and for all its copies, through any number of imports."""
    return key_of(name, due_us, stored_id)


def has_event_of(pending: StoredTimer, timer: SetTimer, revisions: range) -> bool:
    """Whether the pending timer was set with the event of `timer`, at one of these revisions."""
    return is_stored_id_of(pending.stored_id, timer, revisions)


def is_stored_id_of(stored_id: bytes, timer: SetTimer, revisions: range) -> bool:
    """Whether the timer gets this id if it is set at one of these revisions."""
    event_id = timer.event_id
    return event_id[:6] == stored_id[:6] and any(
        stored_id_of(event_id, timer, at) == stored_id for at in revisions
    )


def setting_of_copy(name_key: bytes, stored_id: bytes, due_us: int) -> bytes:
    """The setting with which an import copies the timer whose stored event has this id."""
    return name_key + key_of(stored_id) + key_of(due_us, False)  # False: a time, not a delay
