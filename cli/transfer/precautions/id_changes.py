"""Rejects an input whose rows may be stored under other ids, because `--id` has changed (rule 140).

A user imports orders.csv with `--id number`, which computes each row's *field id* from that field. A second
import without the option would derive other ids, and store every order again. There are three cases:

- `--id` was dropped, or names another field. The check computes the ids that other fields would give, the
  *candidates*, and looks them up. It tries every row with the fields that marks record as used. Exports
  carry no marks, so it also tries a sample of rows with all their fields.
- `--id` was added. The earlier derived ids cannot be computed again, because the input may have changed. So
  a row is *in doubt* if its stream has an event that may be the row: one of the same type, imported without
  this `--id`, and not older than the row.
- The rows have gained or lost a field. A UUID in `id` is used only if all fields are those of an event, so
  a row can switch between that UUID and its field id. The id that it does not get now is its *other form*.
"""

from __future__ import annotations

import shlex
import struct
from collections.abc import Iterable, Set
from contextlib import aclosing, suppress
from functools import partial
from typing import NamedTuple

from allsource.cli.event_text.event_fields import Fields, id_in
from allsource.cli.event_text.records import Place
from allsource.cli.transfer.destination import Destination, at_line
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.inputs.events import NO_ID, comparable, is_derived
from allsource.cli.transfer.inputs.id_field import field_id, field_mark, is_from_field, possible_ids
from allsource.cli.transfer.precautions.forgotten import ZONE_US
from allsource.cli.transfer.stream_state.deleted_copies import COPY_KEY_BYTES
from allsource.cli.transfer.stream_state.deletions import copy_key
from allsource.cli.transfer.stream_state.erasures import Erasures
from allsource.client import AccessDenied, Event, InvalidRequest
from allsource.storage.concurrency.tasks import for_each

_SAMPLES = 100
_ROW = struct.Struct("<16s16s5q")
"""A row's id, other form, hashes of type and data, time, and `Place`."""
_CANDIDATE = struct.Struct("<16s16s3q")
_NO_FIELD = ""
"""Stands for the field of a candidate that is the row's other form."""
_OTHER_FIELD = (
    "stream {stream!r} has or had this event under the id that --id {field} gives it, so it would be stored"
    " twice. Repeat the earlier options, or pass that one. If that field does not identify the events,"
    " remove the imported ones from the input, and add --new-events. Keep the deleted ones that are to"
    " be stored again"
)
_OTHER_FORM = (
    "stream {stream!r} has or had this event under another id, because a UUID in 'id' counts only if the"
    " other fields are those of an event. Repeat the earlier options with the earlier fields, or remove the"
    " imported events from the input. To replace them, delete their streams first, and add --new-times"
    " --undelete --new-events. That also brings erased data back"
)
_OTHER_OPTIONS = (
    "stream {stream!r} {has} this event from an import with other options or without this --id, so it would"
    " be stored twice. Repeat the earlier options. To change them, remove the events that were imported"
    " with them from the input, also deleted and erased ones, and add --new-events. After --undelete, new"
    " events can need that too"
)


class _Candidate(NamedTuple):
    """An id that a row may have had, as `_CANDIDATE` packs it. This import gives the row `row_id`."""

    id: bytes
    row_id: bytes
    field_number: int
    line: int
    item: int


class _Sample:
    """The first and last rows of `_SAMPLES` streams, and up to as many evenly spaced rows."""

    def __init__(self) -> None:
        self._first: dict[str, tuple[Stored, Fields]] = {}
        self._last: dict[str | None, tuple[Stored, Fields]] = {}
        """The last row of each sampled stream, and under None the last row of all other streams."""
        self._spaced: list[tuple[Stored, Fields]] = []
        self._count, self._spacing = 0, 1

    def offer(self, item: Stored, row: Fields) -> None:
        if len(self._first) < _SAMPLES:
            self._first.setdefault(item.stream, (item, row))
        self._last[item.stream if item.stream in self._first else None] = item, row
        if not self._count % self._spacing:
            self._spaced.append((item, row))
        if len(self._spaced) > _SAMPLES:
            self._spaced, self._spacing = self._spaced[::2], 2 * self._spacing
        self._count += 1

    def rows(self) -> Iterable[tuple[Stored, Fields]]:
        rows = (*self._first.values(), *self._last.values(), *self._spaced)
        return {item.place: (item, row) for item, row in rows}.values()


