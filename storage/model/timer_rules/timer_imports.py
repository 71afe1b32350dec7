"""What an import does to the timer record of a stream (rule 139).

An import first merges the source's past timers into the record (`with_imported`). It then sets a *copy* of
each pending timer, unless `rejection` finds that the *original* has ended. A later export ends the copies
whose originals have ended.

Throughout, `timers` is the record here, and `imported` comes from the source. Both use these terms:

    key           a short digest, usually of a timer's name; `imported.keys` are the fired names
    setting       the keys of a timer's name, event id and due time; `imported.ended` has each name's last
    row           a `HistoryRow`: the setting of a name's newest timer, and what became of that timer
    earlier       the digests of timers that no longer have a row; the record calls them `former`
    fingerprint   a digest that a timer shares with all its copies; `retired` has those of ended timers
    edition       the version of the source's record in an export
    omitted       the pending timers that an export's filter has left out
    cleared       the source's revision at the last deletion of all its timers

A packed event begins with its id, so `event[0]` is the id.

A stream keeps only its last fingerprints, so an old export could revive a forgotten timer. To prevent that,
the stream also remembers the latest edition from each source. An older edition can change only the timers
that the latest has omitted.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Iterable

from msgspec.structs import replace

from allsource.storage.model.chunks import unpack_chunks
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.timer_state import timer_causes
from allsource.storage.model.timer_state.timer_history import (
    HERE,
    NOWHERE,
    HistoryRow,
    row_in,
    rows_in,
    setting_of,
    settings_in,
)
from allsource.storage.model.timer_state.timer_records import (
    INHERITED,
    Imported,
    StreamTimers,
    copy_id_of,
    digest_of,
    digest_of_setting,
    digests_in,
    fingerprint_of,
    history_row_of,
    is_copy,
    key_of,
    was_set,
    with_ended,
    with_former,
    with_history_rows,
    without_pending,
)
from allsource.storage.model.timers import (
    FIRED_MAX,
    HISTORY_MAX,
    KEY_BYTES,
    TIMERS_MAX,
    FiredTimers,
    SetTimer,
)

IMPORTED_MAX = 2 * TIMERS_MAX
"""How many imported timers and states of ended timers a stream remembers."""
OLDER_EXPORT = "older_export"
"""The `reason` of the error for timers that have ended or moved since their export. It lists their
`names`."""

_SOURCES_MAX = 8
"""For how many sources a stream remembers the latest edition."""
_COPY = struct.Struct(f">16s{KEY_BYTES}sQ")
"""The id of an imported timer's stored event, and the `source` and `cleared` of its import."""


def rejection(
    timers: StreamTimers, new: Collection[SetTimer], imported: FiredTimers
) -> InvalidRequest | None:
    """The error if these new copies must not be set: an original has ended or may have, or two timers would
    share an event id."""
    stream = timers.stream
    names = was_set(timers, new, is_repetition=False)  # an export has identified these copies as ended
    retired = set(digests_in(timers.retired))
    names.update(timer.name for timer in new if _fingerprint(timer) in retired)
    if (omitted := _omitted_by_later_edition(timers, imported)) is not None:
        names.update(
            timer.name for timer in new if omitted.get(key_of(timer.name)) != history_row_of(timer).id_key
        )
    if names:
        return InvalidRequest(
            f"timer {min(names)!r} of stream {stream!r} has ended or moved since its export; leave it out",
            stream=stream,
            names=sorted(names),
            reason=OLDER_EXPORT,
        )
    if new and not imported.edition and any(each.source == imported.source for each in timers.editions):
        return InvalidRequest(
            f"the timers of stream {stream!r} were imported from another export of this source. This input"
            " has no `ended_timers` line for the stream, so its timers may have ended since. Pass"
            " --skip-timers, or import a new export that release 0.5 or later has made",
            stream=stream,
        )
    ids = {timer.name: timer.event[0] for timer in timers.pending}
    ids |= {timer.name: _copy_id(timers, timer) for timer in new}
    if imported.source and len(set(ids.values())) < len(ids):
        message = f"two timers of stream {stream!r} have events with one id; give one of them a new id"
        return InvalidRequest(message, stream=stream)
    return None


def _copy_id(timers: StreamTimers, timer: SetTimer) -> bytes:
    return copy_id_of(unpack_chunks(timer.chunks)[0][0], timer, timers.revision)


