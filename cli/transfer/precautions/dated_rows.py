"""Rejects rows with a time whose derived ids have changed, because the input has changed (rule 140).

Suppose A, B were imported, and the input is now X, A, B. All three rows are missing, and the stream has
two *unmatched* events: their ids are derived, but belong to no row. That makes the stream *suspect*. Only
the rows of suspect streams are read again, and compared in full.
"""

from __future__ import annotations

import json
import pickle
import tempfile
from collections import defaultdict
from collections.abc import AsyncIterator, Collection
from contextlib import aclosing, suppress
from functools import partial
from typing import IO, NamedTuple

from allsource.cli.transfer.destination import Destination, Head
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.inputs.events import NO_ID, is_derived
from allsource.cli.transfer.precautions.repeats import Candidate, EditedRows, Row, first_stored, shifted_ids
from allsource.cli.transfer.precautions.rows import Fingerprints, InputRow, RowIndex, content_of, rejection
from allsource.client import AccessDenied, Event, NewEvent
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.arguments import NUMBER_MAX

OTHER_OPTIONS = "But if you imported this input with other options before, repeat those: ids depend on them"
_SAME_OPTIONS = (
    "with the same options. That import may also need --new-times, and --new-events if its events resemble"
    " imported ones"
)
_LATE_EVENT = (
    "stream {stream!r} lacks this event, but has later ones of this input, which would now get other ids"
    " and be stored twice. If you have edited this event since its import, undo that. Otherwise move it"
    f" into a file of its own, repeat the import, and then import that file {_SAME_OPTIONS}."
    f" {OTHER_OPTIONS}"
)
_CHANGED_IDS = (
    "stream {stream!r} has or had this event under another id, so the import would store it again. If you"
    " have added or dropped --sort or another option since the earlier import, repeat the earlier options."
    " Otherwise the input has gained, lost or changed an earlier event of the stream: remove the imported"
    f" events of the stream from the input, and import the rest {_SAME_OPTIONS}. If this is another event"
    " that only looks the same, give it other data, and add --new-events"
)
_MAY_BE_DELETED = (
    "stream {stream!r} has lost events of this input, and this can be one of them if the input has gained"
    " an earlier event since. Remove the stream's events from the input, and import those that are new from"
    f" a file of their own, {_SAME_OPTIONS}"
)
_SAME_TIME = "stream {stream!r} has an imported event with the type and the time of this one"
_EDITED = (
    f"{_SAME_TIME}. If the input was edited since that import, as by a new column, the event would be"
    " stored twice: remove the imported events from the input, and repeat the command. If these are"
    " different events, add --new-events"
)
_CONTINUES = (
    f"{_SAME_TIME}. The input begins at that time, so the import takes them for different events. That is"
    " correct unless you have edited this event since its import"
)
_MAY_BE_EDITED = (
    "stream {stream!r} has an erased event of this type from another input. The import takes this event for"
    " a new one. If it is that event after an edit, repeat the erasure"
)


class _Match(NamedTuple):
    """The result of matching a stream's events with its rows by id."""

    missing_ids: set[bytes]
    unmatched_ids: set[bytes]
    candidates: list[Candidate]
    """The unmatched events that are erased, or have the content of a missing row."""
    derived_ids: list[bytes]
    """All derived ids in the stream, in order."""
    has_lost: bool
    """Whether the stream's first events are deleted."""
    has_any_row: bool

    @property
    def may_have_lost_rows(self) -> bool:
        return self.has_lost and not self.has_any_row

    @property
    def is_suspect(self) -> bool:
        lacks_derived_id = any(map(is_derived, self.missing_ids))
        return lacks_derived_id and (self.may_have_lost_rows or bool(self.unmatched_ids))


