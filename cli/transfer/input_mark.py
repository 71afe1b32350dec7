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

from allsource.cli.event_fields import Fields, event_of, id_in
from allsource.cli.records import Place, Record
from allsource.cli.transfer.deleted_copies import COPY_KEY_BYTES
from allsource.cli.transfer.deletions import copy_key
from allsource.cli.transfer.destination import CALL_S, Destination
from allsource.cli.transfer.events import NO_ID, Derivation
from allsource.cli.transfer.lines import Stored
from allsource.cli.transfer.reading import Reading
from allsource.cli.transfer.repeats import is_derived
from allsource.client import AccessDenied, InvalidRequest, Mark, MarkRefused
from allsource.storage.model.append import AppendRequest
from allsource.storage.model.append_fields import UNDATED_US

_SEVERAL = 1
"""In place of a digest of options: the stored rows may come from different ones."""
_UNKNOWN_ROWS = 1 << 62
_PADDING = re.compile(rb'"Unnamed: \d+":"\d+",|\\[tnr]|["\\\s]')
"""What depends on the options: a column of row numbers, and the spaces and quotes around a cell. Marks are
named without these, so this must not change."""
_NOT_ASCII = bytes(range(128, 256))
_ROW = struct.Struct("<16s5q")
"""An id, the hashes of the whole row, of its `data` and of its own `id`, and a place."""
_NOT_RECORDED = (
    "cannot record the options of this import: {reason}. If another import of this input has other options,"
    " before or after this one, its events may be stored twice"
)
_PIPE_REREAD = (
    "this input was imported with other options, and this pipe cannot be checked to its end. Import it from"
    " a file"
)


class InputMark:
    """The marks of one input. The position of one is a digest of options that give every stored row its
    id. That of the other is the most rows that the input has had: a shorter one cannot vouch for them."""

    def __init__(self, reading: Reading, warn: Callable[[str], object], *, keep_times: bool) -> None:
        self._options = _SEVERAL + 1 + int.from_bytes(_digest(reading.options.encode(), 7))
        self._reading, self._warn, self._keep_times = reading, warn, keep_times
        self._first: Record | None = None
        """The first row whose id can depend on the options, in the order before `--sort`."""
        self._is_recorded = False
        self.checked_rows = 0
        """How many such rows the check has seen."""
        self.is_unchecked = False
        """Whether more may follow them, in a cluster that has events."""

    def note(self, record: Record, derivation: Derivation | None) -> bool:
        """Take a row that is not of an export. Returns whether options can change its id."""
        if derivation is None and self._reading.names is None:
            return False
        if self._first is None or record.place < self._first.place:
            self._first = record
        return True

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
        """Raises `InvalidRequest` if other options may have stored rows that the check has not seen."""
        self._is_recorded = True
        if self.is_unchecked and await self.has_other_options(destination):
            raise InvalidRequest(_PIPE_REREAD)
        try:
            partition, *old = await self._read(destination)
            options, rows = (mark.position for mark in old)
            is_alone = options in (0, self._options) or self.checked_rows >= rows
            most = (
                max(rows, self.checked_rows)
                if self.checked_rows and not self.is_unchecked
                else _UNKNOWN_ROWS
            )
            if (positions := (self._options if is_alone else _SEVERAL, most)) != (options, rows):
                new = zip(old, positions, strict=True)
                marks = tuple(Mark(mark.name, position, mark.generation + 1) for mark, position in new)
                await self._move(destination, AppendRequest((), marks=marks, partition=partition))
        except (AccessDenied, InvalidRequest) as error:
            # `OtherReading` finds other changes without a mark.
            if self._reading.reader().has_time_format or self._reading.encoding:
                is_old = isinstance(error, InvalidRequest)
                self._warn(_NOT_RECORDED.format(reason="a node runs 0.4" if is_old else error.message))

    async def _move(self, destination: Destination, request: AppendRequest) -> None:
        """The partition keeps its time if its leader allows that, so that it can still take history."""
        append = destination.client._append_reserved
        with suppress(MarkRefused):  # a lost attempt has moved them
            try:
                await destination.retrying(append, request._replace(timestamp_us=UNDATED_US), CALL_S)
            except (AccessDenied, InvalidRequest):
                if self._keep_times:
                    raise
                await destination.retrying(append, request, CALL_S)

    async def _read(self, destination: Destination) -> tuple[int, Mark, Mark]:
        """The partition and the marks. They depend on the bytes of the row, and not on its encoding."""
        assert self._first is not None
        digest = _digest(_PADDING.sub(b"", self._reading.as_in_file(self._first.text)), 12)
        partition, client = int.from_bytes(digest) % destination.partitions, destination.client

        async def read(name: str) -> Mark:
            mark = await destination.retrying(client.read_mark, partition, name, timeout_s=CALL_S)
            return Mark(name, mark.position, mark.generation)

        return partition, await read(f"import:{digest.hex()}"), await read(f"import:{digest.hex()}/rows")


class RereadRows:
    """The rows of an input that other options have read before, by stream."""

    def __init__(self) -> None:
        self.streams: dict[str, bytearray] = {}

    def add(self, item: Stored, record: Record, given: Fields) -> None:
        whole = data = _hash(record.text)
        if "data" in given:
            with suppress(InvalidRequest):  # no options store it as an event
                data = _hash(event_of({**given, "type": b'"T"'}, NO_ID).data)
        own_id = None
        with suppress(InvalidRequest):
            own_id = id_in(given)
        packed = _ROW.pack(item.event.id, whole, data, hash(own_id), *item.place)
        self.streams.setdefault(item.stream, bytearray()).extend(packed)

    async def first_stored_otherwise(
        self, destination: Destination, stream: str
    ) -> tuple[Place, bool] | None:
        """The first row that the stream lacks, although one of its other events has the row's data or its
        `id`, or is erased. The flag says that only the latter holds."""
        if (head := await destination.head(stream)) is None:
            return None
        rows = list(_ROW.iter_unpack(self.streams[stream]))
        numbers = {row[0]: number for number, row in enumerate(rows)}
        copies = {copy_key(stream, row[0]): number for number, row in enumerate(rows)}
        found, others = set[int](), set[int | None]()
        async with aclosing(destination.events(stream, head.first_version, head.version)) as events:
            async for event in events:
                if (number := numbers.get(event.id, copies.get(event.id[:COPY_KEY_BYTES]))) is not None:
                    found.add(number)
                elif is_derived(event.id):
                    others.add(None if event.erased else _hash(event.data))
                else:
                    others.add(hash(event.id))
        for number, (_, whole, data, own_id, line, item) in enumerate(rows):
            if number not in found and not others.isdisjoint((None, whole, data, own_id)):
                return Place(line, item), others.isdisjoint((whole, data, own_id))
        return None


def _digest(text: bytes, size: int) -> bytes:
    return blake2b(text, digest_size=size).digest()


def _hash(text: bytes) -> int:
    return hash(_PADDING.sub(b"", text).translate(None, _NOT_ASCII))
