"""The JSON rule of HTTP bodies, `allsource append` and `allsource import` (docs/reference/json.md). It
keeps event data exactly as written.

A parser that builds values would change `123456789012345678901234567890.1234`, `1e999`, key order, white
space and `"\\ud800"`. It would also build a million objects from three megabytes of `[]`. So msgspec
decodes a body by its shape: the API's own objects and lists become structs, and everything else is
validated and kept as bytes (`Raw`).

This module adds two things that msgspec lacks:

* **Duplicate keys** in the API's objects are rejected, because parsers disagree on which one wins (RFC 8259
  §4). `_Walk` scans the text a second time alongside the structs and expects each value at a known offset.
  Two complete JSON values that start at the same offset and end before a comma or bracket are identical. So
  the walk either stays in step and sees every key, or finds that a later value replaced an earlier one.
  `_has_all_members` proves more cheaply that there is no duplicate, but cannot locate one.
* **Lone surrogates** (`"\\ud800"`) are legal in JSON strings (§8.2), but msgspec rejects them. A rejected
  text with such escapes is decoded again with each replaced by `\\u0061`, which has the same length. The
  stored bytes come from the original text.

No input costs more than a few nanoseconds per byte.
"""

import json
import re
import threading
from codecs import BOM_UTF8
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Any

import msgspec

from allsource.storage.model.errors import InvalidRequest, TooLarge
from allsource.storage.model.events import too_many_events
from allsource.storage.model.json_text import check_utf8, limit_depth

DEPTH_HEADROOM = 300
"""Input must leave this many levels of recursion unused, so that every path can output it again."""

SURROGATES_MAX = 10_000
"""The limit on surrogate escapes in a text that has a lone one. Each takes a microsecond."""

OPEN_KEYS_MAX = 100

OPTIONS_MAX = 2048
"""The most `Option` objects in a body. The limits of an append are lower."""

WHITE_SPACE = b" \t\r\n"

_OTHER = object()
_MESSAGE_MAX = 300
_NOT_OPENING = bytes(set(range(256)).difference(b"[{"))
_WS = rb"[ \t\n\r]*"
_KEY = rb'"((?:[^"\\]++|\\.)*+)"' + _WS + rb":" + _WS
_OBJECT = re.compile(rb"\{" + _WS + rb"(?:" + _KEY + rb"|\})")
_NEXT_KEY = re.compile(_WS + rb"(?:," + _WS + _KEY + rb"|\})")
_LIST = re.compile(rb"\[" + _WS + rb"\]?")
_ITEM = re.compile(_WS + rb"," + _WS)
_LAST_ITEM = re.compile(_WS + rb"\]")
_SURROGATE = re.compile(rb"\\u[dD][89a-fA-F][0-9a-fA-F]{2}")
_SCALAR = re.compile(rb'"(?:[^"\\]++|\\.)*+"|[^"\[{,}\]\s]++')
_PLACE = re.compile(r"^(.*) - at `\$\.?(.*)`$", re.DOTALL)

_skip = msgspec.json.Decoder(msgspec.Raw).decode
_members = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_encode = msgspec.json.Encoder().encode


class _ItemBudget(threading.local):
    """How many more items the current thread's decoding may create."""

    left = 0
    limit = 0
    options_left = 0

    def refill(self) -> None:
        self.left, self.options_left = self.limit, OPTIONS_MAX


_item_budget = _ItemBudget()


