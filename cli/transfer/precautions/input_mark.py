"""Records which options have read an input, because others give its rows other ids (rule 140).

Suppose that a file is imported with `--time created`, grows, and is imported with `--time updated`. Its
marks are named after its first row, so the second import finds them, and sees that the options differ.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from hashlib import blake2b

from allsource.cli.event_text.records import Record
from allsource.cli.transfer.destination import Destination
from allsource.cli.transfer.inputs.events import Derivation
from allsource.cli.transfer.inputs.id_field import field_mark
from allsource.cli.transfer.inputs.reading import Reading
from allsource.cli.transfer.precautions.text_encodings import SPACE_BYTES, codec_of, in_codec
from allsource.client import AccessDenied, InvalidRequest, Mark

_UNSET = 0
_SEVERAL = 1
"""In place of a digest of options: the stored rows may come from different ones."""
_UNKNOWN_ROWS = 1 << 62
"""In place of a number of rows: the input was not counted to its end."""
PADDING = re.compile(rb'"Unnamed: \d+":"\d+",|\\[tnr]|["\\\s]')
"""The text of a row that depends on the options: row numbers, and the spaces and quotes around a cell. It
is removed before the row is hashed into a mark's name, so this pattern must not change."""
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

    def __init__(self, reading: Reading, warn: Callable[[str], object]) -> None:
        # The digest lies above `_UNSET` and `_SEVERAL`.
        self._options = _SEVERAL + 1 + int.from_bytes(_digest(reading.options.encode(), 7))
        self._reading, self.warn = reading, warn
        self.codec = codec_of(reading.encoding)
        self._first: Record | None = None
        """The first row, in the order before `--sort`."""
        self._is_recorded = False
        self._depends_on_options = False
        """Whether options can change the id or the stream of one of the rows."""
        self._checked_rows = 0
        self.has_unchecked_rows = False

    def note(self, record: Record, stream: str, derivation: Derivation | None) -> None:
        """Remember the first row, and whether any row depends on the options."""
        # `names` holds options such as `--stream`. `--encoding` can change a name that is not ASCII.
        if derivation is not None or self._reading.names or self._reading.id_field or not stream.isascii():
            self._depends_on_options = True
        if self._first is None or record.place < self._first.place:
            self._first = record

    def end_check(self, rows: int, *, is_whole: bool) -> None:
        """Note how many rows the check has seen. Unless `is_whole`, a pipe may bring further ones."""
        self._checked_rows, self.has_unchecked_rows = rows, not is_whole

    @property
    def has_rows(self) -> bool:
        return self._first is not None

    @property
    def is_due(self) -> bool:
        """Whether the import must call `record` before its next write."""
        return self._first is not None and not self._is_recorded

    async def has_other_options(self, destination: Destination) -> bool:
        """Whether other options have read the input."""
        with suppress(AccessDenied):  # `record` reports that
            if self._depends_on_options:
                _, options_mark, _ = await self._read(destination)
                return options_mark.position not in (_UNSET, self._options)
        return False

    async def record(self, destination: Destination) -> int:
        """Update the marks. Returns an upper bound for the rows that an earlier import has stored under the
        same ids. Raises `InvalidRequest` if other options may have stored rows that the check has not
        seen."""
        self._is_recorded = True
        try:
            # A mark in partition 0 shows later imports that this field has served as `--id`.
            if (field := self._reading.id_field) is not None:
                await destination.move_marks(0, (Mark(field_mark(field), position=1, generation=1),))
            partition, options_mark, rows_mark = await self._read(destination)
        except (AccessDenied, InvalidRequest) as error:
            self._report(error)
            return 0
        old_options, old_rows = options_mark.position, rows_mark.position
        has_same_ids = old_options in (_UNSET, self._options) or not self._depends_on_options
        if self.has_unchecked_rows and not has_same_ids:
            raise InvalidRequest(_PIPE_REREAD)
        is_counted = self._checked_rows > 0 and not self.has_unchecked_rows
        options = self._options if has_same_ids or self._checked_rows >= old_rows else _SEVERAL
        rows = max(old_rows, self._checked_rows) if is_counted else _UNKNOWN_ROWS
        if (options, rows) != (old_options, old_rows):
            marks = (
                Mark(options_mark.name, position=options, generation=options_mark.generation + 1),
                Mark(rows_mark.name, position=rows, generation=rows_mark.generation + 1),
            )
            try:
                await destination.move_marks(partition, marks)
            except (AccessDenied, InvalidRequest) as error:
                self._report(error)
        return old_rows if has_same_ids or old_options == _SEVERAL else 0

    def _report(self, error: AccessDenied | InvalidRequest) -> None:
        """Warn that the options could not be recorded, if they include one whose change may go unnoticed
        without the mark."""
        if self._reading.has_time_format or self._reading.encoding or self._reading.id_field:
            self.warn(_NOT_RECORDED.format(reason=error.message))

    async def _read(self, destination: Destination) -> tuple[int, Mark, Mark]:
        """Read the marks, and return their partition too. Their names hash the first row's bytes in the
        file, so `--encoding` does not change them."""
        assert self._first is not None
        row = in_codec(self._first.text, self.codec).translate(None, SPACE_BYTES)
        digest = _digest(PADDING.sub(b"", row), 12)
        partition, name = int.from_bytes(digest) % destination.partitions, f"import:{digest.hex()}"
        options_mark = await destination.mark(partition, name)
        return partition, options_mark, await destination.mark(partition, f"{name}/rows")


def _digest(text: bytes, size: int) -> bytes:
    return blake2b(text, digest_size=size).digest()
