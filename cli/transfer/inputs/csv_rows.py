"""Converts CSV to JSON lines, so that `import` reads a row like any other object. Pure.

Each row becomes an object on the line where the row begins, so errors name the right line. A cell is text,
and is never taken for a number or a date. The exception is a table with a column `data`, in which the
columns of an event have their usual types (`_event_value`).

The header is the first row that has the wanted columns, which also determines the delimiter. Spreadsheets
put titles above it, and write empty rows and columns.

pandas and R write a table's index as first columns without a name. Row numbers are left out, because they
change when the table is filtered, and the derived ids would change with them. Any other index is data.
"""

from __future__ import annotations

import codecs
import csv
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import chain, takewhile
from operator import not_
from typing import NamedTuple

import msgspec

from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.json_text import check_json

_DELIMITERS = ",;\t|"
_HEADER_BYTES_MAX = 1 << 16
"""How far into the input the header is searched. `_objects` also ends its blocks at this size."""
_LINE_BREAK = re.compile(rb"[\r\n]")
_BLANK = re.compile(rb"(?:\s|\xef\xbb\xbf)*+")
_JSON_START = re.compile(rb'(?:\s|\xef\xbb\xbf)*+(?:\{|\[\s*+(?:[\[\]{"]|$))')
_JSON_CELL = re.compile(r'\s*(?:\{\s*["}]|\[)')
_ROW_NUMBER = re.compile(r"0|[1-9][0-9]*")
_FIRST_NUMBER_DIGITS = 7
"""The most digits of a first row number. A date or a Unix time has more."""
_OPTIONAL = frozenset(("id", "metadata", "encoding", "metadata_encoding", "version"))

_encode = msgspec.json.Encoder().encode


class _Header(NamedTuple):
    """A line that names the columns, or may do so."""

    line: int
    delimiter: str
    names: list[str]
    is_padded: bool
    """Whether a space follows each delimiter."""

    @property
    def shape(self) -> tuple[str, int]:
        return self.delimiter, len(self.names)

    @property
    def index_names(self) -> list[str]:
        """The names that pandas gives the first columns if they have none."""
        return [f"Unnamed: {number}" for number, _ in enumerate(takewhile(not_, self.names))]


class _Index:
    """Reads a table's index: its leading columns without a name. Each column's first value decides whether
    it holds row numbers."""

    def __init__(self, header: _Header, wanted: Collection[str], warn: Callable[[str], object]) -> None:
        self.names = header.index_names
        self._header_names, self._warn = header.names, warn
        self._has_numbers = dict.fromkeys(wanted, False)
        """By column, whether it holds row numbers to drop. A column that an option names is never
        dropped."""

    def values(self, cells: list[str]) -> dict[str, object]:
        """A row's index cells by name, without row numbers."""
        pairs = zip(self.names, cells, strict=False)
        return {name: cell for name, cell in pairs if cell and not self._is_row_number(name, cell)}

    def _is_row_number(self, name: str, cell: str) -> bool:
        """Whether a cell is a row number. Raises `InvalidRequest` for other text in a column of row
        numbers, or if the column's generated name is taken."""
        is_number, column = bool(_ROW_NUMBER.fullmatch(cell)), self.names.index(name) + 1
        if name not in self._has_numbers:
            self._has_numbers[name] = is_number and len(cell) <= _FIRST_NUMBER_DIGITS
            if self._has_numbers[name]:
                self._warn(
                    f"column {column} has no name and holds row numbers, which are not imported."
                    f" --stream '{name}' takes them for the names of streams"
                )
        if not self._has_numbers[name] and name not in self._header_names:  # the column holds data
            return False
        if not (is_number and self._has_numbers[name]):
            raise _nameless(column, cell)
        return True


def _nameless(column: int, cell: str) -> InvalidRequest:
    return InvalidRequest(
        f"column {column} has the value {cell[:40]!r}, but no name in the header. Name it, or quote the"
        " cell that contains the delimiter"
    )


