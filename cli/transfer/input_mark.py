"""Remembers in a mark which options have read an input without ids.

A derived id depends on those options, and no stored event reveals them: an event with the data of a row can
be that row under another `--time-format`, or an equal row of another time. The mark decides that. It is
named after the input's first row, so a grown file finds it, and another file does not. If it has other
options, every event that can be a row of the input under another id is taken for that row.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable
from contextlib import aclosing, suppress
from hashlib import blake2b

from allsource.cli.event_fields import Fields, event_of
from allsource.cli.records import Place, Record
from allsource.cli.transfer.deletions import COPY_KEY_BYTES, copy_key
from allsource.cli.transfer.destination import CALL_S, Destination
from allsource.cli.transfer.events import NO_ID
from allsource.cli.transfer.lines import Stored
from allsource.cli.transfer.reading import Reading
from allsource.cli.transfer.repeats import is_derived
from allsource.client import AccessDenied, InvalidRequest, Mark, MarkRefused
from allsource.storage.model.append import AppendRequest
from allsource.storage.model.partition import partition_of

_SEVERAL = 1
"""In place of a digest of options: the stored rows may come from different ones."""
_VARIABLE = re.compile(rb'\\[tnr]|["\\]|[^!-~]')
"""What options can change in a row's text: the spaces and quotes around a cell, and all that is not ASCII.
Marks are named without these, so this must not change."""
_ROW = struct.Struct("<16s4q")
"""An id, the hashes of the whole row and of its `data`, and a place."""
_NOT_RECORDED = (
    "cannot record the options of this import: {reason}. If you import this input again, repeat them: with"
    " others, its events may be stored twice"
)


class InputMark:
    """The mark of one input. Its position is a digest of the options."""

    def __init__(self, reading: Reading, warn: Callable[[str], object], *, keep_times: bool) -> None:
        self._options = _SEVERAL + 1 + int.from_bytes(_digest(reading.options.encode(), 7))
        self._has_format = reading.names is not None and reading.names.time_format is not None
        self._warn = warn
        self._keep_times = keep_times
        self._first: tuple[Record, str] | None = None
        """The first row with a derived id, in the order before `--sort`, and its stream."""
        self._is_recorded = False
        self.replaces = False
        """Whether the check has found no row of the input in the cluster, so earlier options are void."""

    def note(self, record: Record, stream: str) -> None:
        """Take a row with a derived id."""
        if self._first is None or record.place < self._first[0].place:
            self._first = record, stream

    @property
    def is_due(self) -> bool:
        """Whether `record` must precede the next write."""
        return self._first is not None and not self._is_recorded

    async def has_other_options(self, destination: Destination) -> bool:
        with suppress(AccessDenied):  # `record` reports that
            if self._first is not None:
                return (await self._read(destination))[1].position not in (0, self._options)
        return False

    async def record(self, destination: Destination) -> None:
        self._is_recorded = True
        try:
            partition, mark = await self._read(destination)
            is_new = self.replaces or mark.position in (0, self._options)
            if (position := self._options if is_new else _SEVERAL) == mark.position:
                return
            request = AppendRequest(
                (),
                marks=(Mark(mark.name, position, mark.generation + 1),),
                partition=partition,
                timestamp_us=1 if self._keep_times else None,  # leaves the partition's time as it is
            )
            with suppress(MarkRefused):  # a lost attempt has moved it
                await destination.retrying(destination.client._append_reserved, request, CALL_S)
        except (AccessDenied, InvalidRequest) as error:
            if self._has_format:  # `OtherReading` finds other changes without a mark
                is_old = self._keep_times and isinstance(error, InvalidRequest)
                self._warn(_NOT_RECORDED.format(reason="a node runs 0.4" if is_old else error.message))

    async def _read(self, destination: Destination) -> tuple[int, Mark]:
        """The mark is in the partition of the first row, whose time the import advances anyway."""
        assert self._first is not None
        record, stream = self._first
        name = "import:" + _digest(stream.encode() + b"\n" + _VARIABLE.sub(b"", record.text), 12).hex()
        partition = partition_of(stream, destination.partitions)
        mark = await destination.retrying(destination.client.read_mark, partition, name, timeout_s=CALL_S)
        return partition, Mark(name, mark.position, mark.generation)


class RereadRows:
    """The rows of an input that other options have read before, by stream."""

    def __init__(self) -> None:
        self.streams: dict[str, bytearray] = {}
        self.has_stored = False
        """Whether `first_stored_otherwise` has met a row under its present id."""

    def add(self, item: Stored, record: Record, given: Fields) -> None:
        whole = data = _hash(record.text)
        if "data" in given:
            with suppress(InvalidRequest):  # no options store it as an event
                data = _hash(event_of({**given, "type": b'"T"'}, NO_ID).data)
        packed = _ROW.pack(item.event.id, whole, data, *item.place)
        self.streams.setdefault(item.stream, bytearray()).extend(packed)

    async def first_stored_otherwise(self, destination: Destination, stream: str) -> Place | None:
        """The first row that the stream lacks, although one of its other events has the row's data, or is
        erased."""
        if (head := await destination.head(stream)) is None:
            return None
        rows = list(_ROW.iter_unpack(self.streams[stream]))
        numbers = {row[0][:COPY_KEY_BYTES]: number for number, row in enumerate(rows)}
        numbers |= {copy_key(stream, row[0]): number for number, row in enumerate(rows)}
        found, others = set[int](), set[int | None]()
        async with aclosing(destination.events(stream, head.first_version, head.version)) as events:
            async for event in events:
                if (number := numbers.get(event.id[:COPY_KEY_BYTES])) is not None:
                    found.add(number)
                elif is_derived(event.id):
                    others.add(None if event.erased else _hash(event.data))
        self.has_stored |= bool(found)
        for number, (_, whole, data, line, item) in enumerate(rows):
            if number not in found and not others.isdisjoint((None, whole, data)):
                return Place(line, item)
        return None


def _digest(text: bytes, size: int) -> bytes:
    return blake2b(text, digest_size=size).digest()


def _hash(text: bytes) -> int:
    return hash(_VARIABLE.sub(b"", text))