class Item(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """An object in one of the API's lists. Items are counted as they are created, because msgspec checks a
    list's length only afterwards, and twelve megabytes can hold 600,000 small ones."""

    def __post_init__(self) -> None:
        _item_budget.left -= 1
        if _item_budget.left < 0:
            raise too_many_events(_item_budget.limit, _item_budget.limit + 1)


class Option(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """Like an `Item`, for the objects that do not count as events."""

    def __post_init__(self) -> None:
        _item_budget.options_left -= 1
        if _item_budget.options_left < 0:
            raise TooLarge(
                "the body has too many timers or query items; split the append", limit=OPTIONS_MAX
            )


class OpenItem(Item, forbid_unknown_fields=False):
    """An `Item` that may have other keys too, up to `OPEN_KEYS_MAX`, but no lists or objects in them."""


def value_in(text: bytes) -> bytes:
    """The bytes to store for a text that is one JSON value. Raises `InvalidRequest`."""
    value = text.removeprefix(BOM_UTF8).strip(WHITE_SPACE)
    check_json(value)
    return value


def members(text: bytes) -> dict[str, bytes]:
    """The members of a JSON object in UTF-8, each value as written. Raises `InvalidRequest`, also for a
    duplicate key. Unlike `decode`, it takes any number of keys, and leaves `check_depth` to the caller."""
    check_utf8(text)
    try:
        values, plain = _decode(text, _members)
    except RecursionError as error:
        raise InvalidRequest("the JSON value is nested too deeply") from error
    except msgspec.DecodeError as error:
        raise InvalidRequest(f"not valid JSON: {error}") from error
    if plain is text and _has_all_members(values, text):
        return {name: bytes(value) for name, value in values.items()}
    written: dict[str, bytes] = {}
    match = _OBJECT.match(plain, plain.index(b"{"))
    assert match is not None
    while (key := match[1]) is not None:
        name, start = _name(key), match.end()
        end = start + len(values[name])
        following = _NEXT_KEY.match(plain, end)
        if name in written or following is None or plain[start:end] != bytes(values[name]):
            raise _twice(name or '""')
        written[name], match = text[start:end], following
    return written


def _has_all_members(decoded: Any, text: bytes) -> bool:
    """Whether structs or a dictionary hold every member of the text from which they were decoded.

    Each value is `Raw`, so encoding them reproduces the text without its white space, the escapes of its
    keys, and the members that were dropped. Of those, only a member has a colon, unless a key escapes one.
    """
    again = _encode(decoded)
    if len(again) == len(text):
        return True
    has_colon_in_key = type(decoded) is dict and ":" in "".join(decoded)
    return not has_colon_in_key and again.count(b":") == text.count(b":")


def decode(text: bytes, shape: type[msgspec.Struct], items_max: int) -> dict[str, Any]:
    """Decode an object by `shape`: structs become dictionaries, lists stay lists, and each `Raw` becomes
    bytes. Raises `InvalidRequest` with the location, or `TooLarge` for more than `items_max` `Item`s."""
    return Decoded(text, shape, items_max).fields()


class Decoded:
    """The first half of `decode`: the structs, before the search for duplicate keys."""

    def __init__(self, text: bytes, shape: type[msgspec.Struct], items_max: int) -> None:
        self._text = text.removeprefix(BOM_UTF8)
        self.struct, self._plain = _shaped(self._text, shape, items_max)

    def is_exact(self) -> bool:
        """Whether the structs hold every member of the text as written."""
        return self._plain is self._text and _has_all_members(self.struct, self._text)

    def fields(self) -> dict[str, Any]:
        """The result of `decode`."""
        return _Walk(self._text, self._plain).tree(self.struct)


def decode_each(text: bytes, shape: type[Item], items_max: int) -> Iterator[dict[str, Any]]:
    """Decode a list and yield its objects as `decode` would return them, so that only one dictionary exists
    at a time."""
    text = text.removeprefix(BOM_UTF8)
    items, plain = _shaped(text, list[shape], items_max)  # type: ignore[valid-type]
    return _Walk(text, plain).items(items)


def _shaped(text: bytes, shape: Any, items_max: int) -> tuple[Any, bytes]:
    """The decoded value, and the text that msgspec was given."""
    check_utf8(text)
    try:
        _item_budget.limit = items_max
        return _decode(text, _decoder(shape))
    except RecursionError as error:
        raise InvalidRequest("the JSON body is nested too deeply") from error
    except msgspec.ValidationError as error:
        raise InvalidRequest(_placed(str(error)[:_MESSAGE_MAX])) from error
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise InvalidRequest(f"the body is not valid JSON: {error}") from error


def check_json(text: bytes) -> None:
    """Raise `InvalidRequest` unless the bytes are one JSON value, and no deeper than `DEPTH_HEADROOM`
    allows."""
    check_utf8(text)
    try:
        _decode(text, _skip)
        check_depth(text)
    except RecursionError as error:
        raise InvalidRequest("the JSON value is nested too deeply") from error
    except msgspec.DecodeError as error:
        raise InvalidRequest(f"not valid JSON: {error}") from error


def check_depth(value: bytes) -> None:
    """Raise `RecursionError` if a value that is JSON leaves less than `DEPTH_HEADROOM` levels, or is deeper
    than `json_text.DEPTH_MAX`."""
    if may_be_deep(value):
        _decode(b"[" * DEPTH_HEADROOM + value + b"]" * DEPTH_HEADROOM, _skip)
        limit_depth(value)


def may_be_deep(value: bytes) -> bool:
    """Whether a value has so many brackets that `check_depth` must measure it."""
    return len(value) > DEPTH_HEADROOM and len(value.translate(None, _NOT_OPENING)) > DEPTH_HEADROOM


@lru_cache(maxsize=8)
def _decoder(shape: Any) -> Any:
    return msgspec.json.Decoder(shape).decode


def _decode(text: bytes, decoder: Any) -> tuple[Any, bytes]:
    """The decoded value, and the text that the decoder was given."""
    try:
        _item_budget.refill()
        return decoder(text), text
    except msgspec.ValidationError:
        raise
    except msgspec.DecodeError:
        plain = _without_surrogates(text)
        if plain is None:
            raise
        _item_budget.refill()
        return decoder(plain), plain


def _without_surrogates(text: bytes) -> bytes | None:
    """The text with each surrogate escape replaced by `\\u0061`; None if it has none."""
    escapes = text.count(b"\\ud") + text.count(b"\\uD")
    if escapes > SURROGATES_MAX:
        raise InvalidRequest(
            f"not valid JSON, or an unpaired surrogate among more than {SURROGATES_MAX} such escapes"
        )
    plain, behind = bytearray(text), 0
    for escape in _SURROGATE.finditer(text) if escapes else ():
        before = text[behind : escape.start()]
        if (len(before) - len(before.rstrip(b"\\"))) % 2 == 0:  # else the backslash is itself escaped
            plain[escape.start() : escape.end()] = b"\\u0061"
        behind = escape.start() + 1
    return bytes(plain) if escapes else None


_WORDING = (
    (re.compile(r"^Object contains unknown field `(.*)`$", re.DOTALL), r"unknown key '\1'"),
    (re.compile(r"^Object missing required field `(.*)`$"), r"'\1' is missing"),
    (re.compile(r"^Expected `object`, got `(.*)`$"), r"must be an object, not \1"),
    (re.compile(r"^Expected `array`, got `(.*)`$"), r"must be a list, not \1"),
)


def _placed(message: str) -> str:
    """Reword msgspec's message, and put the location first: `events[0]: ...`."""
    match = _PLACE.match(message)
    what, where = (match[1], match[2]) if match else (message, "")
    for pattern, words in _WORDING:
        what = pattern.sub(words, what)
    return f"{where or 'the body'}: {what}"


class _Walk:
    """Scans a text alongside the structs decoded from it. `plain` is what was decoded; it has the same
    length as `text`."""

    def __init__(self, text: bytes, plain: bytes) -> None:
        self._text = text
        self._plain = plain
        self._is_plain = text is plain
        self._at = 0

    def tree(self, top: msgspec.Struct) -> dict[str, Any]:
        self._at = self._plain.index(b"{")
        return self._object(top, "")

    def items(self, top: list[Item]) -> Iterator[dict[str, Any]]:
        self._at = self._plain.index(b"[")
        return self._each(top, "")

    def _object(self, struct: msgspec.Struct, where: str) -> dict[str, Any]:
        fields: dict[str, Any] = {}
        plain = self._plain
        match = _in_step(_OBJECT.match(plain, self._at), where)
        while (key := match[1]) is not None:  # the closing brace has none
            name = _name(key)
            if name in fields:
                raise _twice(f"{where}{name}")
            start = match.end()
            value = getattr(struct, name) if name in struct.__struct_fields__ else _OTHER
            if value is _OTHER:
                fields[name] = self._scalar(start, f"{where}{name}", len(fields))
                end = start + len(fields[name])
            elif type(value) is msgspec.Raw:
                raw = bytes(value)
                end = start + len(raw)
                if not plain.startswith(raw, start):
                    raise _twice(f"{where}{name}")
                fields[name] = raw if self._is_plain else self._text[start:end]
            elif type(value) is list:
                self._at = start
                fields[name] = self._list(value, f"{where}{name}")
                end = self._at
            elif isinstance(value, msgspec.Struct):
                self._at = start
                fields[name] = self._object(value, f"{where}{name}.")
                end = self._at
            else:  # a duplicate key replaced this object with one that lacks the key
                raise _twice(f"{where}{name}")
            match = _in_step(_NEXT_KEY.match(plain, end), where)
        self._at = match.end()
        return fields

    def _scalar(self, start: int, where: str, before: int) -> bytes:
        """The value of an unknown key of an `OpenItem`. `before` counts the preceding keys."""
        if before >= OPEN_KEYS_MAX:
            raise InvalidRequest(f"{where[:_MESSAGE_MAX]}: an object has at most {OPEN_KEYS_MAX} keys here")
        match = _SCALAR.match(self._plain, start)
        if match is None:
            raise InvalidRequest(f"{where[:_MESSAGE_MAX]}: must not be a list or an object")
        return self._text[start : match.end()]

    def _list(self, items: list[msgspec.Struct], where: str) -> list[dict[str, Any]]:
        return list(self._each(items, where))

    def _each(self, items: Sequence[msgspec.Struct], where: str) -> Iterator[dict[str, Any]]:
        match = _in_step(_LIST.match(self._plain, self._at), where)
        for number, item in enumerate(items):
            self._at = match.end()
            yield self._object(item, f"{where}[{number}].")
            behind = _LAST_ITEM if number + 1 == len(items) else _ITEM
            match = _in_step(behind.match(self._plain, self._at), where)
        if not items and not match[0].endswith(b"]"):
            raise _twice(where)
        self._at = match.end()


def _name(key: bytes) -> str:
    """A key, from the text between its quotes."""
    return key.decode() if b"\\" not in key else str(json.loads(f'"{key.decode()}"'))


def _in_step(match: re.Match[bytes] | None, where: str) -> re.Match[bytes]:
    if match is None:
        raise _twice(where.rstrip("."))
    return match


def _twice(where: str) -> InvalidRequest:
    return InvalidRequest(f"{where[:_MESSAGE_MAX] or 'the body'}: a key appears twice in one object")
