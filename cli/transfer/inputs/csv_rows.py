"""Converts CSV to JSON lines, so that `import` reads a row like any other object. Pure.

Each row becomes an object on the line where the row begins, so errors name the right line. A cell is text,
except in a table with a column `data`, where the columns of an event have their usual types. Derived ids
are hashes of these objects, so the conversion must never change.

pandas and R write a table's index as first columns without a name. Row numbers are left out, because they
change when the table is filtered, and the derived ids would change with them. Any other index is data.

Nothing marks a header in CSV, and a list of settings looks like a table of two columns. So if a line above
the header could be a row, or a row could be another header, the user decides with `--header-line`.
"""

import csv
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from itertools import chain, islice, takewhile, tee, zip_longest
from operator import not_
from typing import NamedTuple

import msgspec

from allsource.cli.transfer.inputs.foreign import KEYS, spelled
from allsource.cli.transfer.inputs.source import NOT_UTF8
from allsource.cli.transfer.inputs.times import NO_EVENT
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.json_text import check_json

_DELIMITERS = ",;\t|"
_COMMENT = re.compile(r'"?#+\s')
"""The space tells a comment from a value such as `#1001`."""
_NO_NAME = re.compile(r"[-+]?\.?\d|[\[{]|$")
"""The start of a cell that names no column: a number, a time, JSON, or nothing."""
_SEARCHED_MAX = 1 << 16
"""How far into the input the header is searched."""
_BLANK = b" \t\r\n\xef\xbb\xbf"
_JSON_START = re.compile(rb'(?:\s|\xef\xbb\xbf)*+(?:\{|\[\s*+(?:[\[\]{"]|$)|$)')
_JSON_CELL = re.compile(r'\s*(?:\{\s*["}]|\[)')
_NUMBER = re.compile("0|[1-9][0-9]*")
_WORD = re.compile(r"[^\s()\[\]-]")
"""What a name has, unlike the `-` or `[-]` in a row of units."""
_OPTIONAL = frozenset(("id", "metadata", "encoding", "metadata_encoding", "version"))
_ROWS_ABOVE = (
    "this line may belong to a table, but the header is line {line}. If the lines above the header are no"
    " events, pass --header-line {line}. Otherwise import each file separately"
)

_encode = msgspec.json.Encoder().encode


class Columns(NamedTuple):
    """The header has the `wanted` columns. Those of them that name a row's stream and type are `naming`."""

    wanted: Collection[str]
    naming: Collection[str]
    line: int | None = None
    """The header's line, if the user has given it."""


def as_json(
    blocks: Iterator[bytes],
    columns: Columns,
    bytes_max: int,
    warn: Callable[[str], object],
    on_header: Callable[[int], object] = lambda _: None,
) -> Iterator[bytes]:
    """Yield the text as JSON lines if it is CSV, and otherwise unchanged. Raises `InvalidRequest` after the
    rows before the invalid one. `on_header` gets the line of each repeated header."""
    start = b""
    while len(start) < _SEARCHED_MAX and not start.strip(_BLANK) and (block := next(blocks, b"")):
        start += block
    blocks = chain([start], blocks)
    if _JSON_START.match(start):
        yield from blocks
        return
    source = _Lines(blocks, bytes_max)
    lines, searched = tee(source)
    header = _find_header(searched, columns.wanted, columns.line or 1)
    del searched  # or `tee` would keep every line for it
    if header.is_cut:
        raise InvalidRequest("a name in the header has a line break or an open quotation mark: remove it")
    *above, _ = islice(lines, header.line)
    if columns.line not in (None, header.line):
        raise InvalidRequest(f"--header-line is {columns.line}, but the header is line {header.line}")
    unexplained = [] if columns.line else above
    if line := _first_row_in(unexplained, header):
        yield b"\n" * (line - 1)
        raise InvalidRequest(_ROWS_ABOVE.format(line=header.line))
    if any(re.search(r"\w", line) and not re.match(r"\W*sep=", line) for line in unexplained):  # Excel's
        warn(f"the header is line {header.line}; the text above it is not imported")
    yield b"\n" * len(above)
    table, text, written, source.row_bytes = _Table(header, above, columns, warn), bytearray(b"\n"), 0, 0
    csv.field_size_limit(max(csv.field_size_limit(), bytes_max))
    rows = csv.reader(lines, delimiter=header.delimiter, skipinitialspace=header.is_padded, strict=True)
    try:
        for cells in rows:
            if (row := table.object_of(cells)) is None:
                on_header(header.line + rows.line_num)
            text += (row or b"") + b"\n" * (rows.line_num - written)
            written, source.row_bytes = rows.line_num, 0
            if source.would_wait or len(text) >= _SEARCHED_MAX:
                yield bytes(text)
                text.clear()
    except csv.Error as error:
        yield bytes(text)
        raise InvalidRequest(f"the row is cut off, or its quotation marks do not match ({error})") from None
    except InvalidRequest:
        yield bytes(text)
        raise
    yield bytes(text)


