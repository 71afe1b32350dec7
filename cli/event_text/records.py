"""Splits a text into the JSON objects that it lists, while the text arrives. Pure.

The objects follow each other (JSON lines, or the indented output of `jq`), or are the items of an array,
which may be under a key. msgspec validates each object and finds its end, without building its values.
This module reads only the punctuation between the objects, so an array can be larger than the memory.
"""

import json
import re
from collections.abc import Callable, Generator, Iterator
from typing import NamedTuple, Protocol

import msgspec

from allsource.cluster.protocol.handshake_frames import WireLimits
from allsource.node.http import rawjson
from allsource.storage.model.errors import InvalidRequest, TooLarge
from allsource.storage.model.packing import new_tuple
from allsource.storage.model.printable import printable

_GAP = re.compile(rb"(?:[ \t\r\n]++|\xef\xbb\xbf)*+")
"""White space, and the byte order marks that remain when files are concatenated."""
_UNFINISHED_GAP = (b"", b"\xef", b"\xef\xbb")
_STRAY = re.compile(rb"[ \t]*+[^\r\n{\[\xef]")
"""Text after an object that begins no other, as after a surplus closing brace."""
_DEPTH_MAX = 20
"""How many arrays and objects in each other the splitter enters, besides those of the path."""
_DELETION = b'{"deletion":{'
DELETION_BYTES_MAX = 256 << 20
"""The limit for a deletion line of an export. It lists all erased ranges of a stream, and many appends
apply it."""
_EXPORTED = re.compile(rb'\{"id":"[-0-9a-f]{36}","stream":"|\{"timer":\{')
"""Begins a line of an export that can have a layout, with which data takes up to twice its size."""

_validate = msgspec.json.Decoder(msgspec.Raw).decode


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
    """The text of one object."""

    text: bytes
    place: Place
    members: dict[str, bytes] | None = None
    """What `rawjson.members` returns for the text, if the splitter knows that. Use `fields_of`."""


class Surroundings(Protocol):
    """Sees the objects around the arrays of records, and may change or delay the records."""

    def enter(self, prefix: str) -> None:
        """An object begins, whose keys have this prefix in the document."""

    def add_member(self, key: str, raw: bytes) -> bool:
        """The object has this key besides that of the path. Returns whether the value is used."""

    def add_record(self, record: Record) -> None: ...

    def leave(self) -> None: ...

    def ready(self) -> Iterator[Record]:
        """Remove and yield the records that need no more of the document."""


class Under(NamedTuple):
    """Where each document has its array of records."""

    path: str
    surroundings: Surroundings


type _Step[T] = Generator[Record | None, None, T]
"""A part of the splitter. It yields records, and None when it needs more text."""


