"""Recognizes the rows of an input that an earlier import has stored under other ids (rule 140). Pure.

A derived id is a hash of its row and of the previous id, so it changes with the order of the rows and with
the options. To test whether a stored event came from a row, this module hashes the row with a guess of the
earlier order or options. If that gives the event's id, the match is certain, even for an erased event.

    first_stored   rows whose predecessors have changed
    EditedRows     rows whose content has changed
    UndatedRows    rows without a time, from overlapping files
    OtherReading   rows that other options have read
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from functools import cached_property
from itertools import chain, product, starmap
from typing import NamedTuple, TypeVar

from allsource.cli.event_text.event_fields import Fields, id_in
from allsource.cli.event_text.records import Record
from allsource.cli.event_text.schema_versions import before_version, version_in
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.inputs.events import (
    NO_ID,
    Derivation,
    comparable,
    derived_id,
    is_derived,
    text_for_id,
)
from allsource.cli.transfer.inputs.foreign import CLOCK, KEYS, joined_time, scalars, text_of_value
from allsource.cli.transfer.precautions.loose_times import possible_times
from allsource.cli.transfer.stream_state.deleted_copies import COPY_KEY_BYTES
from allsource.cli.transfer.stream_state.deletions import copy_key
from allsource.client import Event, InvalidRequest, NewEvent
from allsource.storage.model.times import as_datetime, read_time

_TRIED = 4
"""Comparing all equal rows with all equal events would be quadratic. So only this many from each end of one
list are compared with the whole other list."""
_LOOKED_BACK = 1 << 16
"""About how many hashes a stream may cost in the search for a row's earlier predecessor."""
_RUN = 3
"""If this many consecutive, distinct rows without a time equal consecutive events, they count as stored."""
_NOT_NAMED = KEYS.keys() - {"stream", "type", "timestamp"}
"""The keys of a row that no option can select, and that therefore cannot have held its time."""
_Item = TypeVar("_Item")


def content_of(event: Event | NewEvent) -> int:
    """A hash that, like a derived id, does not depend on how the JSON is written."""
    return hash((event.type, comparable(event.data), comparable(event.metadata)))


class Row(NamedTuple):
    """An event of the input, and what its id was derived from."""

    item: Stored
    derivation: Derivation


class Other(NamedTuple):
    """A stored event with a derived id that the input lacks."""

    id: bytes
    previous: bytes | None
    """The derived id before it in its stream; None if that may be deleted."""
    content: int | None
    """The `content_of` the event; None if it is erased."""
    time_us: int
    ids_before: int
    """How many derived ids the stream has before it."""


