"""Gives the rows of a named input derived ids of their own. Pure.

Monday's file is A, B and Tuesday's is A, C. Both derive the same id for A, so Tuesday's A would count as
stored. A *named id* is a hash of the derived id and of the input's name, which is the value of
`--input-name`, or else a hash of all the file's rows. Its last bytes come from the name alone, so any
stored event shows whether it is from this input. The computation must never change, or a repeated import
adds events.
"""

from collections.abc import Iterable
from hashlib import blake2b

_SUFFIX_BYTES = 5


def given_name(text: str) -> bytes:
    """The name for a value of `--input-name`."""
    return blake2b(text.encode(errors="surrogatepass"), digest_size=16, person=b"given").digest()


def name_of_rows(last_ids: Iterable[bytes]) -> bytes:
    """The name of a file, from the last derived id of each stream, which covers the stream's rows."""
    return blake2b(b"".join(sorted(last_ids)), digest_size=16, person=b"rows").digest()


def named_id(name: bytes, derived: bytes) -> bytes:
    start = bytearray(blake2b(name + derived, digest_size=16 - _SUFFIX_BYTES).digest())
    start[6], start[8] = start[6] & 0x0F | 0x80, start[8] & 0x3F | 0x80  # the UUID's version and variant
    return bytes(start) + name[:_SUFFIX_BYTES]


def is_from_input(event_id: bytes, name: bytes) -> bool:
    return event_id.endswith(name[:_SUFFIX_BYTES])
