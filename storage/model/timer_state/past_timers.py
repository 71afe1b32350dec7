"""What a timer record still knows of past timers and requests (rule 123): for retries, and for exports.

Suppose that an append sets the timer "remind", the timer fires, and the append is then retried. The retry
must not set the timer again, so `was_set` recognizes it by the hashes that the record has kept.

A *key* is a short hash. A timer's *setting* joins the keys of its name, its event id and its due time, and
its *digest* is a hash of that. The record's `history` has the setting of each name's newest timer, and
`former` has the digests of older ones. An `inherited` timer comes from a record without a history, and has
neither. A *copy* is a timer that an import has set.
"""

from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from allsource.storage.model.timer_state import timer_history
from allsource.storage.model.timer_state.timer_history import (
    NOWHERE,
    HistoryRow,
    name_key_in,
    row_in,
    settings_in,
)
from allsource.storage.model.timer_state.timer_records import (
    INHERITED,
    REQUESTS_MAX,
    StreamTimers,
    digest_of,
    digest_of_setting,
    history_row_of,
    is_stored_id_of,
    key_of,
    setting_of_copy,
)
from allsource.storage.model.timers import HISTORY_MAX, KEY_BYTES, SetTimer

_PARTIAL = b"+"
"""The prefix of a request's *partial* keys, which ignore its context or its metadata. A record may lack
them. In `StreamTimers.requests`, two requests may be `+a1, +a2, A, B`: each ends with its *whole* key,
which is told apart by its length."""
_DERIVED_IDS_MAX = 4096
"""Bounds the work of `inherited_among`."""


def was_set(timers: StreamTimers, candidates: Collection[SetTimer], *, is_repetition: bool) -> set[str]:
    """The names of the candidates that were set before, whether they are still pending or not. With
    `is_repetition`, the append is known to repeat an earlier one. A candidate then also counts if its name
    has fired, and the history no longer says with which timer."""
    fired = set(timers.fired if is_repetition else ())
    names = set(inherited_among(timers, candidates))
    for timer in candidates:
        new = history_row_of(timer)
        row, digest = row_in(timers.history, new.name_key), digest_of(new)
        is_newest = (row.id_key, row.due_key) == (new.id_key, new.due_key)
        # A restore has taken the `salvaged` digests from a later record (rule 131).
        is_salvaged = timers.salvaged is not None and timers.salvaged.has(new.name_key, digest)
        may_have_fired = not row.id_key and new.name_key in fired
        if is_newest or digest in timers.former or is_salvaged or may_have_fired:
            names.add(timer.name)
    return names


def inherited_among(timers: StreamTimers, candidates: Collection[SetTimer]) -> Iterator[str]:
    """The names of the candidates that repeat an `inherited` timer. Such a timer has no setting, so this
    derives the stored event's id again, for each recent revision."""
    rows = {key: (stored_id, due_us) for key, stored_id, due_us in INHERITED.iter_unpack(timers.inherited)}
    if not (rows and candidates):
        return
    attempts = min(REQUESTS_MAX, _DERIVED_IDS_MAX // len(candidates))
    revisions = range(timers.revision)[-attempts:]
    for timer in candidates:
        if (key := key_of(timer.name)) not in rows:
            continue
        stored_id, due_us = rows[key]
        if (timer.is_delay or timer.due_us == due_us) and is_stored_id_of(stored_id, timer, revisions):
            yield timer.name


def identity_of(timers: StreamTimers, name_key: bytes) -> bytes:
    """The `digest_of` the newest timer of a name. An imported copy has that of its original."""
    row = row_in(timers.history, name_key)
    at = timer_history.offset_of(timers.originals, name_key, 2 * KEY_BYTES)  # pairs of name key and digest
    if at >= 0 and is_copy(timers, row):
        return timers.originals[at + KEY_BYTES : at + 2 * KEY_BYTES]
    return digest_of(row)


def is_copy(timers: StreamTimers, row: HistoryRow) -> bool:
    """Whether an import has set this timer."""
    return bool(row.id_key) and digest_of(row) in timers.imported


def may_have_forgotten(timers: StreamTimers) -> bool:
    """Whether the stream may have dropped the key of an append, or the digest of a timer."""
    return (
        len(_request_ends(timers.requests)) >= REQUESTS_MAX or len(timers.former) >= KEY_BYTES * HISTORY_MAX
    )


def remembers_timers(timers: StreamTimers) -> bool:
    """Whether the record identifies a timer or a command, or a timer may have fired or been cancelled."""
    # The history does not reach back to the first record, so unknown timers may have ended.
    has_gap = timers.history_after != NOWHERE and timers.revision > 1
    return has_gap or bool(
        timers.pending
        or timers.fired
        or timers.history
        or timers.former
        or timers.causes
        or timers.commands
    )


def exported_settings(timers: StreamTimers) -> tuple[bytes, ...]:
    """The settings that an export lists for a stream: those of its history, and of cancelled `inherited`
    timers. Pending copies are left out, because `former` has their originals."""
    pending = {key_of(timer.name) for timer in timers.pending} if timers.imported else set()

    def is_pending_copy(setting: bytes) -> bool:
        return name_key_in(setting) in pending and digest_of_setting(setting) in timers.imported

    settings = settings_in(timers.history)
    listed = [setting for setting in settings if not is_pending_copy(setting)]
    if not timers.inherited:
        return tuple(listed)
    # An inherited timer was cancelled if its name has not fired, is not pending, and was not set again.
    in_use = {*timers.fired, *(key_of(each.name) for each in timers.pending), *map(name_key_in, settings)}
    cancelled = [
        setting_of_copy(name_key, stored_id, due_us)
        for name_key, stored_id, due_us in INHERITED.iter_unpack(timers.inherited)
        if name_key not in in_use
    ]
    return (*cancelled[: HISTORY_MAX - len(listed)], *listed)


# -- appends without events, which have no ids by which a retry is recognized


def with_request(timers: StreamTimers, keys: Sequence[bytes]) -> StreamTimers:
    """Remember a request by its keys, the whole key first. Forget the oldest beyond `REQUESTS_MAX`."""
    whole_key, *partial_keys = keys
    requests = (*timers.requests, *[_PARTIAL + key for key in partial_keys], whole_key)
    ends = _request_ends(requests)
    start = ends[-REQUESTS_MAX - 1] if len(ends) > REQUESTS_MAX else 0
    return replace(timers, requests=requests[start:])


class PastRequest(NamedTuple):
    whole_key: bytes
    later_requests: int
    """How many remembered requests are newer."""


def find_request(timers: StreamTimers, keys: Sequence[bytes]) -> PastRequest | None:
    """The newest remembered request with one of these keys."""
    wanted = {*keys, *[_PARTIAL + key for key in keys]}
    if wanted.isdisjoint(timers.requests):
        return None
    whole_key, seen = b"", 0
    for key in reversed(timers.requests):
        if len(key) == KEY_BYTES:
            whole_key, seen = key, seen + 1
        if key in wanted:
            break
    return PastRequest(whole_key, later_requests=seen - 1)


def _request_ends(requests: Sequence[bytes]) -> list[int]:
    """For each remembered append, the index after its keys."""
    return [at + 1 for at, key in enumerate(requests) if len(key) == KEY_BYTES]
