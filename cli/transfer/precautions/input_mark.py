"""Detects that an input was imported before with other options, which give its rows other ids (rule 140).

`InputMark` records each input's options in the cluster. The marks are named after the input's first row, so
a file that has grown finds them, and a different file does not.

`RereadRows` then searches the streams for the rows' data under other ids. If the recorded options differ,
any match counts. The search also runs if another `--encoding` may have changed a stream's name. Without
differing options, a weak match then only causes a warning.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable, Iterable
from contextlib import aclosing, suppress
from hashlib import blake2b
from typing import Any, NamedTuple

from allsource.cli.event_text.event_fields import Fields, id_in
from allsource.cli.event_text.records import Place, Record
from allsource.cli.transfer.destination import Destination
from allsource.cli.transfer.export_format.layout import laid_out_event
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.inputs.events import NO_ID, Derivation, is_derived
from allsource.cli.transfer.inputs.id_field import field_mark
from allsource.cli.transfer.inputs.reading import Reading
from allsource.cli.transfer.precautions.text_encodings import (
    END_BYTES,
    SPACE_BYTES,
    codec_of,
    differ_in_one_letter,
    in_codec,
    origins,
)
from allsource.cli.transfer.stream_state.deleted_copies import COPY_KEY_BYTES
from allsource.cli.transfer.stream_state.deletions import copy_key
from allsource.client import AccessDenied, InvalidRequest, Mark

_SEVERAL = 1
"""In place of a digest of options: the stored rows may come from different ones."""
_UNKNOWN_ROWS = 1 << 62
"""In place of a number of rows: the input was not counted to its end."""
_PADDING = re.compile(rb'"Unnamed: \d+":"\d+",|\\[tnr]|["\\\s]')
"""The text of a row that depends on the options: row numbers, and the spaces and quotes around a cell. It
is removed before the row is hashed into a mark's name, so this pattern must not change."""
_NOT_COMPARED = bytes(range(128, 256)) + b"@"
"""The bytes that are not ASCII, and the second byte of an ideographic space in Shift JIS and Big5."""
_CONVINCING_ROWS = 3
"""So many equal rows are not a coincidence, even in streams whose names differ in one letter."""
_ROW = struct.Struct("<16s5q")
"""An id, the hashes of the whole row, of its `data` and of its own `id`, and a place."""
_NO_OWN_ID = hash(None)
_Hashes = set[int | None]
"""The hashes of the ids and the data of events; None for an erased one."""
_NOT_RECORDED = (
    "cannot record the options of this import: {reason}. If another import of this input has other options,"
    " before or after this one, its events may be stored twice"
)
_PIPE_REREAD = (
    "this input was imported with other options, and this pipe cannot be checked to its end. Import it from"
    " a file"
)


