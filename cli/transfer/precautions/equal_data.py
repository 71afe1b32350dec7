"""Rejects a missing row whose data is stored under another id, or another stream name (rule 140).

Suppose that a file was imported as windows-1252, and is now read as UTF-8. The rows of `Müller` seem to be
missing, but `MÃ¼ller` has their data. The search is costly, so it needs one of two reasons:

- The `InputMark` shows that the options have changed. Any match then counts.
- A new stream's name is not ASCII, so another `--encoding` may have read it differently. A match then only
  causes a warning if it is *weak*: the names differ in one letter, no id is equal, and few rows are.
"""

from __future__ import annotations

import struct
from collections.abc import AsyncIterator, Iterable, Sequence, Set
from contextlib import aclosing, suppress
from itertools import filterfalse
from typing import NamedTuple

from allsource.cli.event_text.event_fields import Fields, id_in
from allsource.cli.event_text.records import Place, Record
from allsource.cli.transfer.destination import Destination, at_line
from allsource.cli.transfer.export_format.layout import laid_out_event
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.inputs.events import NO_ID, is_derived
from allsource.cli.transfer.precautions.input_mark import PADDING, InputMark
from allsource.cli.transfer.precautions.other_reading import OTHER_READING
from allsource.cli.transfer.precautions.rows import InputRow, RowIndex
from allsource.cli.transfer.precautions.text_encodings import (
    END_BYTES,
    StreamNames,
    differ_in_one_letter,
    in_codec,
    origins,
)
from allsource.client import AccessDenied, InvalidRequest
from allsource.storage.concurrency.tasks import for_each

_OTHER_NAME = (
    "stream {earlier!r} may have this event, because another --encoding reads the name {stream!r} that way."
    " If these are other events that only look the same, give each a new UUID in a field 'id', and repeat"
    " the import. If you have imported this input before, repeat the earlier --encoding. Only if that was"
    " wrong, delete the streams that it has misread, such as {earlier!r}, and add --new-times --undelete."
    " The original times need another store"
)
_SIMILAR_NAME = (
    "{place}: stream {earlier!r} may have an equal event, and another --encoding reads the name {stream!r}"
    " that way. The import takes them for different streams. That is correct unless you have imported these"
    " events with another --encoding before"
)
_MAY_BE_ERASED = (
    "this input was imported with other options, and stream {stream!r} has an erased event that may be this"
    " one. Repeat the earlier options. If they did not write to this stream, move another event to the"
    " beginning of the file, so that it counts as another input"
)
_UNREADABLE = (
    "this input was imported with other options, so these may store its events twice. Repeat the earlier"
    " options, or import as a user who may read stream {stream!r}"
)
_NOT_COMPARED = bytes(range(128, 256)) + b"@"
"""The bytes that are not ASCII, and the second byte of an ideographic space in Shift JIS and Big5."""
_CONVINCING_ROWS = 3
"""So many equal rows are not a coincidence, even in streams whose names differ in one letter."""
_ROW = struct.Struct("<16s5q")
_NO_OWN_ID = hash(None)


class _Row(NamedTuple):
    """An input row, with a hash for each form in which an earlier import may have stored it."""

    id: bytes
    wrapped_hash: int
    unwrapped_hash: int
    own_id_hash: int
    """The hash of the UUID in the row's field `id`, or `_NO_OWN_ID`."""
    line: int
    item: int


class _Contents(NamedTuple):
    """The ids of the rows that a stream has, and the hashes of the ids and data of its other events."""

    row_ids: set[bytes]
    other_hashes: set[int]
    has_erased: bool


class _Match(NamedTuple):
    """A missing row of `stream` that `earlier_stream` seems to have."""

    place: Place
    stream: str
    earlier_stream: str
    is_erased: bool
    """Whether the only evidence is an erased event."""
    is_weak: bool = False

    @property
    def message(self) -> str:
        if self.is_weak:
            return _SIMILAR_NAME.format(place=self.place, stream=self.stream, earlier=self.earlier_stream)
        if self.earlier_stream != self.stream:
            return _OTHER_NAME.format(stream=self.stream, earlier=self.earlier_stream)
        return (_MAY_BE_ERASED if self.is_erased else OTHER_READING).format(stream=self.stream)


async def check_equal_data(
    destination: Destination, mark: InputMark, streams: Set[str], rows: AsyncIterator[InputRow]
) -> None:
    """Check the `rows` of these `streams`. Raises `InvalidRequest`."""
    options_changed = await mark.has_other_options(destination)
    if not (options_changed or await _is_one_new(destination, [*filterfalse(str.isascii, streams)])):
        return
    # For each stream, the streams in which other options may have stored its rows.
    earlier = {stream: [stream] for stream in streams} if options_changed else {}
    names = StreamNames(streams, mark.codec, is_any_codec=options_changed)
    # With changed options, list all streams. `narrower` is the fallback if the listing is denied.
    async for other in destination.streams("" if earlier else names.common_prefix, narrower=names.prefixes):
        for stream in names.read_as(other):
            earlier.setdefault(stream, []).append(other)
    if not earlier:
        return
    search = _Search(destination, mark.codec, options_changed=options_changed)
    async for row in rows:
        if row.item.stream in earlier:
            search.add(row.item, row.record, row.fields)
    weak_matches: list[_Match] = []

    async def check(stream: str) -> None:
        try:
            match = await search.best_match(stream, earlier[stream])
        except AccessDenied:
            raise InvalidRequest(_UNREADABLE.format(stream=stream)) from None
        if match and match.is_weak:
            weak_matches.append(match)
        elif match:
            raise at_line(match.place, InvalidRequest(match.message))

    await for_each(search.streams, check)
    if weak_matches:
        mark.warn(min(weak_matches).message)


