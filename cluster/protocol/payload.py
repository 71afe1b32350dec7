"""Packs and unpacks a frame's payload, with bounded memory.

A payload is one msgpack array, `[kind, ...]`. Messages, requests and results are sent in batches, `[kind,
[item, ...]]`: everything from one loop iteration goes in one frame and is unpacked in one call. (Unpacking
64 requests costs 0.25 us each in 64 frames and 0.14 us in one, not counting the framing.) Items are packed
individually, so an item that cannot be packed fails only its own caller, and the exact sizes are known when
frames are cut.

All input is untrusted. msgpack allocates an array as soon as it reads its *claimed* length, and a one-byte
empty array becomes an 80-byte object, so 16 MiB of input could allocate 1.2 GiB. Small payloads are
therefore unpacked with a limit on every array. A large one is first scanned without allocating: a
legitimate frame is large because of its events, not because of many small values.
"""

from collections.abc import Iterable
from typing import Any

import msgpack

from allsource.cluster.protocol.frames import ProtocolError
from allsource.storage.model import packing
from allsource.storage.model.errors import InvalidRequest

BATCH_ITEMS_MAX = 1024
"""The most items in one frame. A larger batch is split."""
BATCH_BYTES = 60_000
"""The size at which a frame takes no further item. A single item may be larger."""
UINT_MAX = 2**63 - 1

SMALL_BYTES = 65_536
SMALL_ARRAY_MAX = 4_096
LARGE_VALUES_MAX = 131_072
"""The most values in a dialler's payload above SMALL_BYTES. Responses have no such limit."""
DEPTH_MAX = 8
MAP_ITEMS_MAX = 1_024
_ARRAYS = frozenset([*range(0x90, 0xA0), 0xDC, 0xDD])
_CONTAINERS = _ARRAYS | {*range(0x80, 0x90), 0xDE, 0xDF}
"""The first bytes of msgpack's arrays and maps."""


def pack(value: Any) -> bytes:
    """`value` as msgpack. Raises `InvalidRequest` if msgpack cannot encode it (a lone surrogate, 2**64)."""
    try:
        return packing.pack(value)
    except (ValueError, OverflowError, TypeError) as error:  # UnicodeEncodeError is a ValueError
        raise InvalidRequest(f"this cannot be sent: {error}") from error


def batch_prefix(kind: int, count: int) -> bytes:
    """The head of a payload `[kind, [item, ...]]`; `count` packed items follow it."""
    return bytes((0x92, kind, 0xDC, count >> 8, count & 0xFF))


def unpack(payload: bytes | memoryview, *, answers: bool = False) -> list[Any]:
    """Unpack a payload into a list whose first element is the kind, an int. Raises `ProtocolError`.

    `answers` means that the payload holds responses to our own requests. Its size follows from what we
    asked for, so it is not scanned first.
    """
    size = len(payload)
    array_max = SMALL_ARRAY_MAX
    if size > SMALL_BYTES:
        if not answers:
            check_bounds(payload)
        array_max = min(size, LARGE_VALUES_MAX)
    try:
        value = msgpack.unpackb(
            payload,
            max_array_len=array_max,
            max_map_len=MAP_ITEMS_MAX,
            max_ext_len=0,
            ext_hook=_no_extensions,
        )
    except (ValueError, TypeError) as error:  # msgpack's own classes are ValueErrors
        raise malformed(f"not one msgpack value: {error or type(error).__name__}") from error
    if type(value) is not list or not value or type(value[0]) is not int:
        raise malformed("a payload is an array that begins with its kind")
    return value


def _no_extensions(code: int, data: bytes) -> Any:
    raise ValueError(f"extension type {code}")


def check_bounds(payload: bytes | memoryview) -> None:
    """Reject a large payload with too many or too deeply nested values, without building any of them."""
    walker = msgpack.Unpacker(max_buffer_size=len(payload))
    walker.feed(payload)
    budget = LARGE_VALUES_MAX
    pending, tell, skip = [iter(range(1))], walker.tell, walker.skip
    try:
        while pending:
            for _ in pending[-1]:
                if (head := payload[tell()]) in _CONTAINERS:
                    break
                skip()
            else:
                pending.pop()
                continue
            inside = walker.read_array_header() if head in _ARRAYS else 2 * walker.read_map_header()
            budget -= inside
            if budget < 0 or len(pending) > DEPTH_MAX:
                raise malformed(
                    f"a large frame of more than {LARGE_VALUES_MAX} values or {DEPTH_MAX} levels"
                )
            pending.append(iter(range(inside)))
    except (ValueError, IndexError, msgpack.OutOfData) as error:
        raise malformed("not one msgpack value: the input is truncated") from error


def malformed(what: str) -> ProtocolError:
    """The error for a payload that does not have the shape that PROTOCOL.md specifies."""
    return ProtocolError("malformed", what)


def check_uints(values: Iterable[Any]) -> None:
    """Reject anything but integers from 0 to 2**63 - 1. `True` is not an integer here."""
    for value in values:
        if type(value) is not int or not 0 <= value <= UINT_MAX:
            raise malformed(f"{shown(value)} should be an integer from 0 to 2**63 - 1")


def shown(value: Any) -> str:
    """Describe a value for an error message: a number as itself, anything that may be large by its type."""
    return repr(value) if isinstance(value, int | float | None) else f"a {type(value).__name__}"


def batch(frame: list[Any]) -> list[Any]:
    """The items of an unpacked `[kind, [item, ...]]`."""
    if len(frame) != 2 or type(frame[1]) is not list or len(frame[1]) > SMALL_ARRAY_MAX:
        raise malformed(f"a batch is [kind, [item, ...]], with at most {SMALL_ARRAY_MAX} items")
    return frame[1]
