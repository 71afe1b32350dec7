"""Relates the readings of one input under several values of `--encoding`. Pure."""

from __future__ import annotations

import codecs
import encodings
import pkgutil
import re
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from itertools import takewhile

SPACE_BYTES = b"\x85\x9a\xa0\xc2\xca\xff"
"""The bytes of the spaces that a cell loses at its ends, although they are letters in other encodings: in
UTF-8, and in the encodings of ISO, Windows, DOS, Mac OS and KOI8. Marks are named without these."""
_ENDS = SPACE_BYTES + b" \x40\x80\x81\xa1\xe3"
"""These, and the bytes of the ideographic space."""
_NOT_ASCII = re.compile(r"[^\x00-\x7f]")


def codec_of(encoding: str | None) -> str:
    """The codec in whose bytes rows are compared: UTF-8 for every encoding of Unicode."""
    name = codecs.lookup(encoding or "utf-8").name
    return "utf-8" if name.startswith("utf") else name


def in_codec(text: bytes, codec: str) -> bytes:
    """UTF-8 text in the bytes that this codec has read it from."""
    return text if codec == "utf-8" else text.decode(errors="replace").encode(codec, "backslashreplace")


def origins(text: str) -> dict[str, bytes]:
    """By codec, the bytes from which it can have read a text. For ASCII, one codec stands for all."""
    if (found := _NOT_ASCII.search(text)) is None:
        return {"ascii": text.encode()}
    encoded = {}
    for codec in _codecs_with(found[0]):
        with suppress(UnicodeError):
            encoded[codec] = text.encode(codec)
    return encoded


@cache
def _codecs_with(character: str) -> list[str]:
    return [codec for codec in _all_codecs() if character.encode(codec, "ignore")]


@cache
def _all_codecs() -> list[str]:
    """Those that can read a header in ASCII."""
    names = set()
    for module in pkgutil.iter_modules(encodings.__path__):
        with suppress(LookupError, UnicodeError):  # not a codec for text, or not on this platform
            if "a".encode(module.name, "ignore") == b"a":
                names.add(codec_of(module.name))
    return sorted(names)


class StreamNames:
    """The stream names of an input, which this codec reads."""

    def __init__(self, names: Iterable[str], codec: str) -> None:
        self._names = set(names)
        self._codec = codec
        self._by_bytes: dict[bytes, list[str]] = {}
        for name in self._names:
            self._by_bytes.setdefault(in_codec(name.encode(), codec).strip(_ENDS), []).append(name)

    @property
    def prefixes(self) -> set[str]:
        """The beginning of each name that is the same in every reading."""
        return {_NOT_ASCII.split(name, maxsplit=1)[0] for name in self._names}

    @property
    def common_prefix(self) -> str:
        prefixes = self.prefixes
        pairs = zip(min(prefixes), max(prefixes), strict=False)
        return "".join(one for one, _ in takewhile(lambda pair: pair[0] == pair[1], pairs))

    def read_as(self, other: str) -> set[str]:
        """The names for whose bytes another codec reads this name, which the input does not have."""
        if other in self._names:
            return set()
        return {
            name
            for raw in set(origins(other).values())
            for name in self._by_bytes.get(raw.strip(_ENDS), ())
            if raw.decode(self._codec, "replace").strip() == name or self._loses_spaces(name, other)
        }

    def _loses_spaces(self, name: str, other: str) -> bool:
        """Whether the other codec has taken the ends of the name for spaces."""
        raw = in_codec(name.encode(), self._codec)
        return any(raw.decode(codec, "replace").strip() == other for codec in _all_codecs())