class IdChanges:
    """Call `sample.offer` and `add` with the rows, then `earlier_fields`, and then `check`.

    `field` is the value of `--id`. With `new_events`, only an equal row counts as imported. With
    `undelete`, a deleted row may come back under another id.
    """

    def __init__(self, field: str | None, *, new_events: bool, undelete: bool) -> None:
        self._field, self._new_events, self._undelete = field, new_events, undelete
        self._candidates: dict[str, bytearray] = {}
        self._field_numbers: dict[str, int] = {}
        self._rows: dict[str, bytearray] = {}
        self.sample = _Sample()

    def add(self, item: Stored, row: Fields, time_us: int, *, is_wrapped: bool) -> None:
        """Remember a row of an import with `--id`. `time_us` is 0 if it has no time. With `is_wrapped`, the
        whole row is the event's data."""
        # A hash of 0 matches no event.
        data_hash = hash(comparable(item.event.data)) if is_wrapped else 0
        other_form = self._other_form(item, row)
        has_field_id = is_from_field(item.event.id, self._field or "")
        if has_field_id or other_form != NO_ID:
            type_hash = hash(item.event.type) if has_field_id else 0
            packed = _ROW.pack(item.event.id, other_form, type_hash, data_hash, time_us, *item.place)
            self._rows.setdefault(item.stream, bytearray()).extend(packed)

    def _other_form(self, item: Stored, row: Fields) -> bytes:
        """The row's other form of id; `NO_ID` if it has none."""
        if (uuid := _own_id(row)) != item.event.id or self._field is None:
            return uuid
        with suppress(InvalidRequest):
            return field_id(item.stream, item.event.type, row, self._field)
        return NO_ID

    async def earlier_fields(self, destination: Destination) -> list[str]:
        """Add the sample's candidates, and return the other fields that an earlier `--id` has named. If
        there are any, pass every row to `add_earlier` before `check`."""
        if self._new_events:
            return []
        fields: set[str] = set()
        for item, row in self.sample.rows():
            field_by_id = possible_ids(item.stream, item.event.type, row) | {_own_id(row): _NO_FIELD}
            fields.update(field_by_id.values())
            if is_derived(item.event.id):  # lookups count towards a user's rate limits
                for other, field in field_by_id.items():
                    self._add_candidate(item.stream, other, item.event.id, field, item.place)
        used: list[str] = []

        async def read(field: str) -> None:
            with suppress(AccessDenied):
                if (await destination.mark(0, field_mark(field))).position:
                    used.append(field)

        await for_each(fields - {_NO_FIELD, self._field}, read)
        return used

    def add_earlier(self, item: Stored, row: Fields, fields: Iterable[str]) -> None:
        """Add the candidates that these fields give the row."""
        for field in fields:
            with suppress(InvalidRequest):
                other = field_id(item.stream, item.event.type, row, field)
                self._add_candidate(item.stream, other, item.event.id, field, item.place)

    def _add_candidate(self, stream: str, id_: bytes, row_id: bytes, field: str, place: Place) -> None:
        if id_ not in (NO_ID, row_id):
            number = self._field_numbers.setdefault(field, len(self._field_numbers))
            packed = _CANDIDATE.pack(id_, row_id, number, *place)
            self._candidates.setdefault(stream, bytearray()).extend(packed)

    async def check(self, destination: Destination, complete: Set[str]) -> None:
        """Raise `InvalidRequest` if a row may be stored under another id. The `complete` streams have all
        their rows, and are skipped."""
        # The lookups of this copy also find deleted rows whose ids outlast the window (rule 137).
        destination = Destination(destination.client, destination.partitions)
        destination.finds_kept_ids, erasures = True, Erasures(destination)
        streams = [each for each in self._candidates if each not in complete]
        await for_each(streams, partial(self._check_candidates, destination, erasures))
        if self._field is not None:
            streams = [each for each in self._rows if each not in complete]
            await for_each(streams, partial(self._check_stream, destination, erasures, self._field))

    async def _check_candidates(self, destination: Destination, erasures: Erasures, stream: str) -> None:
        """Reject a row that the stream has or had only under another id."""
        candidates = list(map(_Candidate._make, _CANDIDATE.iter_unpack(self._candidates.pop(stream, b""))))
        known_ids = await destination.parts_from(stream, (each.id for each in candidates))
        candidates = [each for each in candidates if each.id in known_ids]
        if candidates and (stored := await _read(destination, stream, self._field or "")) is not None:
            candidates = [each for each in candidates if not stored.has(each.row_id)]
            # `--undelete` lets a deleted row come back. If it may be erased, it also needs `--new-events`.
            if self._undelete and (self._new_events or not await erasures.may_concern(stream)):
                candidates = [each for each in candidates if stored.has(each.id)]
        known_row_ids = await destination.parts_from(stream, (each.row_id for each in candidates))
        for candidate in candidates:
            if candidate.row_id not in known_row_ids:
                field = list(self._field_numbers)[candidate.field_number]
                why = _OTHER_FORM if field in (_NO_FIELD, self._field) else _OTHER_FIELD
                message = why.format(stream=stream, field=shlex.quote(field))
                raise at_line(Place(candidate.line, candidate.item), InvalidRequest(message))

    async def _check_stream(
        self, destination: Destination, erasures: Erasures, field: str, stream: str
    ) -> None:
        """Reject a missing row if the stream has its other form or its data, or if the row is in doubt."""
        if (stored := await _read(destination, stream, field)) is None:
            return
        rows = self._rows[stream]
        # If the stream already uses this `--id`, undeleted copies may come from it, and raise no doubt.
        is_in_use = stored.has_field_ids or any(stored.has(row_id) for row_id, *_ in _ROW.iter_unpack(rows))
        until_us = stored.originals_until_us if is_in_use else stored.imported_until_us
        for row_id, other_form, type_hash, data_hash, time_us, *place in _ROW.iter_unpack(rows):
            has_data = data_hash in stored.data
            has_other_form = other_form != NO_ID and stored.has(other_form)
            is_in_doubt = not self._new_events and type_hash in until_us and time_us <= until_us[type_hash]
            if (has_other_form or has_data or is_in_doubt) and not stored.has(row_id):
                why = _OTHER_FORM if has_other_form else _OTHER_OPTIONS
                message = why.format(stream=stream, has="has" if has_data else "may have")
                raise at_line(Place(*place), InvalidRequest(message))
            # A deleted event may have had the other form. Only a lookup of that id can show it.
            if stored.has_lost and other_form != NO_ID and not stored.has(row_id):
                self._add_candidate(stream, other_form, row_id, _NO_FIELD, Place(*place))
        await self._check_candidates(destination, erasures, stream)


