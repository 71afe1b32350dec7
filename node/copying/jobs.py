"""The functions that a node calls in its worker processes."""

from contextlib import closing
from functools import cache
from pathlib import Path

from allsource.storage.rocksdb.copying.receiving import Receiver
from allsource.storage.rocksdb.copying.sending import Source
from allsource.storage.rocksdb.copying.stream import Offer

_source = cache(Source)
_receivers: dict[Path, Receiver] = {}


def read_offer(checkpoint: Path, partition: int) -> bytes:
    """What the checkpoint holds of a partition."""
    return _source(checkpoint).offer(partition).encode()


def read_page(checkpoint: Path, partition: int, cursor: bytes, size: int) -> tuple[list[bytes], bytes]:
    """See `Source.page`."""
    return _source(checkpoint).page(partition, cursor, size)


def begin(folder: Path, offer: Offer, disk_free_bytes_min: int) -> bytes:
    """Begin or continue a copy. Returns the cursor of its next page."""
    _receivers[folder] = Receiver(folder, offer, disk_free_bytes_min=disk_free_bytes_min)
    return _receivers[folder].cursor


def add_page(folder: Path, batches: tuple[bytes, ...]) -> float:
    """Verify and write a page. Returns the share of the copy that is done."""
    for batch in batches:
        _receivers[folder].add(batch)
    return _receivers[folder].share


def finish(folder: Path) -> None:
    """Complete the verification, and release the folder."""
    with closing(_receivers.pop(folder)) as receiver:
        receiver.finish()