def with_imported(timers: StreamTimers, imported: FiredTimers) -> StreamTimers:
    """Merge the source's past timers into the record, and end the copies whose originals have ended."""
    if (omitted := _omitted_by_later_edition(timers, imported)) is not None:
        ended = tuple(setting for setting in imported.ended if setting[:KEY_BYTES] in omitted)
        only_ended = FiredTimers(
            imported.stream, keys=(), former_keys=(), number=0, ended=ended, earlier=b""
        )
        return _merged(timers, only_ended) if ended else timers
    if imported.source and imported.edition:
        others = [each for each in timers.editions if each.source != imported.source]
        editions = (*others, Imported(imported.source, imported.edition, imported.omitted))
        timers = replace(timers, editions=editions[-_SOURCES_MAX:])
    return _without_retired(_merged(timers, imported), imported)


def already_pending(timers: StreamTimers, new: Iterable[SetTimer]) -> set[str]:
    """The names of the exported timers that are pending here, as the original or as another copy."""
    pending = {timer.name: timer for timer in timers.pending}
    return {
        timer.name
        for timer in new
        if (own := pending.get(timer.name))
        and fingerprint_of(own.name, own.due_us, own.event[0]) == _fingerprint(timer)
    }


def _fingerprint(timer: SetTimer) -> bytes:
    return fingerprint_of(timer.name, timer.due_us, unpack_chunks(timer.chunks)[0][0])


def _without_retired(timers: StreamTimers, imported: FiredTimers) -> StreamTimers:
    """End the pending timers whose fingerprints the source has retired, and remember those fingerprints."""
    retired, fired = dict.fromkeys(digests_in(imported.retired)), set(imported.keys)
    names = {
        name for name, due, event, _ in timers.pending if fingerprint_of(name, due, event[0]) in retired
    }
    timers = with_ended(timers, {name for name in names if key_of(name) in fired}, has_fired=True)
    newest = [*(key for key in digests_in(timers.retired) if key not in retired), *retired][-TIMERS_MAX:]
    return replace(with_ended(timers, names), retired=b"".join(newest))


def _omitted_by_later_edition(timers: StreamTimers, imported: FiredTimers) -> dict[bytes, bytes] | None:
    """None unless a later edition from this source is already imported. Then, the timers that it has
    omitted, as `{key of the name: key of the event id}`."""
    for each in timers.editions:
        if imported.edition and each.source == imported.source and imported.edition < each.edition:
            return _pairs_in(each.omitted)
    return None


def _merged(timers: StreamTimers, imported: FiredTimers) -> StreamTimers:
    """Merge the source's history into the record. A change that was made here is overridden only by what is
    new since the last import. A pending timer stays, unless its original has ended."""
    # 1. End the copies whose originals were deleted, have fired or were cancelled.
    timers = _without_deleted_copies(timers, imported)
    source_rows, originals = _rows_to_import(timers, imported)
    ended_keys = {*imported.keys, *imported.cancelled}
    local_rows = {row.name_key: row for row in rows_in(timers.history)}
    ended_copies = {
        key
        for key in source_rows
        if key in ended_keys and key in local_rows and is_copy(timers, local_rows[key])
    }
    pending_names = {key_of(timer.name): timer.name for timer in timers.pending}
    inherited = _inherited_copies(timers, source_rows) & ended_keys
    timers = with_ended(
        timers, {pending_names.pop(key) for key in (ended_copies | inherited) & pending_names.keys()}
    )
    # 2. Take the source's rows, except for pending names. An ended copy keeps its own row, because an
    # export from here may already have listed it.
    for key in ended_copies:
        if source_rows[key].has_fired or not local_rows[key].has_fired:
            source_rows[key] = row_in(timers.history, key)._replace(has_fired=source_rows[key].has_fired)
    rows = [row for key, row in source_rows.items() if key not in pending_names]
    # 3. Update the fired names. If the import has no row for a name, a change made here takes precedence.
    with_source_row = {setting[:KEY_BYTES] for setting in imported.ended}
    # A row from an import has an `id_key`, and was set `NOWHERE` in this log. All other rows are local.
    changed_here = {
        *pending_names,
        *(key for key, row in local_rows.items() if row.set_at != NOWHERE or not row.id_key),
    }
    cleared = _no_longer_fired(timers, imported) & local_rows.keys()
    protected = changed_here - {key for key in cleared if is_copy(timers, local_rows[key])}
    no_longer_fired = {*imported.former_keys, *cleared} - with_source_row - protected
    fired = dict.fromkeys(key for key in timers.fired if key not in no_longer_fired)
    for row in rows:
        fired.pop(row.name_key, None)
    has_fired = {row.name_key for row in rows if row.has_fired} | (
        set(imported.keys) - with_source_row - changed_here
    )
    fired |= dict.fromkeys(key for key in imported.keys if key in has_fired)
    rows += [
        local_rows[key]._replace(ended_at=HERE, has_fired=False)
        for key in sorted(no_longer_fired & local_rows.keys())
    ]
    # 4. Store the rows. The source's other timers are remembered by their digests.
    timers = with_history_rows(timers, rows, TIMERS_MAX)
    remembered = set(settings_in(timers.history))
    without_row = [digest_of_setting(setting) for setting in imported.ended if setting not in remembered]
    timers = with_former(timers, [*digests_in(imported.earlier), *without_row], TIMERS_MAX)
    timers = replace(timers, causes=timer_causes.with_imported(timers.causes, imported.reaches))
    return replace(timers, fired=tuple(fired)[-FIRED_MAX:], history_after=HERE, originals=originals)