class InputMark:
    """The two marks of one input. One holds a digest of the options, and the other the most rows that the
    input has had. New options replace the digest only after that many rows were checked with them."""

    def __init__(self, reading: Reading, warn: Callable[[str], object], *, keep_times: bool) -> None:
        # The digest lies above the special values: 0 for a mark that was never set, and `_SEVERAL`.
        self._options = _SEVERAL + 1 + int.from_bytes(_digest(reading.options.encode(), 7))
        self._reading, self.warn, self._keep_times = reading, warn, keep_times
        self.codec = codec_of(reading.encoding)
        self._first: Record | None = None
        """The first row, in the order before `--sort`."""
        self._is_recorded = False
        self._depends_on_options = False
        """Whether options can change the id or the stream of one of the rows."""
        self.checked_rows = 0
        """How many rows the check has seen."""
        self.is_unchecked = False
        """Whether a pipe may bring further rows that are not checked."""

    def note(self, record: Record, stream: str, derivation: Derivation | None) -> None:
        """Remember the first row, and whether any row depends on the options."""
        if derivation is not None or self._reading.names or self._reading.id_field or not stream.isascii():
            self._depends_on_options = True
        if self._first is None or record.place < self._first.place:
            self._first = record

    @property
    def has_rows(self) -> bool:
        return self._first is not None

    @property
    def is_due(self) -> bool:
        """Whether `record` must precede the next write."""
        return self._first is not None and not self._is_recorded

    async def has_other_options(self, destination: Destination) -> bool:
        """Whether other options have read the input."""
        with suppress(AccessDenied):  # `record` reports that
            if self._depends_on_options:
                _, (options, _) = await self._read(destination)
                return options.position not in (0, self._options)
        return False

    async def record(self, destination: Destination) -> int:
        """Update the marks. Returns an upper bound for the rows that an earlier import has stored under the
        same ids. Raises `InvalidRequest` if other options may have stored rows that the check has not
        seen."""
        self._is_recorded = True
        try:
            # A mark in partition 0 shows later imports that this field has served as `--id`.
            if (field := self._reading.id_field) is not None:
                await destination.move_marks(
                    0, (Mark(field_mark(field), position=1, generation=1),), keep_times=self._keep_times
                )
            partition, old = await self._read(destination)
        except (AccessDenied, InvalidRequest) as error:
            self._report(error)
            return 0
        options, rows = (mark.position for mark in old)
        is_same = options in (0, self._options) or not self._depends_on_options
        if self.is_unchecked and not is_same:
            raise InvalidRequest(_PIPE_REREAD)
        is_counted = self.checked_rows and not self.is_unchecked
        positions = (
            self._options if is_same or self.checked_rows >= rows else _SEVERAL,
            max(rows, self.checked_rows) if is_counted else _UNKNOWN_ROWS,
        )
        if positions != (options, rows):
            new = zip(old, positions, strict=True)
            marks = tuple(Mark(mark.name, position, mark.generation + 1) for mark, position in new)
            try:
                await destination.move_marks(partition, marks, keep_times=self._keep_times)
            except (AccessDenied, InvalidRequest) as error:
                self._report(error)
        return rows if is_same or options == _SEVERAL else 0

    def _report(self, error: AccessDenied | InvalidRequest) -> None:
        """Warn that the options could not be recorded, if they include one whose change may go unnoticed
        without the mark."""
        if self._reading.has_time_format or self._reading.encoding or self._reading.id_field:
            is_old = isinstance(error, InvalidRequest)
            self.warn(_NOT_RECORDED.format(reason="a node runs 0.4" if is_old else error.message))

    async def _read(self, destination: Destination) -> tuple[int, list[Mark]]:
        """Read the marks, and return their partition too. Their names hash the first row's bytes in the
        file, so `--encoding` does not change them."""
        assert self._first is not None
        row = in_codec(self._first.text, self.codec).translate(None, SPACE_BYTES)
        digest = _digest(_PADDING.sub(b"", row), 12)
        partition, name = int.from_bytes(digest) % destination.partitions, f"import:{digest.hex()}"
        return partition, [await destination.mark(partition, name + end) for end in ("", "/rows")]


class StoredOtherwise(NamedTuple):
    """A missing row that `stream` seems to have under another id. With `is_erased`, the only evidence is an
    erased event."""

    place: Place
    stream: str
    is_erased: bool
    may_be_chance: bool = False
    """Whether the evidence is so weak that it only deserves a warning."""


