"""Looks for one row among its stream's events, as other options would have stored it (rule 140).

Suppose that a file was imported with `--time created`, and now with `--time updated`. Its rows get other
derived ids, and would be stored twice. This check detects that even if the first import has not recorded
its options. Not every import has recorded them.

- An event is the *wrapped* row if its data is the whole row, and the present options cannot give its id.
- It is the *unwrapped* row if it has the row's `data`, and a guess of the earlier options gives its id. The
  stream and the type are known from the event, so mainly the time must be guessed.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from contextlib import aclosing, suppress
from datetime import datetime
from functools import cached_property
from itertools import product, starmap

from allsource.cli.event_text.event_fields import id_in
from allsource.cli.event_text.schema_versions import version_in
from allsource.cli.transfer.destination import Destination
from allsource.cli.transfer.inputs.events import NO_ID, comparable, derived_id, is_derived, text_for_id
from allsource.cli.transfer.inputs.foreign import KEYS, joined_time, scalars, text_of_value
from allsource.cli.transfer.inputs.time_checks import CLOCK
from allsource.cli.transfer.precautions.loose_times import possible_times
from allsource.cli.transfer.precautions.rows import InputRow, rejection
from allsource.cli.transfer.stream_state.deletions import copy_key
from allsource.client import AccessDenied, Event, InvalidRequest
from allsource.storage.model.partition import is_reserved
from allsource.storage.model.times import as_datetime, read_time

OTHER_READING = (
    "stream {stream!r} has this event from an import with another --stream, --stream-name, --type, --time,"
    " --date, --time-format, --encoding or --schema-version, so these options would store it twice. Repeat"
    " the earlier options, with --new-times if the store cannot take the times. If they cannot read the"
    " new events, import only those, from a file of their own. To replace the imported events, delete their"
    " streams first, and add --new-times --undelete. The original times need another store"
)
_NEVER_TIMES = KEYS.keys() - {"stream", "type", "timestamp"}
"""The keys of a row that no option can select, and that therefore cannot have held its time."""
_CLOCKS_MAX = 4
_ID_BYTES = len(NO_ID)


class OtherReading:
    """The search for one row. `has_time_format` says that the present options have a `--time-format`."""

    def __init__(self, row: InputRow, *, has_time_format: bool) -> None:
        self._item, self._fields, self._has_time_format = row.item, row.fields, has_time_format
        data = row.item.event.data
        self._wrapped_data = comparable(row.record.text)
        self._unwrapped_data = {comparable(data), comparable(row.fields.get("data", data))}
        self._is_wrapped_now = data == row.record.text
        self._present_text = row.derivation.text if row.derivation else b""
        self._guesses: dict[tuple[str, int | None], tuple[set[bytes], str]] = {}
        """Caches the results of `_texts_with` and `_unparsed_times`, by type and schema version."""

    async def check(self, destination: Destination) -> None:
        """Raise `InvalidRequest` if the stream has the row only as other options have read it."""
        stream, present_event = self._item.stream, self._item.event
        derived_ids = bytearray()
        previous = NO_ID
        wrapped_ids: set[bytes] = set()
        has_unwrapped = False
        with suppress(AccessDenied):
            if is_reserved(stream) or (head := await destination.head(stream)) is None:
                return
            key_of_copies = copy_key(stream, present_event.id)
            async with aclosing(destination.events(stream, head.first_version, head.version)) as events:
                async for event in events:
                    if event.id == present_event.id or event.id.startswith(key_of_copies):
                        return
                    data = comparable(event.data)
                    if data != self._wrapped_data and data in self._unwrapped_data:
                        has_unwrapped = has_unwrapped or self._is_unwrapped_row(event, previous)
                    if not is_derived(event.id):
                        continue
                    # If the previous derived id is deleted, `_present_ids` cannot reproduce this event's id
                    # even under unchanged options. Only a different type then shows a change.
                    knows_previous = previous != NO_ID or head.first_version <= 1
                    if data == self._wrapped_data and (knows_previous or event.type != present_event.type):
                        wrapped_ids.add(event.id)
                    previous = event.id
                    derived_ids += event.id
        if has_unwrapped or (wrapped_ids and wrapped_ids.isdisjoint(self._present_ids(derived_ids))):
            raise rejection(self._item, OTHER_READING)

    def _present_ids(self, derived_ids: bytearray) -> Iterator[bytes]:
        """The ids that the present options give an equal row of another input, anywhere in the stream."""
        yield derived_id(NO_ID, self._present_text)
        for at in range(0, len(derived_ids), _ID_BYTES):
            yield derived_id(bytes(derived_ids[at : at + _ID_BYTES]), self._present_text)

    def _is_unwrapped_row(self, event: Event, previous: bytes) -> bool:
        """Whether other options gave the row this event's id. `previous` is the derived id before it."""
        if not is_derived(event.id):
            with suppress(InvalidRequest):
                return event.id == id_in(self._fields)
            return False
        if json.dumps(event.type, ensure_ascii=False).encode() not in self._scalars:
            return False  # no `--type` can have read this type
        if (key := (event.type, version_in(event.metadata))) not in self._guesses:
            self._guesses[key] = (
                self._texts_with(event, self._guessed_times(event)),
                self._unparsed_times(event),
            )
        texts, unparsed = self._guesses[key]
        if unparsed:  # also try the event's own time, if the row contains its year
            moment = as_datetime(event.timestamp_us)
            if f"{moment:%y}" in unparsed:
                texts = texts | self._texts_with(event, [_in_json(moment)])
        return event.id in starmap(derived_id, product({NO_ID, previous}, texts))

    @cached_property
    def _scalars(self) -> list[bytes]:
        return list(scalars(self._fields).values())

    def _texts_with(self, event: Event, times: Iterable[bytes]) -> set[bytes]:
        """Each `text_for_id` that other options can have made of the row, with one of these times."""
        given = self._fields
        named = {key: given[key] for key in ("data", "metadata", "version") if key in given}
        named |= {"stream": json.dumps(event.stream).encode(), "type": json.dumps(event.type).encode()}
        readings = [named]
        version = text_of_value(given.get("version", b""))
        if version.isdigit():  # a cell is text if --schema-version names its column
            readings.append({**named, "version": version.encode()})
        if version == str(version_in(event.metadata)):  # it may have served as --schema-version
            readings.append({**named, "version": b"null"})
        texts, labels = set(), given.get("labels", b"null")
        for time, fields in product(times, readings):
            if time != b"null":  # also recognizes a row that has gained its labels since
                texts.add(text_for_id({**fields, "timestamp": time}))
            with suppress(InvalidRequest):  # another program's `labels`
                texts.add(text_for_id({**fields, "timestamp": time, "labels": labels}))
        return texts - {self._present_text}

    def _unused_values(self, event: Event) -> list[str]:
        """The row's top-level values that the event lacks. One of them may have been its time."""
        used = {event.stream, event.type, str(version_in(event.metadata)), "", "null"}
        texts = (text_of_value(raw) for key, raw in self._fields.items() if key not in _NEVER_TIMES)
        return [text for text in texts if text not in used]

    def _guessed_times(self, event: Event) -> Iterator[bytes]:
        """What other options can have taken for the row's time."""
        values, unused = self._scalars, self._unused_values(event)
        yield from values
        if not unused:
            yield b"null"  # any other field would have made the whole row the data
        # Under an unchanged --time-format, a guess could swap day and month, and so match the row of 02.01.
        # with the event of 01.02.
        may_match_other_row = unused and self._has_time_format and not self._is_wrapped_now
        if not may_match_other_row:
            yield from map(_in_json, possible_times(list(map(text_of_value, values))))
        clocks = [raw for raw in values if CLOCK.fullmatch(text_of_value(raw).strip())][:_CLOCKS_MAX]
        yield from starmap(joined_time, product(values, clocks))
        if self._item.timestamp_us:
            moment = as_datetime(self._item.timestamp_us)
            yield _in_json(moment)
            for clock in map(text_of_value, clocks):  # with --date and --time-format
                with suppress(ValueError):
                    yield _in_json(read_time(f"{moment:%Y-%m-%d} {clock}"))

    def _unparsed_times(self, event: Event) -> str:
        """The `_unused_values` as one text, if none parses as a time. An earlier `--time-format`
        may still have read the event's time from them."""
        texts = self._unused_values(event) if self._is_wrapped_now else []
        return "" if possible_times(texts) else " ".join(texts)


def _in_json(moment: datetime) -> bytes:
    """A time as `--time-format` passes it on."""
    return json.dumps(moment.isoformat()).encode()