async def _is_one_new(destination: Destination, streams: Sequence[str]) -> bool:
    """Whether any of these streams has no events."""
    new: list[str] = []

    async def look(stream: str) -> None:
        with suppress(AccessDenied):
            if not new and (head := await destination.head(stream)) is not None and not head.has_events:
                new.append(stream)

    await for_each(streams, look)
    return bool(new)


class _Search:
    """Compares rows and events, both converted back to the bytes of the file, which `codec` reads now."""

    def __init__(self, destination: Destination, codec: str, *, options_changed: bool) -> None:
        self._destination, self._codec, self._options_changed = destination, codec, options_changed
        # Without changed options, compare non-ASCII letters too, or unrelated rows would match.
        self._ignored_bytes = _NOT_COMPARED if options_changed else END_BYTES
        self.streams: dict[str, bytearray] = {}

    def add(self, item: Stored, record: Record, given: Fields) -> None:
        wrapped = unwrapped = self._hash(in_codec(record.text, self._codec))
        own_id = None
        with suppress(InvalidRequest):
            own_id = id_in(given)
        # Unwrapped, a row keeps its own id. That id suffices to find it if only the encoding may differ.
        if "data" in given and (self._options_changed or own_id is None):
            with suppress(InvalidRequest):  # no options store it as an event
                # Only the event's data is used, so its type and id are placeholders.
                event = laid_out_event({**given, "type": b'"T"'}, NO_ID, was_stored=False)
                unwrapped = self._hash(in_codec(event.data, self._codec))
        packed = _ROW.pack(item.event.id, wrapped, unwrapped, hash(own_id), *item.place)
        self.streams.setdefault(item.stream, bytearray()).extend(packed)

    async def best_match(self, stream: str, earlier_streams: Iterable[str]) -> _Match | None:
        """Search the `earlier_streams` for the missing rows of `stream`, until a match is not weak."""
        if (own_contents := await self._contents(stream)) is None:
            return None
        rows = map(_Row._make, _ROW.iter_unpack(self.streams[stream]))
        if not (missing := [row for row in rows if row.id not in own_contents.row_ids]):
            return None
        weak_match = None
        for earlier in earlier_streams:
            contents = own_contents if earlier == stream else await self._contents(earlier)
            if contents and (match := self._match(missing, stream, earlier, contents)):
                if not match.is_weak:
                    return match
                weak_match = match
        return weak_match

    def _match(self, rows: list[_Row], stream: str, earlier: str, contents: _Contents) -> _Match | None:
        """The first of these rows of `stream` that may be among the `contents` of the stream `earlier`."""
        first, equal_rows, has_equal_id = None, 0, False
        hashes = contents.other_hashes
        for row in rows:
            is_equal_id = row.own_id_hash in hashes or hash(row.id) in hashes
            is_equal = is_equal_id or row.wrapped_hash in hashes or row.unwrapped_hash in hashes
            # An erased event with a derived id may be any row. But without changed options, a row with its
            # own id would have been stored under that id.
            may_be_erased = contents.has_erased and (self._options_changed or row.own_id_hash == _NO_OWN_ID)
            if first is None and (is_equal or may_be_erased):
                first = _Match(Place(row.line, row.item), stream, earlier, is_erased=not is_equal)
            equal_rows += is_equal
            has_equal_id |= is_equal_id
        if first is None or self._options_changed or has_equal_id or equal_rows >= _CONVINCING_ROWS:
            return first
        return first._replace(is_weak=differ_in_one_letter(stream, earlier))

    def _hash(self, raw: bytes) -> int:
        """Hash data without what depends on the options, such as the spaces and quotes around a cell."""
        return hash(PADDING.sub(b"", raw).translate(None, self._ignored_bytes))

    async def _contents(self, stream: str) -> _Contents | None:
        """None if the stream is deleted forever."""
        if (head := await self._destination.head(stream)) is None:
            return None
        ids = [row_id for row_id, *_ in _ROW.iter_unpack(self.streams.get(stream, b""))]
        row_index = RowIndex(stream, ids)
        row_ids, other_hashes, has_erased = set[bytes](), set[int](), False
        async with aclosing(self._destination.events(stream, head.first_version, head.version)) as events:
            async for event in events:
                if (index := row_index.of(event)) is not None:
                    row_ids.add(ids[index])
                    continue
                other_hashes.add(hash(event.id))
                if is_derived(event.id) and event.erased:
                    has_erased = True
                elif is_derived(event.id):
                    # The bytes that a file may have had, if some encoding has read them as this data.
                    raws = origins(event.data.decode(errors="replace"), is_any_codec=self._options_changed)
                    other_hashes.update(map(self._hash, {event.data, *raws}))
        return _Contents(row_ids, other_hashes, has_erased)