class DatedRows:
    """Call `add` with each row that an earlier import can have stored, then `find_suspects`, and then
    `check_suspects`. `is_sorted` and `new_events` are the options `--sort` and `--new-events`."""

    def __init__(self, *, is_sorted: bool, new_events: bool) -> None:
        self._is_sorted, self._new_events = is_sorted, new_events
        self._rows: dict[str, Fingerprints] = defaultdict(Fingerprints)
        self._suspects: dict[str, list[int]] = {}
        """By stream, the offsets of its rows in the temporary file."""
        self._has_stored_rows = False
        """Whether any stream has a row of this input."""
        self._earliest_row_us = NUMBER_MAX
        self._warnings: dict[str, Stored] = {}
        """By message, a row that counts as new although it resembles a stored event."""

    def add(self, item: Stored) -> None:
        self._rows[item.stream].add(item)

    def skip_complete(self, stream: str) -> None:
        """Leave out a stream that is known to have all its rows."""
        if self._rows.pop(stream, None) is not None:
            self._has_stored_rows = True

    async def find_suspects(self, destination: Destination) -> None:
        async def examine(stream: str) -> None:
            if match := await self._match(destination, stream):
                self._has_stored_rows |= match.has_any_row
                if match.is_suspect:
                    self._suspects[stream] = []

        await for_each(self._rows, examine)

    async def check_suspects(self, destination: Destination, rows: AsyncIterator[InputRow]) -> list[str]:
        """Raise `InvalidRequest` if a stream has or had a missing row under another id. Return warnings."""
        if not self._suspects:
            return []
        with tempfile.TemporaryFile() as file:
            async for item, derivation, _, _ in rows:
                if time_us := item.timestamp_us or (derivation and derivation.time_us):
                    self._earliest_row_us = min(self._earliest_row_us, time_us)
                if derivation is not None and item.stream in self._suspects:
                    self._suspects[item.stream].append(file.tell())
                    pickle.dump(Row(item, derivation), file)
            await for_each(self._suspects, partial(self._check_stream, destination, file))
        return [rejection(item, warning).message for warning, item in self._warnings.items()]

    async def _match(self, destination: Destination, stream: str) -> _Match | None:
        """None if the stream is deleted forever, or the user may not read it."""
        with suppress(AccessDenied):
            if (head := await destination.head(stream)) is not None:
                return await _match_events(destination, stream, head, self._rows[stream])
        return None

    async def _check_stream(self, destination: Destination, file: IO[bytes], stream: str) -> None:
        if (match := await self._match(destination, stream)) is None:
            return
        missing: list[Row] = []
        for offset in self._suspects[stream]:
            file.seek(offset)
            row = pickle.load(file)
            if row.item.event.id in match.missing_ids:
                missing.append(row)
        may_guess = self._is_sorted and not self._new_events
        stored_row = first_stored(
            missing, match.candidates, match.derived_ids, may_guess=may_guess, has_lost=match.has_lost
        )
        if stored_row is not None:
            follows_new_row = stored_row is not missing[0] and not match.may_have_lost_rows
            if follows_new_row and self._is_sorted:  # sorting has put the new row before stored ones
                raise rejection(missing[0].item, _LATE_EVENT)
            raise rejection(stored_row.item, _CHANGED_IDS)
        if match.may_have_lost_rows:
            with suppress(AccessDenied):  # the append reports that with its line
                await _check_deleted(destination, stream, missing, is_sorted=self._is_sorted)
        if match.unmatched_ids and not self._new_events:
            await self._check_edits(destination, stream, EditedRows(missing), match.unmatched_ids)

    async def _check_edits(
        self, destination: Destination, stream: str, rows: EditedRows, unmatched_ids: Collection[bytes]
    ) -> None:
        """Reject a missing row that has the type and time of an unmatched event: it may be an edit."""
        if (head := await destination.head(stream)) is None:
            return
        previous = NO_ID
        async with aclosing(destination.events(stream, head.first_version, head.version)) as events:
            async for event in events:
                if event.id in unmatched_ids:
                    if row := rows.row_of(event, previous):
                        if not self._begins_next_file(row, event):
                            raise rejection(row.item, _EDITED)
                        self._warnings.setdefault(_CONTINUES, row.item)
                    elif event.erased and (row := rows.not_newer_than(event)):
                        self._warnings.setdefault(_MAY_BE_EDITED, row.item)
                if is_derived(event.id):
                    previous = event.id

    def _begins_next_file(self, row: Row, event: Event) -> bool:
        """Whether the row begins a new file with the same fields as the event. Their equal time is then no
        sign of an edit: if times are dates, one file can end on 3 May, and the next begin on 3 May."""
        begins_file = not self._has_stored_rows and row.derivation.time_us == self._earliest_row_us
        return begins_file and not event.erased and _keys_of(event) == _keys_of(row.item.event)


