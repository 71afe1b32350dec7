"""Caches the rows that `import` parses while it checks a file, so that it need not parse them again to
store them."""

import marshal
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from typing import IO, Any

from allsource.cli.event_text.records import Place, Record
from allsource.cli.transfer.export_format.lines import Stored
from allsource.storage.model.events import NewEvent
from allsource.storage.model.packing import new_tuple

BATCH_BYTES = 4 << 20
_ROW_BYTES = 64
"""The estimated memory of a row, besides its text."""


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
        self._batch: list[tuple[Any, ...]] = []
        self._bytes = 0
        self._file: IO[bytes] | None = None
        self._sizes: list[int] = []

    @property
    def is_available(self) -> bool:
        return self.first is not None

    def add(self, item: Stored, record: Record, *, is_derived: bool) -> None:
        """Cache a row as a plain tuple, which `marshal` can write. Its time is dropped without
        `keep_times`."""
        if self._is_discarded:
            return
        self.first = self.first or record
        self.count += 1
        self.has_given_ids |= not is_derived
        stream, version, event, place, time_us, _, labels = item
        self._batch.append(
            (stream, version, tuple(event), tuple(place), time_us if self._keep_times else 0, labels)
        )
        self._bytes += len(record.text) + _ROW_BYTES
        if self._bytes >= BATCH_BYTES:
            try:
                self._write_batch()
            except OSError:
                self.discard()

    def _write_batch(self) -> None:
        self._file = self._file or tempfile.TemporaryFile()  # noqa: SIM115
        self._sizes.append(self._file.write(marshal.dumps(self._batch)))
        self._file.flush()
        self._batch, self._bytes = [], 0

    def batches(self) -> Iterator[list[Stored]]:
        if self._file is not None:
            self._file.seek(0)
            for size in self._sizes:
                yield _unpacked(marshal.loads(self._file.read(size)))
        yield _unpacked(self._batch)

    def discard(self) -> None:
        """Forget the rows, and remove the temporary file."""
        self._is_discarded, self.first, self._batch = True, None, []
        if self._file is not None:
            with suppress(OSError):  # `close` flushes, which fails again if the disk is full
                self._file.close()


def _unpacked(rows: list[tuple[Any, ...]]) -> list[Stored]:
    """Rebuild the rows. `new_tuple` is a fast constructor of named tuples. `b""` is the `copy_id`, which
    only an undeleted event has."""
    return [
        new_tuple(
            Stored,
            (stream, version, new_tuple(NewEvent, event), new_tuple(Place, place), time_us, b"", labels),
        )
        for stream, version, event, place, time_us, labels in rows
    ]