class _Lines:
    """The lines of a text. `would_wait` says that the next one needs another block. The caller resets
    `row_bytes` after each row."""

    def __init__(self, blocks: Iterator[bytes], bytes_max: int) -> None:
        self._blocks, self._bytes_max, self.row_bytes, self.would_wait = blocks, bytes_max, 0, False

    def __iter__(self) -> Iterator[str]:
        rest = b""
        for block in chain(filter(None, self._blocks), [b""]):
            lines = (rest + block).splitlines(keepends=True)
            rest = lines.pop() if block[-1:] not in b"\n" else b""
            for number, line in enumerate(lines, 1):
                self.row_bytes, self.would_wait = self.row_bytes + len(line), number == len(lines)
                try:
                    yield line.decode().removeprefix("\ufeff")  # also within concatenated files
                except UnicodeDecodeError:
                    raise InvalidRequest(NOT_UTF8) from None
            if self.row_bytes + len(rest) > self._bytes_max + _SEARCHED_MAX:  # the splitter is exact
                raise InvalidRequest(
                    f"the row exceeds {self._bytes_max:,} bytes, or lacks a quotation mark"
                )


class _Header(NamedTuple):
    line: int
    delimiter: str
    is_padded: bool
    """Whether a space follows each delimiter."""
    is_cut: bool
    """Whether the line ends within quotation marks."""
    cells: list[str]
    names: list[str]
    """The cells, with the names that pandas gives the first columns if they have none."""

    @property
    def shape(self) -> tuple[str, bool, int]:
        return self.delimiter, self.is_padded, len(self.cells)


def _readings(number: int, line: str) -> Iterator[_Header]:
    """The line as a header, once for each delimiter that it has."""
    for mark in filter(line.__contains__, _DELIMITERS):
        cells = next(csv.reader([line], delimiter=mark, skipinitialspace=True))
        is_cut, cells = cells[-1].endswith(("\r", "\n")), [cell.strip() for cell in cells]
        names = [f"Unnamed: {at}" for at, _ in enumerate(takewhile(not_, cells))]
        is_padded = line.count(f"{mark} ") >= len(cells) - 1
        yield _Header(number, mark, is_padded, is_cut, cells, names + cells[len(names) :])


def _find_header(lines: Iterator[str], wanted: Collection[str], first: int) -> _Header:
    """The first line with the wanted columns, which determines the delimiter, or else the first with them
    in another letter case. Without one, it is the first of the most common shape, for an error to list.
    The search begins at line `first`. A comment is the header, as in NumPy's files, unless one follows."""
    in_comment: _Header | None = None
    rows, size = list[_Header](), 0
    for number, line in islice(enumerate(lines, 1), first - 1, None):
        size, start = size + len(line), line.encode().strip(_BLANK)
        if size > _SEARCHED_MAX or (start and _JSON_START.match(start)):
            break
        rows += (readings := [*_readings(number, line)])
        found = next((row for row in readings if {*wanted} <= {*row.names}), None)
        if _COMMENT.match(line) or not start:
            in_comment = in_comment or found
        elif header := found or in_comment:
            return header
    if in_comment:
        return in_comment
    for row in rows:
        if {*map(str.lower, wanted)} <= {*(lower := [name.lower() for name in row.names])}:
            known = {"", *KEYS, *map(str.lower, wanted)}
            is_event = "data" in lower and {*map(str.lower, row.cells)} <= known
            return row._replace(names=lower) if is_event else row
    rows = [row for row in rows if sum(map(bool, row.cells)) > 1]
    if rows and rows[0].is_cut:
        return rows[0]
    shapes = Counter((row.delimiter, len(row.cells)) for row in rows)
    if max(shapes.values(), default=0) < 2:
        raise InvalidRequest(
            "the input does not begin with a JSON object, and is no table with the columns"
            f" {_listed(wanted)}, separated by commas, semicolons, tabs or |"
            + f", from line {first} on"
            * (first > 1)
        )
    return max(rows, key=lambda row: (shapes[row.delimiter, len(row.cells)], len(row.cells)))


