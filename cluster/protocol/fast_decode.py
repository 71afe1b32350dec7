"""The fast path for decoding: batches of a single type, decoded and validated in C.

Nearly all frames are batches of appends, stream reads or results, packed with `payload.batch_prefix`. For
those, msgspec does in one pass what `payload.unpack` and `shapes` do in two, in a third of the time. This
is only an optimization: any frame that it does not accept falls back to `codec`, which also reports the
errors. For an accepted frame, `codec` would return the same values within the same memory bounds; a test
compares the two.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any

import msgspec

from allsource.cluster.protocol.codec import TIMEOUT_MS_MAX, Op, RequestItem, ResultItem
from allsource.cluster.protocol.kinds import Kind
from allsource.cluster.protocol.payload import LARGE_VALUES_MAX, SMALL_ARRAY_MAX, SMALL_BYTES, UINT_MAX
from allsource.cluster.protocol.requests import (
    TYPES_MAX,
    AppendedStream,
    AppendPart,
    AppendRequest,
    AppendResult,
    ChunkSlice,
    PartitionPage,
    ReadStream,
    StreamPage,
)
from allsource.cluster.protocol.shapes import PARTITION_MAX
from allsource.storage.model.entry import Mark
from allsource.storage.model.packing import Natural, new_tuple

_FIRST_ITEM_AT = 5  # after `batch_prefix`
_FIXARRAY = 0x90
_UNREADABLE = (msgspec.DecodeError, UnicodeDecodeError)


def _exactly(number: int) -> Any:
    return Annotated[int, msgspec.Meta(ge=int(number), le=int(number))]


def _array_of(*elements: Any) -> Any:
    """The type of an array with exactly these elements."""
    return tuple.__class_getitem__(elements)


def _batch(kind: Kind, *elements: Any) -> Callable[[bytes | memoryview], Any]:
    """Decodes a frame of this kind whose items are arrays of these elements."""
    item = _array_of(*elements)
    items: Any = Annotated[_array_of(item, ...), msgspec.Meta(max_length=SMALL_ARRAY_MAX)]
    return msgspec.msgpack.Decoder(_array_of(_exactly(kind), items)).decode


_Slices = Annotated[tuple[ChunkSlice, ...], msgspec.Meta(max_length=LARGE_VALUES_MAX)]

_TimeoutMs = Annotated[int, msgspec.Meta(ge=0, le=TIMEOUT_MS_MAX)]
_Types = Annotated[tuple[str, ...], msgspec.Meta(max_length=TYPES_MAX)]


def _asks(op: Op, *elements: Any) -> Callable[[bytes | memoryview], Any]:
    return _batch(Kind.REQUESTS, Natural, _TimeoutMs, _exactly(op), *elements)


def _answers(op: Op, *elements: Any) -> Callable[[bytes | memoryview], Any]:
    return _batch(Kind.RESULTS, Natural, _exactly(op), *elements)


# Both tables are keyed by an item's first byte, which encodes its number of elements.
_ASKS: dict[int, tuple[type[Any], Callable[[bytes | memoryview], Any]]] = {
    _FIXARRAY + 7: (
        AppendRequest,
        _asks(
            Op.APPEND,
            tuple[AppendPart, ...],
            Annotated[int, msgspec.Meta(ge=-1, le=UINT_MAX)],
            tuple[Mark, ...],
            Annotated[int, msgspec.Meta(ge=-1, le=PARTITION_MAX)],
        ),
    ),
    _FIXARRAY + 13: (
        ReadStream,
        _asks(Op.READ_STREAM, str, Natural, Natural, bool, _Types, _Types, Natural, bool, str, bool),
    ),
}
_ANSWERS: dict[int, tuple[type[Any], Callable[[bytes | memoryview], Any]]] = {
    _FIXARRAY + 9: (
        AppendResult,
        _answers(Op.APPEND, Natural, Natural, Natural, Natural, tuple[AppendedStream, ...], bool, Natural),
    ),
    _FIXARRAY + 10: (
        StreamPage,
        _answers(Op.READ_STREAM, str, Natural, Natural, Natural, Natural, Natural, bool, _Slices),
    ),
    _FIXARRAY + 7: (
        PartitionPage,
        _answers(Op.READ_PARTITION, Natural, Natural, Natural, bool, _Slices),
    ),
}


def quick_requests(payload: bytes | memoryview) -> list[RequestItem] | None:
    """The requests of a small REQUESTS frame of a single type; None to fall back to `codec`."""
    if not _FIRST_ITEM_AT < len(payload) <= SMALL_BYTES or payload[1] != Kind.REQUESTS:
        return None  # a frame of consensus messages, on a peer's connection
    found = _ASKS.get(payload[_FIRST_ITEM_AT])
    if found is None:
        return None
    make, decode = found
    try:
        items: tuple[tuple[Any, ...], ...] = decode(payload)[1]
    except _UNREADABLE:
        return None
    return [(item[0], item[1], new_tuple(make, item[3:])) for item in items]


def quick_results(payload: bytes | memoryview) -> list[ResultItem] | None:
    """The results of a RESULTS frame of a single type; None to fall back to `codec`."""
    found = _ANSWERS.get(payload[_FIRST_ITEM_AT]) if len(payload) > _FIRST_ITEM_AT else None
    if found is None:
        return None
    make, decode = found
    try:
        _, items = decode(payload)
    except _UNREADABLE:
        return None
    return [(item[0], new_tuple(make, item[2:])) for item in items]