class Splitter:
    """Splits UTF-8 text into records of at most `bytes_max` bytes, except lines of an export. With `under`,
    the records are the items of an array in each document. `line` is the line that the
    splitter has reached, and `is_blank` says that it has seen only white space."""

    def __init__(
        self, bytes_max: int, under: Under | None = None, warn: Callable[[str], object] = lambda _: None
    ) -> None:
        self.line, self.is_blank = 1, True
        self._bytes_max, self._under, self._warn = bytes_max, under, warn
        self._text, self._view, self._at = b"", memoryview(b""), 0
        self._arrived: list[bytes] = []
        self._awaited = 0
        """How many bytes must arrive before an unfinished value is parsed again, unless a line ends."""
        self._has_ended = self._is_in_document = self._has_warned = False
        self._steps = self._documents()

    def feed(self, block: bytes, *, last: bool = False) -> Iterator[Record]:
        """Yield the records that this block completes. Raises `InvalidRequest` with the line."""
        self._arrived.append(block)
        self._awaited -= len(block)
        if self._awaited <= 0 or last or b"\n" in block:
            self._text = b"".join([self._text[self._at :], *self._arrived])
            self._view = memoryview(self._text)
            self._arrived, self._at, self._awaited, self._has_ended = [], 0, 0, last
            yield from iter(self._steps.__next__, None)

    def can_skip(self, lines: bytes) -> bool:
        """Whether these lines, which each hold one object, would be records if they were fed next."""
        return not self._is_in_document and self._under is None and len(lines) <= self._bytes_max

    def skip(self, count: int) -> None:
        """Pass over `count` such lines, which the caller has parsed."""
        self.line += count

    def _documents(self) -> _Step[None]:
        while byte := (yield from self._peek()):
            self.is_blank, self._is_in_document = False, True
            if self._under is not None:
                yield from self._search(self._under, self._under.path)
            elif byte == b"[":
                yield from self._each(b"]", self._record)
            elif not (yield from self._lines()):
                yield from self._record(0)
            self._is_in_document = False

    def _lines(self) -> _Step[bool]:
        """Pass over the next lines while each is one valid object, whose end then needs no search. Returns
        whether there was such a line."""
        first = self.line
        if self._at and not self._text.startswith(b"\n", self._at - 1):
            return False  # or each of many objects in one line would examine the rest of that line
        while self._text.startswith(b"{", at := self._at):
            if not 0 < (end := self._text.find(b"\n", at)) < at + self._bytes_max:
                break
            text = self._text[at:end].rstrip(b" \t\r")
            try:
                members = rawjson.members(text)
            except InvalidRequest:
                break
            place = new_tuple(Place, (self.line, 0))
            self._at, self.line = end + 1, self.line + 1
            yield new_tuple(Record, (text, place, members))
        return self.line > first

    def _record(self, item: int) -> _Step[None]:
        place = Place(self.line, item)
        if not self._text.startswith(b"{", self._at):
            raise InvalidRequest(f"{place} is not a JSON object: {self._excerpt()}")
        text = yield from self._value(place)
        if not item and _STRAY.match(self._text, self._at):
            raise InvalidRequest(f"{place} has text after the end of its object: {self._excerpt()}")
        if self._under is None:
            yield Record(text, place)
        else:
            self._under.surroundings.add_record(Record(text, place))
            yield from self._under.surroundings.ready()

    def _search(self, under: Under, path: str, array_depth: int = 0) -> _Step[None]:
        """Read an object that has the rest of the path, or an array of such objects."""
        others, is_found = list[str](), False

        def member(_: int) -> _Step[None]:
            nonlocal is_found
            key = yield from self._key()
            if key != path and not path.startswith(f"{key}."):
                if not (yield from self._other_member(under.surroundings, key)):
                    others[20:] = [repr(key[:40])]
                return
            is_found = True
            if key != path:
                yield from self._search(under, path[len(key) + 1 :])
            elif self._text.startswith(b"[", self._at):
                yield from self._each(b"]", self._record)
            elif (yield from self._value(Place(self.line))) != b"null":  # Go writes an empty list as null
                raise self._error(f"--events needs an array, but {under.path!r} is none")

        if self._text.startswith(b"[", self._at) and array_depth < _DEPTH_MAX:
            yield from self._each(b"]", lambda _: self._search(under, path, array_depth + 1))
            return
        if self._text.startswith(b"{", self._at):
            under.surroundings.enter(under.path.removesuffix(path))
            yield from self._each(b"}", member)
            under.surroundings.leave()
        if not is_found:
            has = f", not the keys [{', '.join(others)}]" if others else ""
            raise self._error(f"--events needs an object with the key {path!r}{has}")
        yield from under.surroundings.ready()
        if others and not self._has_warned:
            self._has_warned = True
            self._warn(f"only {under.path!r} is imported, without keys such as {', '.join(others)}")

    def _key(self) -> _Step[str]:
        """Pass over a key and its colon."""
        if not self._text.startswith(b'"', self._at):
            raise self._error(f"expected a key in quotation marks, not {self._excerpt()}")
        key: str = json.loads((yield from self._value(Place(self.line))).decode(errors="replace"))
        yield from self._punctuation(b":", "a colon")
        return key

    def _other_member(self, surroundings: Surroundings, key: str) -> _Step[bool]:
        """Pass over the value of a key that is not on the path, and return whether it is used."""
        raw = yield from self._other_value()
        try:
            return surroundings.add_member(key, raw)
        except InvalidRequest as error:
            raise self._error(error.message) from None

    def _other_value(self, depth: int = 0) -> _Step[bytes]:
        """Like `_value`, but an array or an object can have any size. A large one is returned as empty."""

        def part(_: int) -> _Step[None]:
            if closing == b"}":
                yield from self._key()
            yield from self._other_value(depth + 1)

        closing = {b"[": b"]", b"{": b"}"}.get(self._text[self._at : self._at + 1])
        try:
            return (yield from self._value(Place(self.line)))
        except TooLarge:
            if closing is None or depth >= _DEPTH_MAX:
                raise
        yield from self._each(closing, part)
        return b""

    def _each(self, closing: bytes, read: Callable[[int], _Step[None]]) -> _Step[None]:
        """Pass over an array or an object, and let `read` take each of its parts, numbered from 1."""
        self._at, number = self._at + 1, 0
        while (byte := (yield from self._peek())) != closing:
            if number:
                yield from self._punctuation(b",", f"a comma or {closing.decode()} after item {number}")
            elif not byte:
                raise self._error("the input is cut off")
            yield from read(number := number + 1)
        self._at += 1

    def _punctuation(self, mark: bytes, expected: str) -> _Step[None]:
        """Pass over a comma or a colon, up to the value that must follow."""
        if (byte := (yield from self._peek())) and byte != mark:
            raise self._error(f"expected {expected}, not {self._excerpt()}")
        self._at += len(byte)
        if not (yield from self._peek()):
            raise self._error("the input is cut off")

    def _peek(self) -> _Step[bytes]:
        """Pass over white space, and return the next byte; empty at the end of the input."""
        size = 0
        while True:
            start, self._at = self._at, _GAP.match(self._text, self._at).end()  # type: ignore[union-attr]
            self.line += self._text.count(b"\n", start, self._at)
            if self._has_ended or self._text[self._at : self._at + 3] not in _UNFINISHED_GAP:
                return self._text[self._at : self._at + 1]
            if (size := size + self._at - start) > self._bytes_max:
                raise self._too_large(f"line {self.line}: the white space", "")
            yield None

    def _value(self, place: Place) -> _Step[bytes]:
        """Pass over one JSON value, and return its text."""
        while True:
            size = self._size_of_value(place)
            if (size or len(self._text) - self._at) > self._bytes_max:
                self._check_large(size or len(self._text) - self._at, place)
            if size:
                text = self._text[self._at : self._at + size].rstrip()
                self.line += text.count(b"\n")
                self._at += len(text)
                return text
            if self._has_ended:
                raise InvalidRequest(f"{place}: the input is cut off, or this value lacks its end")
            self._awaited = len(self._text) - self._at  # doubling keeps the work linear
            yield None

    def _size_of_value(self, place: Place) -> int:
        """The size of the next value with the white space after it; 0 if more text is needed."""
        rest = self._view[self._at :]
        try:
            # What follows may continue a number, or be stray text.
            return len(rest) if len(_validate(rest)) < len(rest) or self._has_ended else 0
        except RecursionError:
            raise InvalidRequest(f"{place}: the JSON value is nested too deeply") from None
        except msgspec.DecodeError as error:
            # Only the message has the offset. Without one, it says that the text is truncated.
            reason, _, byte = str(error).removeprefix("JSON is malformed: ").partition(" (byte ")
        offset = int(byte[:-1]) if byte else len(rest)
        if reason == "trailing characters":
            return offset - 1
        if self._view.obj is self._text:
            # JSON allows unpaired surrogates, but msgspec does not, so it now sees other escapes for them.
            masked = self._text[self._at :].replace(b"\\ud", b"\\u0").replace(b"\\uD", b"\\u0")
            self._view = memoryview(bytearray(self._at) + masked)
            return self._size_of_value(place)
        if offset >= len(rest):
            return 0
        at = self._at + offset
        start = max(self._at, at - 20, self._text.rfind(b"\n", 0, at) + 1)
        line, near = place.line + self._text.count(b"\n", self._at, at), _shown(self._text[start : at + 20])
        raise InvalidRequest(f"{place} is not JSON: {reason} in line {line}, near: {near}")

    def _check_large(self, size: int, place: Place) -> None:
        """Raise `TooLarge` for a value above `bytes_max`, unless it is a line of an export within its own
        limit."""
        if self._text.startswith(_DELETION, self._at):
            if size > DELETION_BYTES_MAX:
                message = f"{place} is too large: a deletion can have at most {DELETION_BYTES_MAX:,} bytes"
                raise TooLarge(message, limit=DELETION_BYTES_MAX)
        elif size > 2 * self._bytes_max or not _EXPORTED.match(self._text, self._at):
            advice = "" if self._under else ". If it has an array of events, name its key with --events"
            raise self._too_large(str(place), advice)

    def _too_large(self, what: str, advice: str) -> TooLarge:
        return TooLarge(
            f"{what} is too large: it has more than {self._bytes_max:,} bytes, which no append can hold"
            f" (limits.append_bytes_max){advice}",
            limit=self._bytes_max,
        )

    def _error(self, message: str) -> InvalidRequest:
        return InvalidRequest(f"line {self.line}: {message}")

    def _excerpt(self) -> str:
        return _shown(self._text[self._at : self._at + 60])


def _shown(text: bytes) -> str:
    return printable(text.splitlines()[0].decode(errors="replace"))