def _keys_of(event: Event | NewEvent) -> set[str]:
    """The keys of the event's data, if that is a JSON object."""
    with suppress(ValueError, RecursionError):
        if isinstance(data := json.loads(event.data), dict):
            return set(data)
    return set()


async def _match_events(destination: Destination, stream: str, head: Head, rows: Fingerprints) -> _Match:
    has_lost = head.first_version > 1
    row_ids, row_contents = rows.ids(), rows.contents()
    row_index, contents = RowIndex(stream, row_ids, with_copies=has_lost), set(row_contents)
    found: set[int] = set()
    unmatched_ids: set[bytes] = set()
    candidates: list[Candidate] = []
    derived_ids: list[bytes] = []
    previous = None if has_lost else NO_ID
    async with aclosing(destination.events(stream, head.first_version, head.version)) as events:
        async for event in events:
            if (index := row_index.of(event)) is not None:
                found.add(index)
            elif is_derived(event.id):
                unmatched_ids.add(event.id)
                content = None if event.erased else content_of(event)
                if event.erased or content in contents:
                    candidate = Candidate(event.id, previous, content, event.timestamp_us, len(derived_ids))
                    candidates.append(candidate)
            if is_derived(event.id):
                previous = event.id
                derived_ids.append(event.id)
            if len(found) == len(row_index.by_id):
                break
    # If the stream has lost events, the rows before a stored one count as deleted, and not as missing.
    start = max(found, default=0) if has_lost else 0
    missing = [at for at in range(start, len(row_ids)) if row_index.by_id[row_ids[at]] not in found]
    missing_ids, missing_contents = {row_ids[at] for at in missing}, {row_contents[at] for at in missing}
    candidates = [each for each in candidates if each.is_erased or each.content in missing_contents]
    return _Match(missing_ids, unmatched_ids, candidates, derived_ids, has_lost, has_any_row=bool(found))


async def _check_deleted(
    destination: Destination, stream: str, rows: list[Row], *, is_sorted: bool
) -> None:
    """Reject a missing row that may be deleted, but that the import would store again."""
    # If a row has the first id of a deleted part of three events, the import skips it and the next two.
    parts = await destination.parts_from(stream, (row.item.event.id for row in rows))
    skipped, last_part = 0, None
    while skipped < len(rows) and rows[skipped].item.event.id in parts:
        last_part = parts[rows[skipped].item.event.id]
        skipped += last_part.last + 1 - last_part.first
    if not (remaining := rows[skipped:]):
        return
    next_item = remaining[0].item
    # The cluster may know a remaining row by the id that it had in another order.
    by_shifted_id = {shifted_id: remaining[index] for index, shifted_id in shifted_ids(remaining)}
    for row in rows[:skipped]:  # their ids are known anyway, and prove nothing
        by_shifted_id.pop(row.item.event.id, None)
    ids = list(by_shifted_id)
    if (known := await destination.first_known(next_item.stream, ids)) is not None:
        raise rejection(by_shifted_id[ids[known]].item, _CHANGED_IDS)
    # If the last part was A, B, and sorting now gives A, X, B, the import would skip X and store B.
    if is_sorted and last_part is not None:
        had_several_rows = last_part.first < last_part.last
        if had_several_rows and next_item.timestamp_us <= last_part.timestamp_us:
            raise rejection(next_item, _MAY_BE_DELETED)
