"""Decides which JSON texts are also stored as JSONB.

`try_jsonb` turns what the server cannot parse into NULL. This module rules out what the server parses but
cannot work with afterwards. JSONB prints numbers without an exponent, so 75 KB of `1e131071` become more
than the 1 GB that a value can have. Such a row would fail every query that prints it, and `pg_dump`.
"""

from __future__ import annotations

import re
from array import array
from itertools import accumulate

BYTES_MAX = 128 << 20
VALUES_MAX = 4 << 20
"""The parser needs about 100 bytes of memory per value, and fails at 2^23 members of an object."""
DEPTH_MAX = 512
"""Operators and clients' parsers recurse, and run out of stack before the server's parser does."""
ZEROS_MAX = 1 << 18
ZEROS_PER_BYTE = 64
"""Exponents may add `ZEROS_MAX` digits, and this many per byte of the text: enough for 64-bit floats."""

_exponents = re.compile(rb"[eE][+-]?0*+([0-9]++)(?![^\s,\]}])").findall
_STRING = re.compile(rb'"[^"]*"')
_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
_NOT_BRACKETS = bytes(set(range(256)) - set(b"[{]}"))


def fits_jsonb(text: bytes) -> bool:
    """Whether `text` is safe to give to `try_jsonb`. It need not be JSON."""
    size = len(text)
    if size > VALUES_MAX and (size > BYTES_MAX or sum(map(text.count, b',"')) > VALUES_MAX):
        return False
    zeros_max = min(ZEROS_MAX + ZEROS_PER_BYTE * size, BYTES_MAX)
    # Count inside strings too, which is faster and almost always sufficient.
    if (size <= DEPTH_MAX or text.count(b"[") + text.count(b"{") <= DEPTH_MAX) and _zeros(
        text
    ) <= zeros_max:
        return size > 0
    outside = _STRING.sub(b"", text.replace(b"\\\\", b"").replace(b'\\"', b""))
    return _zeros(outside) <= zeros_max and _depth(outside) <= DEPTH_MAX


def _zeros(text: bytes) -> int:
    """The sum of the exponents. Ten digits of one exceed every limit."""
    found = _exponents(text)
    return sum([int(digits[:10]) for digits in found]) if found else 0


def _depth(text: bytes) -> int:
    return max(accumulate(array("b", text.translate(_STEPS, _NOT_BRACKETS))), default=0)
