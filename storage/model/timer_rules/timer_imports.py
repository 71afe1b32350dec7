"""What an import does to the timer record of a stream (rule 139).

Monday's export lists the pending timer `remind`, the *original*, and its import sets a *copy* here. The
source then cancels the timer, so the import of Tuesday's export ends the copy. Importing Monday's export
again must not revive it. So an import first merges the source's past timers into the record
(`with_imported`), and then sets the copies, unless `rejection` finds that an original has ended.

Throughout, `timers` is the record here, and `export` is what the source remembers. A name appears as its
*key*, a short hash. A *setting* joins the keys of a timer's name, event id and due time, a *digest* hashes
the setting, and a *fingerprint* is a hash that a timer shares with all its copies.

    in `export`   in `timers`
    keys          fired         the names whose newest timer has fired
    former_keys                 the names that an earlier run of the export had in `keys`
    cancelled                   the names whose newest timer was cancelled
    ended         history       the setting of each name's newest timer, even of a pending one
    earlier       former        the digests of older timers
    retired       retired       the fingerprints of ended timers
    edition       editions      the version of the source's record
    omitted                     the pending timers that the export's filter has left out
    cleared                     the source's revision when a deletion last removed all its timers
                  originals     by name, the digest of the source's timer at the last import
                  copies        where each copy comes from (`_COPY`)
    reaches       causes        how far consumer groups have changed the timers (`timer_reaches`)

A stream keeps only its last fingerprints, so an old export could revive a forgotten timer. To prevent that,
the stream also remembers the latest edition from each source. An older edition can change only the timers
that the latest has omitted.
"""

import struct
from collections.abc import Collection, Iterable

from msgspec.structs import replace

