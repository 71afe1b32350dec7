"""Splits a text into the JSON objects that it lists, while the text arrives. Pure.

The objects follow each other (JSON lines, or the indented output of `jq`), or are the items of an array.
The splitter only finds where each ends. It hands an object on as soon as it sees a syntax error in it, and
the parser explains that error.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from enum import Enum, auto
from typing import NamedTuple

import msgspec

from allsource.cluster.protocol.handshake_frames import WireLimits
from allsource.storage.model.errors import InvalidRequest, TooLarge
from allsource.storage.model.printable import printable

GAP = re.compile(rb"(?:[ \t\r\n]++|\xef\xbb\xbf)*+")
"""White space, and the byte order marks that remain when files are concatenated."""
UNTIL_BRACKET = re.compile(rb'(?:[^"\[\]{}]++|"(?:[^"\\\n]++|\\.)*+")*+')
_BLANKS = re.compile(rb"[ \t]*+")
_AFTER_OBJECT = b"\r\n{[\xef"
DEPTH_MAX = 100_000
"""Deeper than any parser accepts."""
_EMPTY_ARRAYS_MAX = 200_000
"""The limit for consecutive empty arrays. The size limit alone would take a minute to end endless ones."""
_DELETION = b'{"deletion":{'
DELETION_BYTES_MAX = 256 << 20
"""The limit for a deletion line of an export. It lists all erased ranges of a stream, and many appends
apply it."""
_EXPORTED = re.compile(rb'\{"id":"[-0-9a-f]{36}","stream":"|\{"timer":\{')
"""Begins a line of an export that can have a layout, with which data takes up to twice its size."""

_skip = msgspec.json.Decoder(msgspec.Raw).decode


def text_bytes_max(limits: WireLimits) -> int:
    """The size limit of the text of one append, as for an HTTP body. It leaves room for base64 and keys."""
    return limits.append_bytes_max + limits.append_bytes_max // 2


class Place(NamedTuple):
    """Where an object begins."""

    line: int
    item: int = 0
    """Its number in an array, from 1; 0 outside an array."""

    def __str__(self) -> str:
        return f"line {self.line} (item {self.item})" if self.item else f"line {self.line}"


class Record(NamedTuple):
    """The text of one object, not yet validated."""

    text: bytes
    place: Place


class RecordTooLarge(TooLarge):
    """An object exceeds the size limit."""

    beginning = b""
    """What was read of it, if it is the first of the input."""


class _After(Enum):
    """What was read last in an array."""

    BRACKET = auto()
    ITEM = auto()
    COMMA = auto()


class Splitter:
    """Splits UTF-8 text into records of at most `bytes_max` bytes, except lines of an export. `line` is
    the line that it has reached, and `is_blank` says that it has seen only white space."""

    def __init__(self, bytes_max: int) -> None:
        self.line = 1
        self.is_blank = True
        self._bytes_max = bytes_max
        self._array: _After | None = None
        self._item = 0
        self._has_record = False
        self._gap = 0
        """The size of the white space since the last record."""
        self._empty_arrays = 0
        """The number of empty arrays since the last record."""
        self._tried_line = 0
        self._rest = b""
        """The beginning of a record, of which `_scanned` bytes lead to the nesting level `_depth`."""
        self._scanned = self._depth = 0

    def feed(self, block: bytes, *, last: bool = False) -> Iterator[Record]:
        """Yield the records that this block completes. Raises `InvalidRequest` with the line."""
        text, at = self._rest + block, 0
        while (at := self._skip_gap(text, at)) < len(text):
            self.is_blank = False
            if self._take_punctuation(text[at : at + 1]):
                at += 1
                continue
            place = Place(self.line, self._item + 1 if self._array else 0)
            end = self._end_of_record(text, at, place, last=last)
            if (end or len(text)) - at > self._bytes_max:
                self._check_large(text, at, end or len(text), place)
            if not end and last:
                raise InvalidRequest(f"{place}: the input is cut off, or this object lacks its end")
            if not end:
                break
            yield Record(text[at:end], place)
            self.line += text.count(b"\n", at, end)
            self._scanned = self._depth = self._gap = self._empty_arrays = 0
            self._item, self._has_record = place.item, True
            self._array = self._array and _After.ITEM
            at = end
        self._rest = text[at:]
        if last and self._array:
            raise InvalidRequest(f"line {self.line}: the input is cut off: the array lacks its closing ]")

    def can_skip(self, lines: bytes) -> bool:
        """Whether these lines, which each hold one object, would be records if they were fed next."""
        return not self._rest and self._array is None and len(lines) <= self._bytes_max

    def skip(self, count: int) -> None:
        """Pass over `count` such lines, which the caller has parsed."""
        self.line, self._gap, self._empty_arrays = self.line + count, 0, 0

    def _skip_gap(self, text: bytes, at: int) -> int:
        end = end_of(GAP, text, at)
        self.line += text.count(b"\n", at, end)
        self._gap += end - at
        if self._gap > self._bytes_max:
            raise self._too_large(f"line {self.line}: the white space is too large: it has")
        return end

    def _take_punctuation(self, byte: bytes) -> bool:
        """Whether the byte opens, continues or closes an array of records."""
        if self._array is None:
            if byte != b"[":
                return False
            self._array, self._item = _After.BRACKET, 0
        elif byte == b"]":
            if self._array is _After.COMMA:
                raise InvalidRequest(f"line {self.line}: JSON allows no comma after an array's last item")
            self._empty_arrays += self._array is _After.BRACKET
            if self._empty_arrays > _EMPTY_ARRAYS_MAX:
                raise InvalidRequest(
                    f"line {self.line}: the input has more than {_EMPTY_ARRAYS_MAX:,} empty arrays in a row"
                )
            self._array = None
        elif self._array is _After.ITEM:
            if byte != b",":
                raise InvalidRequest(f"line {self.line}: expected a comma or ] after item {self._item}")
            self._array = _After.COMMA
        else:
            return False
        return True

    def _end_of_record(self, text: bytes, start: int, place: Place, *, last: bool) -> int:
        """The offset after the record; 0 if more text is needed."""
        if not text.startswith(b"{", start):
            if last or self._array or text.find(b"\n", start) >= 0:
                raise _not_an_object(text[start : start + 60], place)
            return 0
        if self._tried_line != self.line:  # usually the record is the rest of its line
            self._tried_line = self.line
            line = text[start : _end_of_line(text, start)].rstrip(b", \t\r" if self._array else b" \t\r")
            if text.find(b"\n", start) >= 0 and _is_object(line):
                return start + len(line)
        return self._scan(text, start, last=last)

    def _scan(self, text: bytes, start: int, *, last: bool) -> int:
        """Like `_end_of_record`, by counting the brackets outside strings."""
        at, depth = start + max(self._scanned, 1), max(self._depth, 1)
        while (stop := end_of(UNTIL_BRACKET, text, at)) < len(text):
            if text[stop] in b"[{":
                before = text[at - 1 : stop].rstrip()
                if before[-1] not in b"[,:" or depth > DEPTH_MAX:
                    is_next_record = b"\n" in text[at - 1 + len(before) : stop]
                    return at - 1 + len(before) if is_next_record else _end_of_line(text, stop)
                depth += 1
            elif text[stop] not in b"]}":  # a string without its closing quote
                if text.find(b"\n", stop) >= 0:
                    return _end_of_line(text, stop)
                break
            elif depth > 1:
                depth -= 1
            elif self._array:
                return stop + 1
            elif (following := end_of(_BLANKS, text, stop + 1)) < len(text):
                return stop + 1 if text[following] in _AFTER_OBJECT else _end_of_line(text, stop)
            elif last:
                return stop + 1
            else:
                break
            at = stop + 1
        self._scanned, self._depth = at - start, depth
        return 0

    def _check_large(self, text: bytes, start: int, end: int, place: Place) -> None:
        """Raise `TooLarge` for a record above `bytes_max`, unless it is a line of an export within its
        own limit."""
        if end - start <= 2 * self._bytes_max and _EXPORTED.match(text, start):
            return
        if not text.startswith(_DELETION, start):
            error = self._too_large(f"{place} is too large: it has")
            error.beginning = b"" if self._has_record else text[start:end]
            raise error
        if end - start > DELETION_BYTES_MAX:
            message = f"{place} is too large: a deletion can have at most {DELETION_BYTES_MAX:,} bytes"
            raise TooLarge(message, limit=DELETION_BYTES_MAX)

    def _too_large(self, what: str) -> RecordTooLarge:
        return RecordTooLarge(
            f"{what} more than {self._bytes_max:,} bytes, which no append can hold"
            " (limits.append_bytes_max)",
            limit=self._bytes_max,
        )


def end_of(pattern: re.Pattern[bytes], text: bytes, at: int) -> int:
    match = pattern.match(text, at)
    assert match is not None
    return match.end()


def _end_of_line(text: bytes, at: int) -> int:
    end = text.find(b"\n", at)
    return len(text) if end < 0 else end


def _is_object(text: bytes) -> bool:
    if not text.endswith(b"}"):
        return False
    try:
        _skip(text)
    except (msgspec.DecodeError, RecursionError):
        return False
    return True


def _not_an_object(beginning: bytes, place: Place) -> InvalidRequest:
    excerpt = printable(beginning.splitlines()[0].decode(errors="replace"))
    return InvalidRequest(f"{place} is not a JSON object: {excerpt}")
