"""The msgpack encoder for all records, chunks and frames.

msgspec produces the same bytes as msgpack-python (a test compares them) in a quarter of the time. For
values of some hundred kilobytes, which msgpack-python copies several times, it takes a fiftieth.
"""

from typing import Annotated, Any

import msgpack
import msgspec
from msgspec.structs import astuple

Natural = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
"""A non-negative 63-bit integer. Typed decoding rejects other values."""

PARTITION_MAX = 65_535
"""A record's header has 16 bits for the partition."""
Partition = Annotated[int, msgspec.Meta(ge=0, le=PARTITION_MAX)]

new_tuple = tuple.__new__
"""`new_tuple(cls, fields)` creates a `NamedTuple` in half the time of its constructor. Use it for
per-append and per-event objects. It does not check the number of fields."""

_encode = msgspec.msgpack.Encoder().encode


def pack(value: Any) -> bytes:
    """Encode `value` as msgpack. Raises `ValueError` (a lone surrogate), `OverflowError` (2**64) or
    `TypeError` if that is impossible."""
    try:
        return _encode(value)
    except TypeError:  # subclasses of str, bytes or int, which msgspec does not take
        packed: bytes = msgpack.packb(value, default=astuple)
        return packed