def with_copies(timers: StreamTimers, new: Iterable[SetTimer], imported: FiredTimers) -> StreamTimers:
    """Record the source and the `cleared` of the copies that are about to be set, so that a later deletion
    in the source ends them. An export without an edition lacks that information."""
    if not (imported.source and imported.edition):
        return timers
    pending = {timer.event[0] for timer in timers.pending}
    rows = [row for row in _COPY.iter_unpack(timers.copies) if row[0] in pending]
    rows += [(_copy_id(timers, timer), imported.source, imported.cleared) for timer in new]
    return replace(timers, copies=b"".join([_COPY.pack(*row) for row in rows]))


def _without_deleted_copies(timers: StreamTimers, imported: FiredTimers) -> StreamTimers:
    """End the copies that were imported before the source last deleted all timers of the stream."""
    ids = {
        own_id
        for own_id, source, cleared in _COPY.iter_unpack(timers.copies)
        if source == imported.source and cleared < imported.cleared
    }
    if not (names := {timer.name for timer in timers.pending if timer.event[0] in ids}):
        return timers
    timers = with_ended(timers, names)
    return timers if timers.pending else without_pending(timers)


def _inherited_copies(timers: StreamTimers, sources: dict[bytes, HistoryRow]) -> set[bytes]:
    """The keys of the pending timers that release 0.4 has probably imported. It did not record its imports,
    so an equal name and due time suffice."""
    pending = {timer.event[0] for timer in timers.pending} if timers.inherited else set()
    return {
        key
        for key, own_id, due_us in INHERITED.iter_unpack(timers.inherited)
        if own_id in pending and key in sources and sources[key].due_key == key_of(due_us, False)
    }


def _no_longer_fired(timers: StreamTimers, imported: FiredTimers) -> set[bytes]:
    """The fired names whose imported timer the source has forgotten in a deletion."""
    earlier, originals = (
        set(digests_in(imported.earlier if imported.cleared else b"")),
        _pairs_in(timers.originals),
    )
    return {key for key in timers.fired if originals.get(key) in earlier} - set(imported.keys)


def _pairs_in(joined: bytes) -> dict[bytes, bytes]:
    """Read joined keys as a dictionary: key, value, key, value."""
    digests = digests_in(joined)
    return dict(zip(digests[::2], digests[1::2], strict=False))


def _rows_to_import(timers: StreamTimers, imported: FiredTimers) -> tuple[dict[bytes, HistoryRow], bytes]:
    """The history rows to import, by name key: the timers that are new here, or have ended since the last
    import. Also returns the updated `originals`, which map each name to the digest of its timer in the
    source."""
    originals = _pairs_in(timers.originals)
    earlier, fired, cancelled = (
        set(digests_in(imported.earlier)),
        set(imported.keys),
        set(imported.cancelled),
    )
    rows = {}
    for setting in imported.ended:
        name, event_id, due = setting[:KEY_BYTES], setting[KEY_BYTES:-KEY_BYTES], setting[-KEY_BYTES:]
        digest, local_row = digest_of_setting(setting), row_in(timers.history, name)
        if originals.get(name) != digest:
            if originals.get(name) not in earlier and digest in timers.former:
                continue  # the export is older than one that was imported
            originals.pop(name, None)
            originals[name] = digest
        elif setting_of(local_row) != setting and not is_copy(timers, local_row):
            continue  # the stream has changed this name since
        elif (local_row.has_fired and local_row.set_at != NOWHERE) or not (
            name in fired or name in cancelled
        ):
            continue  # the timer has already fired here, or is still pending in the source
        rows[name] = HistoryRow(name, event_id, due, set_at=NOWHERE, ended_at=HERE, has_fired=name in fired)
    pairs = [name + digest for name, digest in originals.items()]
    return rows, b"".join(pairs[-HISTORY_MAX:])


def import_key(timer: SetTimer) -> bytes:
    """The digest by which `StreamTimers.imported` holds a timer."""
    return digest_of(history_row_of(timer))


def remembering_import(timers: StreamTimers, keys: Iterable[bytes]) -> StreamTimers:
    """The timers with these digests as the newest `imported` ones."""
    new = dict.fromkeys(keys)
    every = [*(key for key in digests_in(timers.imported) if key not in new), *new]
    return replace(timers, imported=b"".join(every[-IMPORTED_MAX:]))
