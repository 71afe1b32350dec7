"""Recognizes a stream's missing rows among its stored events, after the input has changed (rule 140). Pure.

Suppose that row A was imported as `derived_id(NO_ID, A)`, and the input is now X, A. A's id has changed
with its *predecessor*, the id before it. `first_stored` guesses the old predecessor: if
`derived_id(guess, A)` is an event's id, that event came from A, even if it is erased.
`EditedRows` looks for rows whose content has changed.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from itertools import product
from typing import NamedTuple, TypeVar

from allsource.cli.event_text.schema_versions import before_version
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.inputs.events import NO_ID, Derivation, comparable, derived_id
from allsource.cli.transfer.precautions.rows import content_of
from allsource.cli.transfer.stream_state.deleted_copies import COPY_KEY_BYTES
from allsource.cli.transfer.stream_state.deletions import copy_key
from allsource.client import Event

_FROM_EACH_END = 4
"""Comparing all equal rows with all equal events would be quadratic. So only this many from each end of one
list are compared with the whole other list."""
_HASHES_MAX = 1 << 16
"""About how many hashes a stream may cost in the search for a row's earlier predecessor."""
_Item = TypeVar("_Item")


class Row(NamedTuple):
    """An event of the input, and what its id was derived from."""

    item: Stored
    derivation: Derivation

    def id_after(self, predecessor: bytes) -> bytes:
        return derived_id(predecessor, self.derivation.text)


class Candidate(NamedTuple):
    """A stored event with a derived id that the input lacks."""

    id: bytes
    previous: bytes | None
    """The derived id before it in its stream; None if that may be deleted."""
    content: int | None
    """The `content_of` the event; None if it is erased."""
    time_us: int
    ids_before: int
    """How many derived ids the stream has before it."""

    @property
    def is_erased(self) -> bool:
        return self.content is None


def first_stored(
    rows: Sequence[Row], events: Sequence[Candidate], ids: list[bytes], *, may_guess: bool, has_lost: bool
) -> Row | None:
    """The first of a stream's missing `rows` that is stored as one of the `events`. `ids` are all derived
    ids of the stream. With `may_guess`, fitting times suffice as evidence."""
    # 1. Try the two likeliest predecessors of each row. Comparing prefixes also finds undeleted copies.
    prefixes = {event.id[:COPY_KEY_BYTES] for event in events}
    stored_indexes = {
        index
        for index, row_id in shifted_ids(rows)
        if row_id[:COPY_KEY_BYTES] in prefixes or copy_key(rows[index].item.stream, row_id) in prefixes
    }
    # 2. For a row and an event that may be equal, try the id directly before the event.
    unproven: set[tuple[int, Candidate]] = set()
    for index, event in _pairs_by_content(rows, events):
        row = rows[index]
        is_proven = event.previous is not None and row.id_after(event.previous) == event.id
        if is_proven or (
            may_guess and _time_suggests_match(event, row, is_only_candidate=len(events) == 1)
        ):
            stored_indexes.add(index)
        elif not event.is_erased and len(unproven) < _HASHES_MAX:
            unproven.add((index, event))
    # 3. Try earlier ids: a timer's event, or a row of another input, can follow the real predecessor.
    for index, event in unproven:
        row, hashes_per_pair = rows[index], _HASHES_MAX // len(unproven)
        earlier_ids = reversed(ids[max(0, event.ids_before - hashes_per_pair) : event.ids_before])
        if _has_time_of(event, row, has_lost=has_lost) or event.id in map(row.id_after, earlier_ids):
            stored_indexes.add(index)
    return rows[min(stored_indexes)] if stored_indexes else None


def shifted_ids(rows: Sequence[Row]) -> Iterator[tuple[int, bytes]]:
    """Yield `(index, id)` for the ids that each missing row would have had with another predecessor: as the
    first row of its stream, or in the place of the first missing row."""
    for previous in {NO_ID, *(row.derivation.previous for row in rows[:1])}:
        for index, row in enumerate(rows):
            if previous != row.derivation.previous:
                yield index, row.id_after(previous)


def _pairs_by_content(rows: Sequence[Row], events: Sequence[Candidate]) -> Iterator[tuple[int, Candidate]]:
    """Pair the indexes of rows with events of equal content. An erased event, under None, fits any row."""
    rows_by_content: dict[int | None, list[int]] = {None: list(range(len(rows)))}
    for index, row in enumerate(rows):
        rows_by_content.setdefault(content_of(row.item.event), []).append(index)
    events_by_content: dict[int | None, list[Candidate]] = {}
    for event in events:
        events_by_content.setdefault(event.content, []).append(event)
    for content in events_by_content.keys() & rows_by_content.keys():
        yield from product(_first_and_last(rows_by_content[content]), events_by_content[content])
        yield from product(rows_by_content[content], _first_and_last(events_by_content[content]))


def _first_and_last(items: list[_Item]) -> list[_Item]:
    return items if len(items) <= 2 * _FROM_EACH_END else items[:_FROM_EACH_END] + items[-_FROM_EACH_END:]


def _time_suggests_match(event: Candidate, row: Row, *, is_only_candidate: bool) -> bool:
    if event.previous is None and is_only_candidate:  # no id can decide, so any later time counts too
        return event.time_us >= row.item.timestamp_us
    return not event.is_erased and event.time_us == row.item.timestamp_us


def _has_time_of(event: Candidate, row: Row, *, has_lost: bool) -> bool:
    """Whether an event with the row's content also has the row's time."""
    if not row.derivation.is_dated:
        return False
    if row.derivation.is_wrapped:  # the time is part of the content
        return True
    # An equal timestamp counts only after a deletion, which can make the proof by id impossible.
    return has_lost and row.derivation.time_us == event.time_us


class EditedRows:
    """Finds stored events with the type and time of a missing row, which suggests that the row was edited.

    An event that was stored with a new time has its original time only in its id. The hashed text has four
    lines (stream, type, data, metadata), and an *ending* (version, time, labels). If the event's four lines
    and a row's ending give the event's id, the event had that row's time.
    """

    def __init__(self, rows: Sequence[Row]) -> None:
        self._by_time: dict[tuple[str, int], Row] = {}
        endings: dict[str, dict[bytes, Row]] = {}
        for row in rows:
            if not row.item.version:  # versions tell the events of one time apart
                self._by_time.setdefault((row.item.event.type, row.derivation.time_us), row)
            ending = row.derivation.text.split(b"\n", 4)[-1]
            endings.setdefault(row.item.event.type, {}).setdefault(ending, row)
        self._endings = {
            type_: _first_and_last(list(of_type.items())) for type_, of_type in endings.items()
        }
        """By type, the first and last few endings, each with its row."""

    def not_newer_than(self, event: Event) -> Row | None:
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
            four_lines = b"".join(comparable(raw) + b"\n" for raw in (*names, event.data, metadata))
            for predecessor, (ending, row) in product({NO_ID, previous}, self._endings[event.type]):
                if derived_id(predecessor, four_lines + ending) == event.id:
                    return row
        return None
