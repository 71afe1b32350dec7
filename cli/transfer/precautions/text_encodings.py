"""Finds out whether two texts can be the same bytes, read with different values of `--encoding`. Pure.

For example, UTF-8 reads `Müller` where windows-1252 reads `MÃ¼ller`. An import with the other encoding
would store the same rows in a second stream (rule 140). The functions encode texts back to bytes, and
compare those. They try the common codecs, or all of Python's with `is_any_codec`.
"""

from __future__ import annotations

import codecs
import encodings
import pkgutil
import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import cache
from itertools import takewhile

SPACE_BYTES = b"\x85\x9a\xa0\xc2\xca\xff"
"""Bytes that are spaces in one encoding (UTF-8, ISO, Windows, DOS, Mac OS or KOI8), and letters in another.
An import strips the spaces around a cell, so the encoding decides whether these bytes remain. Do not change
the value: `InputMark` removes these bytes from a row before it hashes the row into a stored mark's name."""
END_BYTES = SPACE_BYTES + b" \x40\x80\x81\xa1\xe3"
"""The bytes to ignore at the ends of a name: also those of the ASCII and the ideographic space."""
_NOT_ASCII = re.compile(r"[^\x00-\x7f]")
_COMMON = (
    *("utf-8", "cp437", "cp850", "cp852", "cp866", "cp874", "koi8-r", "koi8-u", "mac-roman"),
    *(f"cp{number}" for number in range(1250, 1259)),
    *(f"iso8859-{number}" for number in (1, 2, 5, 7, 9, 15)),
    *("shift_jis", "cp932", "euc_jp", "gb18030", "big5", "cp949"),
)
"""The codecs to suspect if nothing shows that other options have read an input."""


def codec_of(encoding: str | None) -> str:
    """The codec in whose bytes rows are compared: UTF-8 for every encoding of Unicode."""
    name = codecs.lookup(encoding or "utf-8").name
    return "utf-8" if name.startswith("utf") else name


def in_codec(text: bytes, codec: str) -> bytes:
    """Convert UTF-8 text back to the bytes from which this codec has read it."""
    return text if codec == "utf-8" else text.decode(errors="replace").encode(codec, "backslashreplace")


def differ_in_one_letter(name: str, other: str) -> bool:
    """Whether the names differ only by replacing one letter with another. Two correct names of that kind
    often share their bytes under some pair of codecs, so a match is weak evidence."""
    changes = {one + two for one, two in zip(name, other, strict=False) if one != two}
    return len(name) == len(other) and len(changes) == 1 and changes.pop().isalpha()


def origins(text: str, *, is_any_codec: bool) -> set[bytes]:
    """The byte strings that some codec decodes to this text."""
    return _encoded(text, lambda character: _codecs_with(character, is_any_codec))


def _encoded(text: str, codecs_with: Callable[[str], list[str]]) -> set[bytes]:
    """The text in each codec that `codecs_with` returns for its first non-ASCII character."""
    if (found := _NOT_ASCII.search(text)) is None:
        return {text.encode()}
    encoded = set()
    for codec in codecs_with(found[0]):
        with suppress(UnicodeError):
            encoded.add(text.encode(codec))
    return encoded


@cache
def _codecs_with(character: str, is_any_codec: bool) -> list[str]:
    return [codec for codec in _codecs(is_any_codec) if character.encode(codec, "ignore")]


def _codecs(is_any_codec: bool) -> Sequence[str]:
    return _all_codecs() if is_any_codec else _COMMON


@cache
def _all_codecs() -> list[str]:
    """All of Python's text codecs that are compatible with ASCII."""
    names = set()
    for module in pkgutil.iter_modules(encodings.__path__):
        with suppress(LookupError, UnicodeError):  # not a codec for text, or not on this platform
            if "a".encode(module.name, "ignore") == b"a":
                names.add(codec_of(module.name))
    return sorted(names)


class StreamNames:
    """The stream names of an input, as `codec` reads them, indexed by their bytes."""

    def __init__(self, names: Iterable[str], codec: str, *, is_any_codec: bool) -> None:
        self._is_any_codec = is_any_codec
        self._names = set(names)
        self._codec = codec
        self._by_bytes: dict[bytes, list[str]] = {}
        for name in self._names:
            self._by_bytes.setdefault(in_codec(name.encode(), codec).strip(END_BYTES), []).append(name)
        self._bytes = set(END_BYTES).union(*self._by_bytes)
        self._fitting: dict[str, list[str]] = {}

    @property
    def prefixes(self) -> set[str]:
        """The ASCII beginning of each name, which every codec reads alike."""
        return {_NOT_ASCII.split(name, maxsplit=1)[0] for name in self._names}

    @property
    def common_prefix(self) -> str:
        prefixes = self.prefixes
        # What the first and the last in sort order have in common, all have in common.
        pairs = zip(min(prefixes), max(prefixes), strict=False)
        return "".join(one for one, _ in takewhile(lambda pair: pair[0] == pair[1], pairs))

    def read_as(self, other: str) -> set[str]:
        """The input's names that another codec would read as `other`. Empty if the input has `other`
        itself."""
        if other in self._names:
            return set()
        return {
            name
            for raw in _encoded(other, self._codecs_fitting)
            for name in self._by_bytes.get(raw.strip(END_BYTES), ())
            # `END_BYTES` can be parts of letters. Confirm that only spaces were stripped from a name.
            if raw.decode(self._codec, "replace").strip() == name or self._loses_spaces(name, other)
        }

    def _codecs_fitting(self, character: str) -> list[str]:
        """The codecs that encode this character using only bytes that occur in the names."""
        if character not in self._fitting:
            able = _codecs_with(character, self._is_any_codec)
            self._fitting[character] = [
                one for one in able if self._bytes.issuperset(character.encode(one))
            ]
        return self._fitting[character]

    def _loses_spaces(self, name: str, other: str) -> bool:
        """Whether some codec reads the bytes of `name` as `other`, once spaces are stripped."""
        raw = in_codec(name.encode(), self._codec)
        return any(raw.decode(codec, "replace").strip() == other for codec in _codecs(self._is_any_codec))
