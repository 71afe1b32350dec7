"""What the sender and the receiver of a partition exchange. Each treats the other's bytes as untrusted.

An `Offer` names what is copied. The batches then hold the rows of each of `FAMILIES` in ascending order,
and an empty batch ends each family. A cursor says where they begin. All three are msgpack arrays::

    offer   [checkpoint, partition, partitions, last_index, events, term, commit, rewritten_as_of]
    cursor  [family, the last key that the receiver has]
    batch   [family, [key, ...], [value, ...]]

A batch of the log has no keys, because they follow from the records. A batch of an index repeats much, so a
page holds it as a zstd frame.
"""

from typing import Annotated, Self

import msgspec
import zstandard

from allsource.storage.model.entry import NUMBERS_END
from allsource.storage.model.errors import Corrupt
from allsource.storage.rocksdb.keys import BY_PARTITION

FAMILIES = BY_PARTITION
"""The log is first, because the indexes are compared with it."""
BATCH_BYTES = 256 << 10
"""A batch is larger only by its last record."""
BATCH_ROWS = 1024
"""So many index rows with the longest names stay below `BATCH_BYTES`."""

_Natural = Annotated[int, msgspec.Meta(ge=0, lt=NUMBERS_END)]
_Partition = Annotated[int, msgspec.Meta(ge=0, lt=0xFFFF)]
_Family = Annotated[int, msgspec.Meta(ge=0, le=len(FAMILIES))]
_Key = Annotated[bytes, msgspec.Meta(max_length=1024)]


class _Message(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Raises `Corrupt`."""
        try:
            return msgspec.msgpack.decode(data, type=cls)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise Corrupt(f"the {cls.__name__.lower()} of a copy is unreadable: {error}") from None


class Offer(_Message, frozen=True):
    """What one checkpoint holds of a partition. The rows of two offers must not mix, because scavenging
    changes a log."""

    checkpoint: Annotated[str, msgspec.Meta(max_length=64)]
    partition: _Partition
    partitions: _Partition
    last_index: Annotated[int, msgspec.Meta(ge=1, lt=NUMBERS_END)]
    events: _Natural
    """Only the progress uses this."""
    term: _Natural
    commit: _Natural
    rewritten_as_of: _Natural


class Cursor(_Message, frozen=True):
    """A place in the rows of an offer."""

    family: _Family = 0
    """An index into `FAMILIES`, or their number after the last row."""
    after: _Key = b""


class Batch(_Message, frozen=True):
    """The next rows of one family."""

    family: _Family
    keys: Annotated[tuple[_Key, ...], msgspec.Meta(max_length=BATCH_ROWS)] = ()
    values: Annotated[tuple[bytes, ...], msgspec.Meta(max_length=BATCH_ROWS)] = ()


_LOG_PREFIX = Batch(0).encode()[:2]
"""The array's header and the family."""


def compressed(batch: bytes) -> bytes:
    """An encoded batch as a page holds it. The log would take three times as long as the indexes."""
    is_log = batch.startswith(_LOG_PREFIX)
    return batch if is_log or len(batch) > BATCH_BYTES else zstandard.compress(batch, level=1)


def decompressed(batch: bytes) -> bytes:
    """The inverse of `compressed`. Raises `Corrupt`."""
    if not batch.startswith(zstandard.FRAME_HEADER):
        return batch
    try:
        if not 0 < zstandard.frame_content_size(batch) <= BATCH_BYTES:  # so much is allocated
            raise Corrupt(f"a compressed batch of a copy must declare a size of 1 to {BATCH_BYTES} bytes")
        return zstandard.ZstdDecompressor().decompress(batch, allow_extra_data=False)
    except zstandard.ZstdError as error:
        raise Corrupt(f"the batch of a copy is unreadable: {error}") from None