def first_stored(
    rows: Sequence[Row], others: Sequence[Other], ids: Sequence[bytes], *, may_guess: bool, has_lost: bool
) -> Row | None:
    """The first of a stream's missing `rows` that is stored as one of the `others`, perhaps as an undeleted
    copy.

    `ids` are the stream's derived ids. With `has_lost`, deleted events precede them. With `may_guess`,
    matching times suffice as evidence.
    """
    # First try the two likeliest predecessors of each row.
    # The id of a copy by `--undelete` begins with the `copy_key` of the original id.
    keys = {other.id[:COPY_KEY_BYTES] for other in others}
    stored_rows = {
        number
        for number, each in shifted_ids(rows)
        if each[:COPY_KEY_BYTES] in keys or copy_key(rows[number].item.stream, each) in keys
    }
    # Then compare the rows and events of equal content. An erased event, under None, may be any row.
    rows_by_content: dict[int | None, list[int]] = {None: list(range(len(rows)))}
    for number, row in enumerate(rows):
        rows_by_content.setdefault(content_of(row.item.event), []).append(number)
    events_by_content: dict[int | None, list[Other]] = {}
    for other in others:
        events_by_content.setdefault(other.content, []).append(other)
    unproven: dict[tuple[int, Other], None] = {}
    for content in events_by_content.keys() & rows_by_content.keys():
        row_numbers, events = rows_by_content[content], events_by_content[content]
        for number, other in chain(
            product(_first_and_last(row_numbers), events), product(row_numbers, _first_and_last(events))
        ):
            if _is_row(other, rows[number], may_guess=may_guess, is_alone=len(others) == 1):
                stored_rows.add(number)
            elif content is not None and len(unproven) < _LOOKED_BACK:
                unproven[number, other] = None
    for number, other in unproven:
        # A timer's event, or a row of another input, can lie between an event and the row before it.
        earlier = ids[max(0, other.ids_before - _LOOKED_BACK // len(unproven)) : other.ids_before]
        text = rows[number].derivation.text
        if _has_time_of(other, rows[number], has_lost=has_lost) or any(
            derived_id(previous, text) == other.id for previous in reversed(earlier)
        ):
            stored_rows.add(number)
    return rows[min(stored_rows)] if stored_rows else None


def shifted_ids(rows: Sequence[Row]) -> Iterator[tuple[int, bytes]]:
    """Yield `(index, id)` for the ids that each missing row would have had with another predecessor: as the
    first row of its stream, or directly after the last stored row."""
    for previous in {NO_ID, *(row.derivation.previous for row in rows[:1])}:
        for number, row in enumerate(rows):
            if previous != row.derivation.previous:
                yield number, derived_id(previous, row.derivation.text)


def _first_and_last(items: list[_Item]) -> list[_Item]:
    return items if len(items) <= 2 * _TRIED else items[:_TRIED] + items[-_TRIED:]


def _is_row(other: Other, row: Row, *, may_guess: bool, is_alone: bool) -> bool:
    """Whether an event that is erased, or has the row's content, came from this row.

    The id can prove that. With `may_guess`, equal content and time suffice. So does any later time, if the
    event is the only candidate (`is_alone`) and the id before it is deleted.
    """
    if other.previous is not None and derived_id(other.previous, row.derivation.text) == other.id:
        return True
    if other.previous is None and is_alone:
        return may_guess and other.time_us >= row.item.timestamp_us
    return may_guess and other.content is not None and other.time_us == row.item.timestamp_us


def _has_time_of(other: Other, row: Row, *, has_lost: bool) -> bool:
    """Whether an event with the row's content also has the row's time. It does if its data is the whole
    row. An equal timestamp counts only after a deletion, which can make the proof by id impossible."""
    derivation = row.derivation
    return derivation.is_dated and (
        derivation.is_wrapped or (has_lost and derivation.time_us == other.time_us)
    )


class EditedRows:
    """Finds stored events with the type and time of a missing row, which suggests that the row was edited.
    If an event was stored with a new time, its id is derived again with the row's time."""

    def __init__(self, rows: Sequence[Row]) -> None:
        self._by_time: dict[tuple[str, int], Row] = {}
        endings: dict[str, dict[bytes, Row]] = {}
        for row in rows:
            if not row.item.version:  # versions tell the events of one time apart
                self._by_time.setdefault((row.item.event.type, row.derivation.time_us), row)
            # The text's first four lines are the stream, the type, the data and the metadata.
            ending = row.derivation.text.split(b"\n", 4)[-1]
            endings.setdefault(row.item.event.type, {}).setdefault(ending, row)
        self._endings = {kind: _first_and_last(list(own.items())) for kind, own in endings.items()}
        """By type, the last lines of `text_for_id` (version, time and labels) of the first and last
        rows."""

    def older_than(self, event: Event) -> Row | None:
        """A row of the event's type that is not newer than the event. An import without `--keep-times` may
        have stored that row as this event."""
        rows = (row for _, row in self._endings.get(event.type, ()))
        return next((row for row in rows if row.derivation.time_us <= event.timestamp_us), None)

    def row_of(self, event: Event, previous: bytes) -> Row | None:
        """The row that can be this event after an edit. `previous` is the derived id before the event."""
        row = self._by_time.get((event.type, event.timestamp_us))
        if row is not None or event.type not in self._endings:
            return row
        names = [json.dumps(name).encode() for name in (event.stream, event.type)]
        # Try the metadata as it may have been before the import added a schema version to it.
        for metadata in before_version(event.metadata):
            start = b"".join(comparable(raw) + b"\n" for raw in (*names, event.data, metadata))
            for before, (ending, row) in product({NO_ID, previous}, self._endings[event.type]):
                if derived_id(before, start + ending) == event.id:
                    return row
        return None


def keys_of(event: Event | NewEvent) -> set[str]:
    """The keys of the event's data, if that is a JSON object."""
    with suppress(ValueError, RecursionError):
        if isinstance(data := json.loads(event.data), dict):
            return set(data)
    return set()


class UndatedRows:
    """Compares a stream's events with its rows that have no time. Such a row may recur in another input,
    so one equal event proves nothing. `ids` and `contents` are those of the rows."""

    def __init__(self, stream: str, ids: Sequence[bytes], contents: Sequence[int]) -> None:
        self._ids, self._contents = ids, contents
        self._numbers = {each: number for number, each in enumerate(ids)}
        self._copies = {copy_key(stream, each): number for number, each in enumerate(ids)}
        self._next = 0
        """The index of the row after the last one that the stream has."""
        self._is_continued = False
        """Whether an earlier input continued with a different row after the last stored one."""
        self._others: list[int] = []
        """The contents of the stream's events with derived ids that the input lacks."""

    @property
    def are_stored(self) -> bool:
        return self._next == len(self._ids)

    def add(self, event: Event) -> None:
        """Compare the stream's next stored event with the rows. Call it in version order."""
        if (number := self._numbers.get(event.id, self._copies.get(event.id[:COPY_KEY_BYTES]))) is not None:
            if number >= self._next:  # an undeleted copy can follow later rows
                self._next, self._is_continued = number + 1, False
        elif is_derived(event.id) and not event.erased:
            self._others.append(content_of(event))
            if self._next and not self._is_continued:
                self._is_continued = _follows(event, self._ids[self._next - 1])

    def first_in_doubt(self, *, may_guess: bool) -> int | None:
        """The index of the first suspicious row, or None. That is where the input departs from an earlier
        one with the same beginning. With `may_guess`, it can also be where the input repeats stored
        events."""
        if self._is_continued and not self.are_stored:
            return self._next
        if not may_guess:
            return None
        # No row is stored under its id, but the first two equal the last two events, which are distinct.
        if not self._next and len(set(last := self._others[-2:])) == 2 and [*self._contents[:2]] == last:
            return 0  # the input overlaps the end of an earlier one
        # Look for `_RUN` consecutive matches, or for two if the stream has fewer such events.
        size = min(_RUN, max(2, len(self._others)))
        stored = {run for run in _runs(self._others, size) if len(set(run)) == size}
        runs = enumerate(_runs(self._contents[self._next :], size), self._next)
        return next((number for number, run in runs if run in stored), None) if stored else None


def _runs(contents: Sequence[int], size: int) -> Iterator[tuple[int, ...]]:
    """Every window of `size` consecutive values."""
    return zip(*[contents[start:] for start in range(size)], strict=False)


def _follows(event: Event, previous: bytes) -> bool:
    """Whether the event's id was derived from this id, and from a row without a time."""
    fields = {"stream": json.dumps(event.stream).encode(), "type": json.dumps(event.type).encode()}
    fields |= {"data": event.data, "labels": json.dumps(list(event.labels)).encode()}
    with suppress(ValueError):  # binary data
        texts = [
            text_for_id({**fields, "version": version, "metadata": metadata})
            for version, metadata in product(
                (b"null", b"%d" % event.version), before_version(event.metadata)
            )
        ]
        return any(derived_id(previous, text) == event.id for text in texts)
    return False


class OtherReading:
    """Looks for one row among its stream's events, as other options would have stored it. Call `add` with
    each event, and then read `is_found`. This detects imports that did not record their options, such as
    all imports by release 0.4.

    A row is stored *wrapped* if the whole row is the event's data, and *unwrapped* if only its field `data`
    is. `given` are the row's own fields, and `has_format` says that the present options have a
    `--time-format`.
    """

    def __init__(
        self, item: Stored, record: Record, given: Fields, derivation: Derivation | None, has_format: bool
    ) -> None:
        self.item = item
        self._whole = comparable(record.text)
        self._data = {comparable(raw) for raw in (given.get("data", item.event.data), item.event.data)}
        self._is_wrapped = item.event.data == record.text
        self._given = given
        self._text = derivation.text if derivation else b""
        self._has_format = has_format
        self._ids = bytearray(NO_ID)
        """`NO_ID`, the predecessor of a stream's first row, and the stream's derived ids: 16 bytes each."""
        self._is_unwrapped = False
        """Whether an event was found to be the unwrapped row."""
        self._wrapped: set[bytes] = set()
        """The ids of the events whose data is the whole row."""
        self._tried: dict[tuple[str, int | None], tuple[set[bytes], str]] = {}
        """Caches the results of `_texts_with` and `_unparsed_times`, by type and schema version."""

    @property
    def is_found(self) -> bool:
        """Whether one of the events so far is the row in another reading."""
        if self._is_unwrapped or not self._wrapped:
            return self._is_unwrapped
        # If the present options can give one of these ids, the event is just an equal row of another input.
        previous = (bytes(self._ids[at : at + 16]) for at in range(0, len(self._ids), 16))
        return self._wrapped.isdisjoint(derived_id(each, self._text) for each in previous)

    def add(self, event: Event, *, has_lost: bool) -> None:
        """Compare the stream's next stored event with the row. With `has_lost`, deleted events precede the
        first."""
        may_lack_previous = has_lost and self._ids == NO_ID  # no derived id has been read yet
        if (data := comparable(event.data)) != self._whole:
            self._is_unwrapped = self._is_unwrapped or (data in self._data and self._is_from_row(event))
        # Without the previous id, `is_found` cannot rule out the present options. Another type does.
        elif is_derived(event.id) and (not may_lack_previous or event.type != self.item.event.type):
            self._wrapped.add(event.id)
        if is_derived(event.id):
            self._ids += event.id

    def _is_from_row(self, event: Event) -> bool:
        """Whether other options gave the row the id of this event, which has the row's `data`."""
        if not is_derived(event.id):
            with suppress(InvalidRequest):
                return event.id == id_in(self._given)
            return False
        if json.dumps(event.type, ensure_ascii=False).encode() not in self._values:
            return False
        if (key := (event.type, version_in(event.metadata))) not in self._tried:
            self._tried[key] = self._texts_with(event, self._times(event)), self._unparsed_times(event)
        texts, unparsed = self._tried[key]
        # Also try the event's own time, but only if the row contains its year.
        if unparsed and f"{(moment := as_datetime(event.timestamp_us)):%y}" in unparsed:
            texts = texts | self._texts_with(event, [_in_json(moment)])
        return event.id in starmap(derived_id, product({NO_ID, bytes(self._ids[-16:])}, texts))

    @cached_property
    def _values(self) -> list[bytes]:
        return list(scalars(self._given).values())

    def _texts_with(self, event: Event, times: Iterable[bytes]) -> set[bytes]:
        """The results of `text_for_id` under other options, if the event is this row with one of these
        times."""
        given = self._given
        named = {key: given[key] for key in ("data", "metadata", "version") if key in given}
        named |= {"stream": json.dumps(event.stream).encode(), "type": json.dumps(event.type).encode()}
        readings = [named]
        version = text_of_value(given.get("version", b""))
        if version.isdigit():  # a cell is text if --schema-version names its column
            readings.append({**named, "version": version.encode()})
        if version == str(version_in(event.metadata)):  # the earlier import may have named it
            readings.append({**named, "version": b"null"})
        texts = set()
        for time, fields in product(times, readings):
            if time != b"null":  # also recognizes a row that has gained its labels since
                texts.add(text_for_id({**fields, "timestamp": time}))
            with suppress(InvalidRequest):  # another program's `labels`
                texts.add(
                    text_for_id({**fields, "timestamp": time, "labels": given.get("labels", b"null")})
                )
        return texts - {self._text}

    def _unexplained(self, event: Event) -> list[str]:
        """The row's top-level values that the event does not contain. One of them may have been its
        time."""
        used = {event.stream, event.type, str(version_in(event.metadata)), "", "null"}
        texts = (text_of_value(raw) for key, raw in self._given.items() if key not in _NOT_NAMED)
        return [text for text in texts if text not in used]

    def _times(self, event: Event) -> Iterator[bytes]:
        """What other options can have taken for the row's time."""
        values, unexplained = self._values, self._unexplained(event)
        yield from values
        if not unexplained:
            yield b"null"  # any other field would have made the whole row the data
        # With a format, a guess could match a different row under the same options, as 02.01. for 01.02.
        if self._is_wrapped or not (unexplained and self._has_format):
            yield from map(_in_json, possible_times(list(map(text_of_value, values))))
        clocks = [value for value in values if CLOCK.fullmatch(text_of_value(value).strip())][:_TRIED]
        yield from starmap(joined_time, product(values, clocks))
        if self.item.timestamp_us:
            moment = as_datetime(self.item.timestamp_us)
            yield _in_json(moment)
            for clock in map(text_of_value, clocks):  # with --date and --time-format
                with suppress(ValueError):
                    yield _in_json(read_time(f"{moment:%Y-%m-%d} {clock}"))

    def _unparsed_times(self, event: Event) -> str:
        """The row's `_unexplained` values as one text, if none parses as a time. An earlier `--time-format`
        may still have read the event's time from them."""
        texts = self._unexplained(event) if self._is_wrapped else []
        return "" if possible_times(texts) else " ".join(texts)


def _in_json(moment: datetime) -> bytes:
    """A time as `--time-format` passes it on."""
    return json.dumps(moment.isoformat()).encode()
