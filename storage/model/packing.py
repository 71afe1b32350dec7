"""Values as msgpack: the one way in which records, blobs and frames are packed.

msgspec gives the same bytes as msgpack-python (a test compares them) in a fourth of its time, and in a
fiftieth where a value of some hundred kilobytes is in them, which the other copies several times.
"""

from __future__ import annotations

from typing import Annotated, Any

import msgpack
import msgspec
from msgspec.structs import astuple

Natural = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
"""A whole number as frames have it: what is decoded by its type is refused if it is none."""

new_tuple = tuple.__new__
"""`new_tuple(cls, fields)` is what the constructor of a `NamedTuple` does in the end, in half its time. For
what is made for each append or event; nothing checks that the fields are all there."""

_encode = msgspec.msgpack.Encoder().encode


def pack(value: Any) -> bytes:
    """`value` as msgpack. For what msgpack cannot say it raises `ValueError` (a lone surrogate),
    `OverflowError` (2**64) or `TypeError`."""
    try:
        return _encode(value)
    except TypeError:  # subclasses of str, bytes or int, which msgspec does not take
        packed: bytes = msgpack.packb(value, default=astuple)
        return packed