class RereadRows:
    """Compares the rows of an input with the events that other options may have made of them.

    Both are converted back to the bytes of the file, which `codec` reads now. `is_marked` says that the
    input's mark has other options.
    """

    def __init__(self, codec: str, *, is_marked: bool) -> None:
        self._is_marked = is_marked
        self.streams: dict[str, bytearray] = {}
        self._codec = codec

    def add(self, item: Stored, record: Record, given: Fields) -> None:
        """Remember a row by the hashes of what other options can have stored of it."""
        whole = data = self._hash(in_codec(record.text, self._codec))
        own_id = None
        with suppress(InvalidRequest):
            own_id = id_in(given)
        if "data" in given and (self._is_marked or own_id is None):
            with suppress(InvalidRequest):  # no options store it as an event
                # Only the event's data is used, so its type and id are placeholders.
                event = laid_out_event({**given, "type": b'"T"'}, NO_ID, was_stored=False)
                data = self._hash(in_codec(event.data, self._codec))
        packed = _ROW.pack(item.event.id, whole, data, hash(own_id), *item.place)
        self.streams.setdefault(item.stream, bytearray()).extend(packed)

    async def first_stored_otherwise(
        self, destination: Destination, stream: str, names: Iterable[str]
    ) -> StoredOtherwise | None:
        """The first row that `stream` lacks, but one of the streams in `names` may have: an event there has
        the row's data or its `id`, or is erased."""
        if (own := await self._contents(destination, stream)) is None:
            return None
        stored_ids, _ = own
        missing = [row for row in _ROW.iter_unpack(self.streams[stream]) if row[0] not in stored_ids]
        doubtful = None
        for name in names if missing else ():
            contents = own if name == stream else await self._contents(destination, name)
            if contents is None:
                continue
            _, other_hashes = contents
            if first := self._first_among(missing, stream, name, other_hashes):
                if not first.may_be_chance:
                    return first
                doubtful = first
        return doubtful

    def _first_among(
        self, rows: list[tuple[Any, ...]], stream: str, name: str, others: _Hashes
    ) -> StoredOtherwise | None:
        """The first of `stream`'s missing rows that may be stored in the stream `name`. `others` are the
        hashes of the events there that match no row by id."""
        first, equal, has_id = None, 0, False
        for row_id, whole, data, own_id, line, item in rows:
            is_identified = not others.isdisjoint((own_id, hash(row_id)))
            is_stored = is_identified or not others.isdisjoint((whole, data))
            may_be_erased = None in others and (self._is_marked or own_id == _NO_OWN_ID)
            if first is None and (is_stored or may_be_erased):
                first = StoredOtherwise(Place(line, item), name, is_erased=not is_stored)
            equal, has_id = equal + is_stored, has_id or is_identified
        if first is None or self._is_marked or has_id or equal >= _CONVINCING_ROWS:
            return first
        return first._replace(may_be_chance=differ_in_one_letter(stream, name))

    def _hash(self, raw: bytes) -> int:
        """A hash that ignores padding and spaces, and with `is_marked` all bytes that are not ASCII."""
        return hash(_PADDING.sub(b"", raw).translate(None, _NOT_COMPARED if self._is_marked else END_BYTES))

    async def _contents(self, destination: Destination, stream: str) -> tuple[set[bytes], _Hashes] | None:
        """The ids of the rows that a stream has, and the hashes of its other events. None if it is deleted
        forever."""
        if (head := await destination.head(stream)) is None:
            return None
        # A row is stored under its id, or after `--undelete` under an id that begins with its `copy_key`.
        ids = {row[0]: row[0] for row in _ROW.iter_unpack(self.streams.get(stream, b""))}
        ids |= {copy_key(stream, row_id): row_id for row_id in ids}
        found, others = set[bytes](), _Hashes()
        async with aclosing(destination.events(stream, head.first_version, head.version)) as events:
            async for event in events:
                if row_id := ids.get(event.id) or ids.get(event.id[:COPY_KEY_BYTES]):
                    found.add(row_id)
                    continue
                others.add(hash(event.id))
                if is_derived(event.id) and event.erased:
                    others.add(None)
                elif is_derived(event.id):
                    # The bytes that a file may have had, if some encoding has read them as this data.
                    raws = origins(event.data.decode(errors="replace"), is_any_codec=self._is_marked)
                    others.update(map(self._hash, {event.data, *raws}))
        return found, others


def _digest(text: bytes, size: int) -> bytes:
    return blake2b(text, digest_size=size).digest()
