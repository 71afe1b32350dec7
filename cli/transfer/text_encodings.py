"""Relates the readings of one input under several values of `--encoding`. Pure."""

from __future__ import annotations

import codecs
import encodings
import pkgutil
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from hashlib import blake2b
from itertools import product

from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.partition import check_stream_id

_BITS = 62
_SPACES = ("", "\x85", "\xa0")
"""A cell loses these at its ends, although their bytes are letters in other encodings."""
SPACE_BYTES = b"\x85\x9a\xa0\xc2\xca\xff"
"""Their bytes in UTF-8, and in the encodings of ISO, Windows, DOS, Mac OS and KOI8."""


def codec_of(encoding: str | None) -> str:
    """The codec in whose bytes rows are compared: UTF-8 for every encoding of Unicode."""
    name = codecs.lookup(encoding or "utf-8").name
    return "utf-8" if name.startswith("utf") else name


def in_codec(text: bytes, codec: str) -> bytes:
    """UTF-8 text in the bytes that this codec has read it from."""
    return text if codec == "utf-8" else text.decode(errors="replace").encode(codec, "backslashreplace")


def bits_of(codec: str) -> int:
    """A codec as a Bloom filter that fits the position of a mark. Marks have these bits."""
    return sum({1 << byte % _BITS for byte in blake2b(codec.encode(), digest_size=4).digest()})


def codecs_in(bits: int) -> list[str]:
    """The codecs of a union of `bits_of`, and rarely one more."""
    return [codec for codec in _all_codecs() if not bits_of(codec) & ~bits]


@cache
def _all_codecs() -> list[str]:
    names = set()
    for module in pkgutil.iter_modules(encodings.__path__):
        with suppress(LookupError, UnicodeError):  # not a codec for text, or not on this platform
            "a".encode(module.name, "backslashreplace")
            names.add(codec_of(module.name))
    return sorted(names)


def other_names(stream: str, codec: str, others: Iterable[str]) -> list[str]:
    """The names that the other codecs can have read where this codec reads the stream's."""
    names = set()
    for other, before, after in product(others, _SPACES, _SPACES):
        with suppress(UnicodeError):
            name = (before + stream + after).encode(codec).decode(other)
            names |= {name, name.strip()}
    return sorted(filter(_is_valid, names - {stream}))


def _is_valid(stream: str) -> bool:
    with suppress(InvalidRequest):
        check_stream_id(stream)
        return True
    return False