async def _read(destination: Destination, stream: str, field: str) -> _StoredEvents | None:
    """Summarize a stream's events; None if it is deleted forever, or the user may not read it."""
    with suppress(AccessDenied):
        if (head := await destination.head(stream)) is not None:
            stored = _StoredEvents(stream, field, has_lost=head.first_version > 1)
            async with aclosing(destination.events(stream, head.first_version, head.version)) as events:
                async for event in events:
                    stored.add(event)
            return stored
    return None


class _StoredEvents:
    """What the check needs of a stream's events."""

    def __init__(self, stream: str, field: str, *, has_lost: bool) -> None:
        self._stream, self._field, self.has_lost = stream, field, has_lost
        self._keys: set[bytes] = set()
        self.has_field_ids = False
        self.data: set[int] = set()
        """The hashes of the data of events whose ids an import may have computed."""
        self.imported_until_us: dict[int, int] = {}
        """By the hash of a type, up to which time a row is in doubt: that of the last imported event
        without this field's id, plus a margin for time zones."""
        self.originals_until_us: dict[int, int] = {}
        """The same without undeleted copies, whose ids do not show how their originals were identified."""

    def add(self, event: Event) -> None:
        self._keys.add(event.id)
        if not is_derived(event.id):  # field ids and the ids of copies also look derived
            return
        if event.data:
            self.data.add(hash(comparable(event.data)))
        if is_from_field(event.id, self._field):
            self.has_field_ids = True
            return
        # If the event is an undeleted copy, this prefix is the `copy_key` of its original id.
        self._keys.add(event.id[:COPY_KEY_BYTES])
        self.imported_until_us[hash(event.type)] = event.timestamp_us + ZONE_US
        # A copy's id ends in a version that is at most its own, so a larger number shows an original.
        if int.from_bytes(event.id[COPY_KEY_BYTES:]) > event.version:
            self.originals_until_us[hash(event.type)] = event.timestamp_us + ZONE_US

    def has(self, row_id: bytes) -> bool:
        return row_id in self._keys or copy_key(self._stream, row_id) in self._keys


def _own_id(row: Fields) -> bytes:
    """The UUID in the row's `id`, if the row also has `data`; otherwise `NO_ID`."""
    with suppress(InvalidRequest):
        return ("data" in row and id_in(row)) or NO_ID
    return NO_ID
