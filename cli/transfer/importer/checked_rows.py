"""Caches the rows that `import` parses while it checks a file, so that it need not parse them again to
store them."""

import tempfile
from collections.abc import Iterator
from contextlib import suppress
from typing import IO

import msgspec

from allsource.cli.event_text.records import Record
from allsource.cli.transfer.export_format.lines import Stored
from allsource.storage.model.packing import pack

BATCH_BYTES = 4 << 20
_ROW_BYTES = 64
"""The estimated memory of a row, besides its text."""
_unpack = msgspec.msgpack.Decoder(list[Stored]).decode


class CheckedRows:
    """The cache. Its last batch is in memory, and earlier ones are in a temporary file. It is discarded if
    that file fails or the input contains an export; the import then reads the input again."""

    def __init__(self, *, keep_times: bool) -> None:
        self.first: Record | None = None
        self.count = 0
        self.has_given_ids = False
        """Whether any row has an id that is not derived."""
        self._keep_times = keep_times
        self._is_discarded = False
        self._batch: list[Stored] = []
        self._bytes = 0
        self._file: IO[bytes] | None = None
        self._sizes: list[int] = []

    @property
    def is_available(self) -> bool:
        return self.first is not None

    def add(self, item: Stored, record: Record, *, is_derived: bool) -> None:
        """Cache a row. Its time is dropped without `keep_times`."""
        if self._is_discarded:
            return
        self.first = self.first or record
        self.count += 1
        self.has_given_ids |= not is_derived
        if item.timestamp_us and not self._keep_times:
            item = item._replace(timestamp_us=0)
        self._batch.append(item)
        self._bytes += len(record.text) + _ROW_BYTES
        if self._bytes >= BATCH_BYTES:
            try:
                self._write_batch()
            except OSError:
                self.discard()

    def _write_batch(self) -> None:
        self._file = self._file or tempfile.TemporaryFile()  # noqa: SIM115
        self._sizes.append(self._file.write(pack(self._batch)))
        self._file.flush()
        self._batch, self._bytes = [], 0

    def batches(self) -> Iterator[list[Stored]]:
        if self._file is not None:
            self._file.seek(0)
            for size in self._sizes:
                yield _unpack(self._file.read(size))
        yield self._batch

    def discard(self) -> None:
        """Forget the rows, and remove the temporary file."""
        self._is_discarded, self.first, self._batch = True, None, []
        if self._file is not None:
            with suppress(OSError):  # `close` flushes, which fails again if the disk is full
                self._file.close()