from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.timer_state import timer_reaches
from allsource.storage.model.timer_state.past_timers import is_copy, was_set
from allsource.storage.model.timer_state.timer_history import (
    HERE,
    NOWHERE,
    HistoryRow,
    name_key_in,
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
    key_of,
)
from allsource.storage.model.timer_state.timer_updates import (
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


# -- merging the source's past timers


def with_imported(timers: StreamTimers, export: FiredTimers) -> StreamTimers:
    """Merge the source's past timers into the record, and end the copies whose originals have ended."""
    if (omitted := _omitted_by_later_edition(timers, export)) is not None:
        ended = tuple(setting for setting in export.ended if name_key_in(setting) in omitted)
        only_ended = FiredTimers(export.stream, keys=(), former_keys=(), number=0, ended=ended, earlier=b"")
        return _merged(timers, only_ended) if ended else timers
    if export.source and export.edition:
        others = [each for each in timers.editions if each.source != export.source]
        editions = (*others, Imported(export.source, export.edition, export.omitted))
        timers = replace(timers, editions=editions[-_SOURCES_MAX:])
    return _without_retired(_merged(timers, export), export)


def _omitted_by_later_edition(timers: StreamTimers, export: FiredTimers) -> dict[bytes, bytes] | None:
    """If a later edition from this source is already imported, the timers that it has omitted, as
    `{key of the name: key of the event id}`. Otherwise None."""
    for each in timers.editions:
        if export.edition and each.source == export.source and export.edition < each.edition:
            return _pairs_in(each.omitted)
    return None


def _merged(timers: StreamTimers, export: FiredTimers) -> StreamTimers:
    """Merge the source's history into the record. A change that was made here is overridden only by what is
    new since the last import. A pending timer stays, unless its original has ended."""
    timers = _without_deleted_copies(timers, export)
    source_rows, originals = _rows_to_import(timers, export)
    local_rows = {row.name_key: row for row in rows_in(timers.history)}

    # 1. End the copies whose originals have fired or were cancelled.
    ended_in_source = source_rows.keys() & {*export.keys, *export.cancelled}
    ended_copies = {key for key in ended_in_source & local_rows.keys() if is_copy(timers, local_rows[key])}
    ending = ended_copies | (_inherited_copies(timers, source_rows) & ended_in_source)
    pending_names = {key_of(timer.name): timer.name for timer in timers.pending}
    timers = with_ended(timers, {name for key, name in pending_names.items() if key in ending})
    still_pending = pending_names.keys() - ending

    # 2. Take the source's rows, except for pending names. An ended copy keeps its own row, because an
    # export from here may already have listed it.
    for key in ended_copies:
        has_fired_only_here = local_rows[key].has_fired and not source_rows[key].has_fired
        if not has_fired_only_here:
            source_rows[key] = row_in(timers.history, key)._replace(has_fired=source_rows[key].has_fired)
    rows = [row for key, row in source_rows.items() if key not in still_pending]

    # 3. Update the fired names. A name's new row decides, if it has one.
    newly_fired, no_longer_fired = _fired_without_row(timers, export, local_rows, still_pending)
    newly_fired |= {row.name_key for row in rows if row.has_fired}
    outdated = no_longer_fired | {row.name_key for row in rows}
    fired = dict.fromkeys(key for key in timers.fired if key not in outdated)
    fired |= dict.fromkeys(key for key in export.keys if key in newly_fired)
    for key in sorted(no_longer_fired & local_rows.keys()):
        rows.append(local_rows[key]._replace(ended_at=HERE, has_fired=False))

    # 4. Store the rows. The source's other timers are remembered by their digests.
    timers = with_history_rows(timers, rows, TIMERS_MAX)
    remembered = set(settings_in(timers.history))
    without_row = [digest_of_setting(setting) for setting in export.ended if setting not in remembered]
    timers = with_former(timers, [*digests_in(export.earlier), *without_row], TIMERS_MAX)
    timers = replace(timers, causes=timer_reaches.with_imported(timers.causes, export.reaches))
    return replace(timers, fired=tuple(fired)[-FIRED_MAX:], history_after=HERE, originals=originals)


def _without_deleted_copies(timers: StreamTimers, export: FiredTimers) -> StreamTimers:
    """End the copies that were imported before the source last deleted all timers of the stream."""
    ids = {
        stored_id
        for stored_id, source, cleared in _COPY.iter_unpack(timers.copies)
        if source == export.source and cleared < export.cleared
    }
    if not (names := {timer.name for timer in timers.pending if timer.stored_id in ids}):
        return timers
    timers = with_ended(timers, names)
    # `without_pending` sets `cleared`, which passes the deletion on to clusters that import from here.
    return timers if timers.pending else without_pending(timers)


def _rows_to_import(timers: StreamTimers, export: FiredTimers) -> tuple[dict[bytes, HistoryRow], bytes]:
    """The history rows to import, by name key: the timers that are new here, or have ended since the last
    import. Also returns the updated `originals`."""
    originals = _pairs_in(timers.originals)
    earlier = set(digests_in(export.earlier))
    fired, cancelled = set(export.keys), set(export.cancelled)
    rows = {}
    for setting in export.ended:
        name, event_id, due = setting[:KEY_BYTES], setting[KEY_BYTES:-KEY_BYTES], setting[-KEY_BYTES:]
        digest, last_imported = digest_of_setting(setting), originals.get(name)
        if digest == last_imported:
            local_row = row_in(timers.history, name)
            was_changed_here = setting_of(local_row) != setting and not is_copy(timers, local_row)
            has_fired_here = local_row.has_fired and local_row.set_at != NOWHERE
            is_pending_in_source = name not in fired and name not in cancelled
            if was_changed_here or has_fired_here or is_pending_in_source:
                continue
        elif digest in timers.former and last_imported not in earlier:
            # The export is older: its timer is a former one here, and it lacks the last imported timer.
            continue
        else:
            originals.pop(name, None)  # so that the name becomes the newest
            originals[name] = digest
        rows[name] = HistoryRow(name, event_id, due, set_at=NOWHERE, ended_at=HERE, has_fired=name in fired)
    pairs = [name + digest for name, digest in originals.items()]
    return rows, b"".join(pairs[-HISTORY_MAX:])


def _inherited_copies(timers: StreamTimers, source_rows: dict[bytes, HistoryRow]) -> set[bytes]:
    """The keys of the pending timers that were probably imported. A record without a history does not
    say, so an equal name and due time suffice."""
    pending = {timer.stored_id for timer in timers.pending} if timers.inherited else set()
    return {
        key
        for key, stored_id, due_us in INHERITED.iter_unpack(timers.inherited)
        if stored_id in pending
        and key in source_rows
        and source_rows[key].due_key == key_of(due_us, False)  # False: a time, not a delay
    }


def _fired_without_row(
    timers: StreamTimers, export: FiredTimers, local_rows: dict[bytes, HistoryRow], pending: set[bytes]
) -> tuple[set[bytes], set[bytes]]:
    """Of the names that the source's history lacks: those that count as fired now, and those that no longer
    do. A name that was changed here keeps its state, unless it has a copy whose original was deleted."""
    in_source_history = set(map(name_key_in, export.ended))
    changed_here = pending | {key for key, row in local_rows.items() if not _is_from_source(row)}
    deleted = _fired_but_deleted(timers, export) & local_rows.keys()
    protected = changed_here - {key for key in deleted if is_copy(timers, local_rows[key])}
    newly_fired = set(export.keys) - in_source_history - changed_here
    no_longer_fired = {*export.former_keys, *deleted} - in_source_history - protected
    return newly_fired, no_longer_fired


def _is_from_source(row: HistoryRow) -> bool:
    """Whether `_rows_to_import` has made the row: it identifies a timer that was never set in this log."""
    return bool(row.id_key) and row.set_at == NOWHERE


def _fired_but_deleted(timers: StreamTimers, export: FiredTimers) -> set[bytes]:
    """The fired names whose original has left the source's history in a deletion."""
    if not export.cleared:
        return set()
    earlier, originals = set(digests_in(export.earlier)), _pairs_in(timers.originals)
    return {key for key in timers.fired if originals.get(key) in earlier} - set(export.keys)


def _without_retired(timers: StreamTimers, export: FiredTimers) -> StreamTimers:
    """End the pending timers whose fingerprints the source has retired, and remember those fingerprints."""
    retired, fired = dict.fromkeys(digests_in(export.retired)), set(export.keys)
    names = {timer.name for timer in timers.pending if timer.fingerprint in retired}
    timers = with_ended(timers, {name for name in names if key_of(name) in fired}, has_fired=True)
    newest = [*(key for key in digests_in(timers.retired) if key not in retired), *retired][-TIMERS_MAX:]
    return replace(with_ended(timers, names), retired=b"".join(newest))


def _pairs_in(joined: bytes) -> dict[bytes, bytes]:
    """Read joined keys as a dictionary: key, value, key, value."""
    digests = digests_in(joined)
    return dict(zip(digests[::2], digests[1::2], strict=False))


# -- setting copies


def already_pending(timers: StreamTimers, new: Iterable[SetTimer]) -> set[str]:
    """The names of the exported timers that are pending here, as the original or as another copy."""
    pending = {timer.name: timer for timer in timers.pending}
    return {
        timer.name
        for timer in new
        if timer.name in pending and pending[timer.name].fingerprint == _fingerprint(timer)
    }


def rejection(
    timers: StreamTimers, new: Collection[SetTimer], export: FiredTimers
) -> InvalidRequest | None:
    """The error if these new copies must not be set: an original has ended or may have, or two timers would
    share an event id."""
    stream = timers.stream
    if names := _outdated_among(timers, new, export):
        return InvalidRequest(
            f"timer {min(names)!r} of stream {stream!r} has ended or moved since its export; leave it out",
            stream=stream,
            names=sorted(names),
            reason=OLDER_EXPORT,
        )
    if new and not export.edition and any(each.source == export.source for each in timers.editions):
        return InvalidRequest(
            f"the timers of stream {stream!r} were imported from another export of this source. This input"
            " has no `ended_timers` line for the stream, so its timers may have ended since. Pass"
            " --skip-timers, or export the source again and import that",
            stream=stream,
        )
    ids = {timer.name: timer.stored_id for timer in timers.pending}
    ids |= {timer.name: _copy_id(timers, timer) for timer in new}
    if export.source and len(set(ids.values())) < len(ids):
        message = f"two timers of stream {stream!r} have events with one id; give one of them a new id"
        return InvalidRequest(message, stream=stream)
    return None


def _outdated_among(timers: StreamTimers, new: Collection[SetTimer], export: FiredTimers) -> set[str]:
    """The names of the `new` copies whose originals have ended or moved since this export."""
    names = was_set(timers, new, is_repetition=False)  # an export has identified these copies as ended
    retired = set(digests_in(timers.retired))
    names.update(timer.name for timer in new if _fingerprint(timer) in retired)
    if (omitted := _omitted_by_later_edition(timers, export)) is not None:
        for timer in new:
            is_omitted = omitted.get(key_of(timer.name)) == key_of(timer.event_id)
            if not is_omitted:
                names.add(timer.name)
    return names


def with_copies(timers: StreamTimers, new: Iterable[SetTimer], export: FiredTimers) -> StreamTimers:
    """Record the source and the `cleared` of the copies that are about to be set, so that a later deletion
    in the source ends them. An export without an edition lacks that information."""
    if not (export.source and export.edition):
        return timers
    pending = {timer.stored_id for timer in timers.pending}
    kept = [
        _COPY.pack(stored_id, source, cleared)
        for stored_id, source, cleared in _COPY.iter_unpack(timers.copies)
        if stored_id in pending
    ]
    added = [_COPY.pack(_copy_id(timers, timer), export.source, export.cleared) for timer in new]
    return replace(timers, copies=b"".join(kept + added))


def import_key(timer: SetTimer) -> bytes:
    """The digest by which `StreamTimers.imported` holds a timer."""
    return digest_of(history_row_of(timer))


def remembering_import(timers: StreamTimers, keys: Iterable[bytes]) -> StreamTimers:
    """The timers with these digests as the newest `imported` ones."""
    new = dict.fromkeys(keys)
    digests = [*(key for key in digests_in(timers.imported) if key not in new), *new]
    return replace(timers, imported=b"".join(digests[-IMPORTED_MAX:]))


def _copy_id(timers: StreamTimers, timer: SetTimer) -> bytes:
    return copy_id_of(timer.event_id, timer, timers.revision)


def _fingerprint(timer: SetTimer) -> bytes:
    return fingerprint_of(timer.name, timer.due_us, timer.event_id)
