"""The CRC-32 of log records. zlib-ng computes the same values as zlib, with the processor's instructions.

It is installed only where it has a wheel. The first call loads it, because a client never needs it.
"""

from collections.abc import Callable
from importlib import import_module


def _load_and_compute(data: bytes | memoryview) -> int:
    global crc32
    try:
        crc32 = import_module("zlib_ng.zlib_ng").crc32
    except ImportError:
        crc32 = import_module("zlib").crc32
    return int(crc32(data))


crc32: Callable[[bytes | memoryview], int] = _load_and_compute
"""Call it as `checksum.crc32`, because the first call replaces it."""
