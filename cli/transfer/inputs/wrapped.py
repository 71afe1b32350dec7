"""Finds the events in JSON that has them under a key, such as `{"events": [...]}`. Pure.

The text is filtered while it arrives, so a document can exceed the memory. The arrays pass unchanged. Of
the text around them only the line breaks remain, so errors name the right line.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice

from allsource.cli.event_text.event_fields import Fields
from allsource.cli.event_text.records import DEPTH_MAX, GAP, UNTIL_BRACKET, end_of
from allsource.node.http import rawjson
from allsource.storage.model.errors import InvalidRequest

_IN_STRING = re.compile(rb'(?:[^"\\\n]++|\\.)*+')
_WORD = re.compile(rb'[^\s,:"\[\]{}]*+')
_TOKEN = re.compile(rb'(?P<string>"(?:[^"\\\n]++|\\.)*+")(?P<colon>\s*+:)?|[\[\]{}]')
"""A bracket, or a string. The string is a key if a colon follows."""
_EMPTY_ARRAY = re.compile(rb"\[\s*+\]")
_KEY_BYTES_MAX = 1 << 16
_ARRAYS_MAX = 20
"""How many arrays may enclose the events, and how deep they are searched."""
_CUT_OFF = "the input is cut off"


class _Text:
    """A position in a text that arrives in blocks."""

    def __init__(self, blocks: Iterator[bytes]) -> None:
        self._blocks = filter(None, blocks)
        self._text, self._at = b"", 0

    def peek(self) -> bytes:
        """The next byte; empty at the end."""
        if self._at == len(self._text):
            self._read_block()
        return self._text[self._at : self._at + 1]

    def take(self, byte: bytes) -> bool:
        """Consume the next byte if it is this one, and return whether it was."""
        found = self.peek() == byte
        self._at += found
        return found

    def gap(self) -> Iterator[bytes]:
        """Consume white space and byte order marks, and yield their line breaks."""
        while True:
            yield _line_breaks(self._consume(end_of(GAP, self._text, self._at)))
            # Read on only if the block ends here, or within a byte order mark.
            if self._text[self._at : self._at + 3] not in (b"", b"\xef", b"\xef\xbb"):
                return
            if not self._read_block():
                return

    def value(self) -> Iterator[bytes]:
        """Consume a value, and yield its text. Only its strings and the number of its brackets are
        checked."""
        if self.peek() in (b'"', b"[", b"{"):
            yield from self._enclosed()
            return
        if end_of(_WORD, self._text, self._at) == self._at:
            raise self.expected("a value")
        while self.peek() and (word := self._consume(end_of(_WORD, self._text, self._at))):
            yield word

    def expected(self, what: str) -> InvalidRequest:
        return InvalidRequest(f"the JSON is not valid: expected {what}" if self.peek() else _CUT_OFF)

    def _enclosed(self) -> Iterator[bytes]:
        """Consume a string, an array or an object, and yield its text in pieces."""
        in_string = self.peek() == b'"'
        at, depth = self._at + 1, (0 if in_string else 1)
        while depth or in_string:
            # `end_of` returns the offset at which the pattern's match ends.
            at = end_of(_IN_STRING if in_string else UNTIL_BRACKET, self._text, at)
            byte = self._text[at : at + 1]
            # The block ends here, or within an escape sequence.
            if not byte or (byte == b"\\" and at + 1 == len(self._text)):
                yield self._consume(at)
                if not self._read_block():
                    raise InvalidRequest(_CUT_OFF)
                at = 0
                continue
            if byte == b'"':
                in_string = not in_string
            elif in_string:
                yield self._consume(at)
                raise InvalidRequest("the JSON is not valid: a string lacks its closing quotation mark")
            else:
                depth += 1 if byte in b"[{" else -1
                if depth > 2 * DEPTH_MAX:  # the splitter reports an event's own depth first
                    yield self._consume(at)
                    raise InvalidRequest("the JSON value is nested too deeply")
            at += 1
        yield self._consume(at)

    def _consume(self, end: int) -> bytes:
        consumed, self._at = self._text[self._at : end], end
        return consumed

    def _read_block(self) -> bool:
        block = next(self._blocks, b"")
        self._text, self._at = self._text[self._at :] + block, 0
        return bool(block)


def _line_breaks(text: bytes) -> bytes:
    return b"\n" * text.count(b"\n")


def arrays_under(path: str, blocks: Iterator[bytes], warn: Callable[[str], object]) -> Iterator[bytes]:
    """Yield the array at `path` of each document. Dots lead into nested objects, and through each item of
    an array. At a fault, yields the text before it, and then raises `InvalidRequest`."""
    return filter(None, _Documents(_Text(blocks), path, warn).arrays())


class _Documents:
    """A streaming parser. Its generators consume input, and yield the text to keep: the arrays at `path`,
    and line breaks."""

    def __init__(self, text: _Text, path: str, warn: Callable[[str], object]) -> None:
        self._text, self._path, self._warn = text, path, warn
        self._has_warned = False

    def arrays(self) -> Iterator[bytes]:
        yield from self._text.gap()
        while self._text.peek():
            yield from self._search(self._path, array_depth=0)
            yield from self._text.gap()

    def _search(self, path: str, array_depth: int) -> Iterator[bytes]:
        """Consume an object that has the rest of the path, or an array of such objects."""
        if self._text.take(b"{"):
            yield from self._members(path, array_depth)
        elif array_depth < _ARRAYS_MAX and self._text.take(b"["):
            yield from self._text.gap()
            if self._text.take(b"]"):
                yield b"[]"
                return
            while True:
                yield from self._search(path, array_depth + 1)
                yield from self._text.gap()
                if self._ends_with(b"]"):
                    return
                yield from self._text.gap()
        elif self._text.peek():
            raise InvalidRequest(f"--events needs a JSON object with the key {path!r} here")
        else:
            raise InvalidRequest(_CUT_OFF)

    def _members(self, path: str, array_depth: int) -> Iterator[bytes]:
        """Consume an object after its opening brace, and descend into the key with which `path` begins."""
        text, others, is_found = self._text, list[str](), False
        yield from text.gap()
        has_ended = text.take(b"}")
        while not has_ended:
            yield from text.gap()
            key = self._key()
            yield from text.gap()
            if not text.take(b":"):
                raise text.expected("a colon")
            yield from text.gap()
            if key == path or path.startswith(f"{key}."):
                is_found = True
                yield from (
                    self._events() if key == path else self._search(path[len(key) + 1 :], array_depth)
                )
            else:
                others = [*others, repr(key[:40])][:20]
                yield from map(_line_breaks, text.value())
            yield from text.gap()
            has_ended = self._ends_with(b"}")
        if not is_found:
            raise InvalidRequest(
                f"the object that ends here lacks the key {path!r} of --events. Its keys are"
                f" {', '.join(others) or 'missing'}"
            )
        if others and not self._has_warned:
            self._has_warned = True
            self._warn(f"only {self._path!r} is imported, and no other key, such as {', '.join(others)}")

    def _events(self) -> Iterator[bytes]:
        if self._text.peek() == b"[":
            yield from self._text.value()
        elif self._text.peek() == b"n" and b"".join(islice(self._text.value(), 5)) == b"null":
            yield b"[]"  # Go writes an empty list as null
        else:
            raise InvalidRequest(f"--events needs an array, but {self._path!r} is none")

    def _key(self) -> str:
        if self._text.peek() != b'"':
            raise self._text.expected("a key")
        raw = b""
        for piece in self._text.value():
            if len(raw := raw + piece) > _KEY_BYTES_MAX:
                raise InvalidRequest(f"a key has more than {_KEY_BYTES_MAX:,} bytes")
        try:
            return str(json.loads(raw.decode()))
        except ValueError as error:
            raise InvalidRequest(f"a key is not valid JSON in UTF-8: {error}") from None

    def _ends_with(self, bracket: bytes) -> bool:
        """Consume the closing bracket or a comma, and return whether it was the bracket."""
        if self._text.take(bracket):
            return True
        if not self._text.take(b","):
            raise self._text.expected(f"a comma or {bracket.decode()}")
        return False


def first_items(text: bytes) -> dict[str, Fields]:
    """By path, the first object of each array, from which an error suggests `--events`. For example,
    `{"a": {"b": [X, Y]}, "c": []}` gives `{"a.b": X, "c": {}}`. The text may be cut off."""
    found: dict[str, Fields] = {}
    opened: list[tuple[bytes, int, tuple[bytes, ...]]] = []
    """For each open bracket: the bracket, its offset, and the keys that lead to it."""
    seen: set[tuple[bytes, ...]] = set()
    key = b'""'
    for token in _TOKEN.finditer(text):
        if token["string"]:
            key = token["string"] if token["colon"] else key
        elif token[0] in b"[{":
            outer, _, keys = opened[-1] if opened else (b"", 0, ())
            opened.append((token[0], token.start(), (*keys, key)[:_ARRAYS_MAX] if outer == b"{" else keys))
        elif len(opened) > 1:
            bracket, start, keys = opened.pop()
            outer, _, _ = opened[-1]
            if keys in seen or len(keys) >= _ARRAYS_MAX:
                continue
            if outer == b"[" and bracket == b"{":
                seen.add(keys)
                with suppress(InvalidRequest, ValueError):
                    found[".".join(map(json.loads, keys))] = rawjson.members(text[start : token.end()])
            elif _EMPTY_ARRAY.match(text, start):
                with suppress(ValueError):
                    found[".".join(map(json.loads, keys))] = {}
    return found