def as_json(
    blocks: Iterator[bytes], wanted: Collection[str], bytes_max: int, warn: Callable[[str], object]
) -> Iterator[bytes]:
    """Yield the text as JSON lines if it is CSV, and otherwise unchanged. `wanted` are the columns that
    the import needs. Raises `InvalidRequest` after the rows before the invalid one."""
    buffer = _past_blanks(blocks)
    header = None
    if not _JSON_START.match(buffer):
        header = _header_with(wanted, _first_lines(buffer, blocks)) or _likely_header(bytes(buffer))
    start = bytes(buffer)
    if header is None:
        yield from chain([start], blocks)
        return
    above = start.splitlines()[: header.line - 1]
    # A line such as `sep=;` only tells Excel the delimiter, and needs no warning.
    if any(re.search(rb"\w", line) and not re.match(rb"\W*sep=", line) for line in above):
        warn(f"the header is line {header.line}; the text above it is not imported")
    yield from _objects(
        _Lines(chain([start], blocks), bytes_max), header, wanted, _Index(header, wanted, warn)
    )


def _past_blanks(blocks: Iterator[bytes]) -> bytearray:
    """The first blocks, until one has more than white space and byte order marks."""
    buffer, blanks = bytearray(), 0
    for block in blocks:
        buffer += block
        if blank := _BLANK.match(buffer, blanks):
            blanks = blank.end()
        # Read on while the rest is empty, or may be the beginning of a byte order mark.
        if not codecs.BOM_UTF8.startswith(buffer[blanks:]) or len(buffer) >= _HEADER_BYTES_MAX:
            break
    return buffer


def _first_lines(buffer: bytearray, blocks: Iterator[bytes]) -> Iterator[bytes]:
    """The lines among which the header is searched. Adds a block to the buffer only if a line needs it."""
    begin = searched = 0
    while searched < _HEADER_BYTES_MAX:
        if line_break := _LINE_BREAK.search(buffer, searched, _HEADER_BYTES_MAX):
            searched = line_break.end()
            if not buffer.endswith(b"\r\n", 0, searched):  # in a CRLF, the CR has already ended the line
                yield bytes(buffer[begin:searched])
            begin = searched
        elif (searched := len(buffer)) < _HEADER_BYTES_MAX:
            if (block := next(blocks, None)) is None:
                yield bytes(buffer[begin:])
                return
            buffer += block


def _headers(lines: Iterable[bytes]) -> Iterator[_Header]:
    """Yield the candidates for the header: each line, split at each delimiter that occurs in it."""
    for number, line in enumerate(lines, 1):
        if _JSON_START.match(line):  # JSON after other text, which the JSON reader reports
            return
        text = line.removeprefix(codecs.BOM_UTF8).decode(errors="replace")
        for delimiter in filter(text.__contains__, _DELIMITERS):
            cells = next(csv.reader([text], delimiter=delimiter, skipinitialspace=True))
            is_padded = text.count(delimiter + " ") >= len(cells) - 1
            yield _Header(number, delimiter, [cell.strip() for cell in cells], is_padded)


def _header_with(wanted: Collection[str], lines: Iterable[bytes]) -> _Header | None:
    return next(
        (header for header in _headers(lines) if {*wanted} <= {*header.names, *header.index_names}), None
    )


def _likely_header(start: bytes) -> _Header | None:
    """Guess the header if no line has the wanted columns, so that the error can list the actual ones. It is
    the first row with the most common delimiter and number of cells."""
    lines = [line for line in start[:_HEADER_BYTES_MAX].splitlines(keepends=True) if line[-1] in b"\r\n"]
    rows = [header for header in _headers(lines) if sum(map(bool, header.names)) > 1]
    shapes = Counter(row.shape for row in rows)
    recurring = [row for row in rows if shapes[row.shape] > 1]
    # Of equally common shapes, the one with the most cells wins.
    return max(recurring, key=lambda row: (shapes[row.shape], len(row.names)), default=None)


