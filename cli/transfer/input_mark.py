"""Remembers in a mark which options have read an input without ids.

A derived id depends on those options, and no stored event reveals them: an event with the data of a row can
be that row under another `--time-format`, or an equal row of another time. The mark decides that. It is
named after the input's first row, so a grown file finds it, and another file does not. If it has other
options, every event that can be a row of the input under another id is taken for that row.

Another `--encoding` can also change the name of a row's stream. `RereadRows` finds that without a mark.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable, Iterable
from contextlib import aclosing, suppress
from hashlib import blake2b
from typing import Any, NamedTuple

from allsource.cli.event_fields import Fields, event_of, id_in
from allsource.cli.records import Place, Record
from allsource.cli.transfer.deleted_copies import COPY_KEY_BYTES
from allsource.cli.transfer.deletions import copy_key
from allsource.cli.transfer.destination import Destination
from allsource.cli.transfer.events import NO_ID, Derivation
from allsource.cli.transfer.lines import Stored
from allsource.cli.transfer.reading import Reading
from allsource.cli.transfer.repeats import is_derived
from allsource.cli.transfer.text_encodings import SPACE_BYTES, codec_of, in_codec, origins
from allsource.client import AccessDenied, InvalidRequest, Mark

_SEVERAL = 1
"""In place of a digest of options: the stored rows may come from different ones."""
_UNKNOWN_ROWS = 1 << 62
_PADDING = re.compile(rb'"Unnamed: \d+":"\d+",|\\[tnr]|["\\\s]')
"""What depends on the options: a column of row numbers, and the spaces and quotes around a cell. Marks are
named without these, so this must not change."""
_NOT_COMPARED = bytes(range(128, 256)) + b"@"
"""The bytes that are not ASCII, and the second byte of an ideographic space in Shift JIS and Big5."""
_ROW = struct.Struct("<16s5q")
"""An id, the hashes of the whole row, of its `data` and of its own `id`, and a place."""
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
    """The marks of one input. The position of the first is a digest of options that give every stored row
    its id. That of the second is the most rows that the input has had: a shorter one cannot vouch for them.
    """

    def __init__(self, reading: Reading, warn: Callable[[str], object], *, keep_times: bool) -> None:
        self._options = _SEVERAL + 1 + int.from_bytes(_digest(reading.options.encode(), 7))
        self._reading, self._warn, self._keep_times = reading, warn, keep_times
        self.codec = codec_of(reading.encoding)
        self._first: Record | None = None
        """The first row whose id or stream can depend on the options, in the order before `--sort`."""
        self._is_recorded = False
        self.checked_rows = 0
        """How many such rows the check has seen."""
        self.is_unchecked = False
        """Whether more may follow them, in a cluster that has events."""

    def note(self, record: Record, stream: str, derivation: Derivation | None) -> bool:
        """Take a row that is not of an export. Returns whether options can change its id or its stream."""
        if derivation is None and self._reading.names is None and stream.isascii():
            return False
        if self._first is None or record.place < self._first.place:
            self._first = record
        return True

    @property
    def is_due(self) -> bool:
        """Whether `record` must precede the next write."""
        return self._first is not None and not self._is_recorded

    async def has_other_options(self, destination: Destination) -> bool:
        """Whether other options have read the input."""
        with suppress(AccessDenied):  # `record` reports that
            if self._first is not None:
                _, (options, _) = await self._read(destination)
                return options.position not in (0, self._options)
        return False

    async def record(self, destination: Destination) -> None:
        """Raises `InvalidRequest` if other options may have stored rows that the check has not seen."""
        self._is_recorded = True
        try:
            partition, old = await self._read(destination)
        except (AccessDenied, InvalidRequest) as error:
            self._report(error)
            return
        options, rows = (mark.position for mark in old)
        is_same = options in (0, self._options)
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

    def _report(self, error: AccessDenied | InvalidRequest) -> None:
        """Warn that the options are not recorded, unless `OtherReading` finds a change without a mark."""
        if self._reading.has_time_format or self._reading.encoding:
            is_old = isinstance(error, InvalidRequest)
            self._warn(_NOT_RECORDED.format(reason="a node runs 0.4" if is_old else error.message))

    async def _read(self, destination: Destination) -> tuple[int, list[Mark]]:
        """The partition and the marks. They depend on the bytes of the row, and not on its encoding."""
        assert self._first is not None
        row = in_codec(self._first.text, self.codec).translate(None, SPACE_BYTES)
        digest = _digest(_PADDING.sub(b"", row), 12)
        partition, name = int.from_bytes(digest) % destination.partitions, f"import:{digest.hex()}"
        return partition, [await destination.mark(partition, name + end) for end in ("", "/rows")]


class StoredOtherwise(NamedTuple):
    """A row that its stream lacks, and the stream that has it, or has an erased event which may be it."""

    place: Place
    stream: str
    is_erased: bool


class RereadRows:
    """The rows of an input that other options may have read before, by stream. The `codec` reads them now.
    Rows and events are compared in the bytes of the file."""

    def __init__(self, codec: str) -> None:
        self.streams: dict[str, bytearray] = {}
        self._codec = codec

    def add(self, item: Stored, record: Record, given: Fields) -> None:
        whole = data = _hash(in_codec(record.text, self._codec))
        if "data" in given:
            with suppress(InvalidRequest):  # no options store it as an event
                data = _hash(in_codec(event_of({**given, "type": b'"T"'}, NO_ID).data, self._codec))
        own_id = None
        with suppress(InvalidRequest):
            own_id = id_in(given)
        packed = _ROW.pack(item.event.id, whole, data, hash(own_id), *item.place)
        self.streams.setdefault(item.stream, bytearray()).extend(packed)

    async def first_stored_otherwise(
        self, destination: Destination, stream: str, names: Iterable[str]
    ) -> StoredOtherwise | None:
        """The first row that the stream lacks, although another event has the row's data or its `id`, or
        is erased. That event is in a stream with one of these names."""
        if (own := await self._contents(destination, stream)) is None:
            return None
        missing = [row for row in _ROW.iter_unpack(self.streams[stream]) if row[0] not in own[0]]
        for name in names if missing else ():
            contents = own if name == stream else await self._contents(destination, name)
            if contents is not None and (first := _first_among(missing, name, contents[1])) is not None:
                return first
        return None

    async def _contents(self, destination: Destination, stream: str) -> tuple[set[bytes], _Hashes] | None:
        """The ids of the rows that a stream has, and its other events. None if it is deleted forever."""
        if (head := await destination.head(stream)) is None:
            return None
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
                    others.update(
                        map(_hash, {event.data, *origins(event.data.decode(errors="replace")).values()})
                    )
        return found, others


def _first_among(rows: list[tuple[Any, ...]], stream: str, others: _Hashes) -> StoredOtherwise | None:
    for row_id, whole, data, own_id, line, item in rows:
        is_stored = not others.isdisjoint((whole, data, own_id, hash(row_id)))
        if is_stored or None in others:
            return StoredOtherwise(Place(line, item), stream, not is_stored)
    return None


def _digest(text: bytes, size: int) -> bytes:
    return blake2b(text, digest_size=size).digest()


def _hash(raw: bytes) -> int:
    return hash(_PADDING.sub(b"", raw).translate(None, _NOT_COMPARED))
