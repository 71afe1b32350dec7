"""The program of a worker process, and the functions that its node calls in it."""

from __future__ import annotations

import os
import pickle
import socket
import struct
import threading
from contextlib import closing, suppress
from functools import cache
from pathlib import Path
from types import SimpleNamespace

from allsource.storage.model.errors import AllsourceError, StorageFault
from allsource.storage.rocksdb.copying.receiving import Receiver
from allsource.storage.rocksdb.copying.sending import Source
from allsource.storage.rocksdb.copying.stream import Offer

LENGTH = struct.Struct("!Q")
"""Precedes each pickled call and result."""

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


def framed(value: object) -> list[bytes]:
    """A call or a result, in pieces. Unlike `pickle.dumps`, this does not copy a large batch."""
    pieces: list[bytes] = []
    pickle.dump(value, SimpleNamespace(write=pieces.append))
    return [LENGTH.pack(sum(map(len, pieces))), *pieces]


def serve(descriptor: int) -> None:
    """Execute the calls that arrive on a socket."""
    threading.Thread(target=_exit_with_node, daemon=True).start()
    with suppress(OSError), socket.socket(fileno=descriptor) as node, node.makefile("rb") as calls:
        while head := calls.read(LENGTH.size):
            try:
                function, arguments = pickle.loads(calls.read(*LENGTH.unpack(head)))
                result = function(*arguments)
            except AllsourceError as error:
                result = error
            except Exception as error:
                result = StorageFault(f"a worker process failed: {error!r}")
            node.sendall(b"".join(framed(result)))


def _exit_with_node() -> None:
    """The node never writes to this pipe, so the read returns when the node has ended, however it did."""
    os.read(0, 1)
    os._exit(0)