class _Lines:
    """The lines of a text, for `csv.reader`."""

    def __init__(self, blocks: Iterator[bytes], bytes_max: int) -> None:
        self.number = 0
        self.row_bytes = 0
        """The size of the current row, which the caller resets."""
        self.would_wait = False
        """Whether the next line needs another block."""
        self.bytes_max = bytes_max
        self._blocks = blocks

    def __iter__(self) -> Iterator[str]:
        rest, ended_in_cr = b"", False
        for block in filter(None, self._blocks):
            text = rest + block
            lines = text.splitlines(keepends=True)
            if ended_in_cr and lines[0] == b"\n":  # the rest of a line break
                del lines[0]
            rest = b"" if text.endswith((b"\r", b"\n")) else lines.pop()
            ended_in_cr = text.endswith(b"\r")
            for index, line in enumerate(lines, 1):
                self.would_wait = index == len(lines)
                yield self._decoded(line)
            self._check_size(self.row_bytes + len(rest))
        if rest:
            yield self._decoded(rest)

    def _decoded(self, line: bytes) -> str:
        self.number += 1
        self.row_bytes += len(line)
        self._check_size(self.row_bytes)
        try:
            return line.decode().removeprefix("\ufeff")  # "utf-8-sig" is three times as slow
        except UnicodeDecodeError as error:
            raise InvalidRequest(
                f"the text is not UTF-8 (it has the byte 0x{line[error.start]:02X}). Name its encoding,"
                ' such as --encoding windows-1252, or save it as "CSV UTF-8"'
            ) from None

    def _check_size(self, size: int) -> None:
        if size > self.bytes_max:
            raise InvalidRequest(
                f"the row has more than {self.bytes_max:,} bytes, which no append can hold"
                " (limits.append_bytes_max). A quotation mark may be unclosed"
            )


def _objects(lines: _Lines, header: _Header, wanted: Collection[str], index: _Index) -> Iterator[bytes]:
    """Yield the rows after the header as JSON lines. Blank lines keep each row at its line number."""
    source = iter(lines)
    for _ in range(header.line):
        next(source)
        lines.row_bytes = 0
    yield b"\n" * (header.line - 1)
    if twice := [name for name, count in Counter(header.names).items() if name and count > 1]:
        raise InvalidRequest(f"two columns have the name {twice[0]!r}: rename one")
    csv.field_size_limit(max(csv.field_size_limit(), lines.bytes_max))
    rows = csv.reader(source, delimiter=header.delimiter, skipinitialspace=header.is_padded, strict=True)
    text, lines_written = bytearray(b"\n"), header.line
    try:
        for cells in rows:
            text += _object_of(cells, header.names, wanted, index) + b"\n" * (lines.number - lines_written)
            lines_written, lines.row_bytes = lines.number, 0
            if lines.would_wait or len(text) >= _HEADER_BYTES_MAX:
                yield bytes(text)
                text.clear()
    except csv.Error as error:
        yield bytes(text)
        raise InvalidRequest(f"the row is cut off, or its quotation marks do not match ({error})") from None
    except InvalidRequest:
        yield bytes(text)
        raise
    yield bytes(text)


def _object_of(cells: list[str], names: list[str], wanted: Collection[str], index: _Index) -> bytes:
    """The row as a JSON object; nothing for an empty row, or the header of a concatenated file."""
    stripped = list(map(str.strip, cells))
    if not any(stripped) or stripped == names:
        return b""
    if len(cells) == len(names) and all(names) and "data" not in names:  # as in most tables
        plain = dict(zip(names, cells, strict=True))
        return _encode(plain | {name: plain[name].strip() for name in wanted if name in plain})
    row = index.values(stripped)
    if not row and not any(stripped[len(index.names) :]):
        return b""
    for at, cell in enumerate(cells[len(index.names) :], len(index.names)):
        if at < len(names) and (name := names[at]):
            row[name] = stripped[at] if name in wanted else cell
        elif stripped[at]:
            raise _nameless(at + 1, cell)
    if missing := [name for name in names[len(cells) :] if name]:
        raise InvalidRequest(f"the row ends before the column {missing[0]!r}; the input may be cut off")
    if "data" in row:
        row = {
            name: cell if name in wanted else _event_value(name, str(cell))
            for name, cell in row.items()
            if cell or name not in _OPTIONAL  # an empty optional cell counts as absent
        }
    return _encode(row)


def _event_value(name: str, cell: str) -> object:
    """A cell of a table with a column `data`: JSON for `data` and `metadata`, a number for `version`, and
    otherwise text."""
    if name in ("data", "metadata") and _JSON_CELL.match(cell):
        check_json(cell.encode(), f"the cell in column {name!r}")
        # Outside strings, a line break is white space. Here it would shift the line numbers.
        return msgspec.Raw(re.sub("[\r\n]", " ", cell.strip()))
    if name == "version" and re.fullmatch("0|[1-9][0-9]*", cell):
        return msgspec.Raw(cell)
    return cell