def _first_row_in(above: list[str], header: _Header) -> int:
    """The number of the first line above the header that may belong to a table; 0 if none.

    A table needs two lines with several values and the same delimiter. Comments and labels such as
    `Period:` do not count. A lone line counts if it fits the header, unless it is one setting and padding.
    """
    rows = [
        row
        for number, line in enumerate(above, 1)
        if not _COMMENT.match(line)
        for row in _readings(number, line)
        if sum(map(bool, row.cells)) > 1 and not row.cells[0].endswith(":")
    ]
    counts = Counter(row.delimiter for row in rows)
    for row in rows:
        is_setting = sum(map(bool, row.cells)) == 2 < len(row.cells)
        if counts[row.delimiter] > 1 or (row.shape == header.shape and not is_setting):
            return row.line
    return 0


def _positions(names: Collection[str], header: _Header) -> list[int]:
    """Where the header has these columns."""
    spellings = {spelled(name, header.names) for name in names}
    return [at for at, name in enumerate(header.names) if name in spellings]


def _listed(names: Collection[str]) -> str:
    return " and ".join(map(repr, names))


def _title_of(cell: str) -> str:
    """The first cell of a line, without what differs between the files of one program."""
    return "#" if _COMMENT.match(cell) else cell


class _Table:
    """Converts the rows under the first header, and under later ones with the same names."""

    def __init__(
        self, header: _Header, above: list[str], columns: Columns, warn: Callable[[str], object]
    ) -> None:
        wide = (line for line in above if line.count(header.delimiter) >= len(header.cells) - 1)
        self._titles = {_title_of(line.partition(header.delimiter)[0].strip().strip('"')) for line in wide}
        """How the lines above the header begin that would fit as rows. A joined file has them again."""
        self._titles.discard("")
        self._header, self._warn = header.cells, warn
        self._lower_names = {cell.lower() for cell in header.cells if cell}
        self._name_length_max = max(map(len, self._lower_names), default=0)
        self._naming_at = _positions(columns.naming, header)
        self._line, self._is_line_given = header.line, columns.line is not None
        self._order: list[int] = []
        """Where the latest header has each column of the first one. Empty if their orders are equal."""
        self._index = header.names[: len([*takewhile(not_, header.cells)])]
        self._names = [cell and name for cell, name in zip(header.cells, header.names, strict=True)]
        if twice := [name for name, count in Counter(self._names).items() if name and count > 1]:
            raise InvalidRequest(f"two columns have the name {twice[0]!r}: rename one")
        self._wanted = {spelled(name, header.names) for name in columns.wanted} & {*header.names}
        self._naming = sorted({spelled(name, header.names) for name in columns.naming} & self._wanted)
        self._has_data = dict.fromkeys(self._wanted, True)
        """Whether a column of the index has no row numbers. Its first value decides, or an option."""

    def object_of(self, cells: list[str]) -> bytes | None:
        """The row as a JSON object; empty for an empty row, and None for a repeated header."""
        stripped = list(map(str.strip, cells))
        if not any(stripped):
            return b""
        if self._is_header(stripped):
            self._order = self._order_of(stripped)
            return None
        if self._titles and _title_of(stripped[0]) in self._titles:
            raise InvalidRequest(
                "the row begins like a line above the header, and may be the title of another file."
                " Import each file separately, or remove the lines above the headers"
            )
        if self._order:
            if len(cells) < len(self._order):
                raise InvalidRequest(f"the row has too few cells, and may be cut off. {NO_EVENT}")
            cells = [cells[at] for at in self._order] + cells[len(self._order) :]
            stripped = list(map(str.strip, cells))
        row = dict(zip(self._names, cells, strict=False))
        if len(cells) != len(self._names) or "" in row:
            row.pop("", None)
            row = dict(self._nameless(stripped)) | row
            if not any(map(str.strip, row.values())):
                return b""
            if missing := [name for name in self._names[len(cells) :] if name]:
                raise InvalidRequest(f"the row ends before {missing[0]!r}, and may be cut off. {NO_EVENT}")
        for name in row.keys() & self._wanted:
            row[name] = row[name].strip()
        naming = [row.get(name, "") for name in self._naming]
        if naming and not (all(naming) and _WORD.search("".join(naming))):
            raise InvalidRequest(
                f"the row lacks a name in {' or '.join(map(repr, self._naming))}. {NO_EVENT}"
            )
        if "data" not in row:
            return _encode(row)
        given = ((name, cell) for name, cell in row.items() if cell or name not in _OPTIONAL)
        return _encode({name: cell if name in self._wanted else _typed(name, cell) for name, cell in given})

    def _is_header(self, cells: list[str]) -> bool:
        """Whether the row has most of the header's names, also as its stream or type. Raises
        `InvalidRequest` if it may be a header with fewer of them: a survey's row, too, repeats the names of
        its ticked columns."""
        short = [cell.lower() for cell in cells if len(cell) <= self._name_length_max]
        if not (found := self._lower_names.intersection(short)):
            return False
        lower, first = [*map(str.lower, cells)], [*map(str.lower, self._header)]
        is_naming = any(lower[at] in found for at in self._naming_at if at < len(cells))
        if 2 * len(found) > len(self._lower_names) and (is_naming or found == self._lower_names):
            return True
        values = (cell for cell in lower[: len(first)] if cell not in first)
        if self._is_line_given or any(map(_NO_NAME.match, values)):
            return False
        if len(found) > 1 or any(cell == name != "" for cell, name in zip(lower, first, strict=False)):
            raise InvalidRequest(
                "the row has the name of a column, and may be the header of another file. If so, import"
                f" each file separately. If it is an event, pass --header-line {self._line}"
            )
        return False

    def _order_of(self, header: list[str]) -> list[int]:
        """The `_order` for a later header. Raises `InvalidRequest` if that has other columns."""
        first, later = [*map(str.lower, self._header)], [*map(str.lower, header)]
        is_distinct = len(self._lower_names) == len(first)  # or the names would not identify the columns
        if header == self._header or (later == first and len(self._lower_names) == sum(map(bool, first))):
            return []
        if not is_distinct or sorted(later) != sorted(first):
            raise InvalidRequest(
                "the row is a header that differs from the first: import each file separately"
            )
        return [*map(later.index, first)]

    def _nameless(self, cells: list[str]) -> Iterator[tuple[str, str]]:
        """The index without row numbers. Raises `InvalidRequest` for other values without a name."""
        for at, (cell, name, index) in enumerate(zip_longest(cells, self._names, self._index)):
            if name or not cell:
                continue
            if index and index not in self._has_data:
                self._has_data[index] = len(cell) >= 8 or not _NUMBER.fullmatch(cell)  # a date has 8 digits
                if not self._has_data[index]:
                    self._warn(
                        f"column {index!r} has row numbers, which are skipped unless an option names it"
                    )
            if index and self._has_data[index] and index not in self._names:
                yield index, cell
            elif not index or self._has_data[index] or not _NUMBER.fullmatch(cell):
                raise InvalidRequest(
                    f"column {at + 1} has the value {cell[:40]!r}, but no name in the header. Name it, or"
                    f" quote the cell that contains the delimiter. {NO_EVENT}"
                )


def _typed(name: str, cell: str) -> object:
    """A cell of a table with a column `data`: JSON in `data` and `metadata`, a number in `version`."""
    if name in ("data", "metadata") and _JSON_CELL.match(cell):
        check_json(cell.encode(), f"the cell in column {name!r}")
        # Outside strings, a line break is white space. Here it would shift the line numbers.
        return msgspec.Raw(re.sub("[\r\n]", " ", cell.strip()))
    return msgspec.Raw(cell) if name == "version" and _NUMBER.fullmatch(cell) else cell
