"""Copies a partition between two RocksDB stores in one process."""

from contextlib import closing
from pathlib import Path

from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.copying import incoming
from allsource.storage.rocksdb.copying.receiving import Receiver
from allsource.storage.rocksdb.copying.sending import Source
from allsource.storage.rocksdb.storage import RocksStorage
from tests.support.rocksdb import wait_until_idle


def receive(source: Source, target: RocksStorage, partition: int, **options: int) -> None:
    folder = incoming.folder_of(target.path, partition)
    with closing(Receiver(folder, source.offer(partition), **options)) as receiver:
        for batch in source.batches(partition, receiver.cursor):
            receiver.add(batch)
        receiver.finish()


def install(target: RocksStorage, partition: int) -> None:
    installation = incoming.Installation(target, partition)
    for _ in range(1000):
        if installation.step():
            return
        if installation.waits_for:
            wait_until_idle(target)
    raise AssertionError(f"the installation still waits for {installation.waits_for}")


def copy(source: Source, target: RocksStorage, partition: int, **options: int) -> None:
    incoming.mark_incomplete(target, partition)
    receive(source, target, partition, **options)
    install(target, partition)
    incoming.discard(incoming.folder_of(target.path, partition))


def leave_half_installed(storage: RocksStorage, partition: int, checkpoint: Path) -> None:
    """Replace a replica with a copy of itself that has its log, but no indexes yet."""
    storage.checkpoint(checkpoint)
    storage.drop(partition)
    wait_until_idle(storage)
    incoming.mark_incomplete(storage, partition)
    with closing(Source(checkpoint)) as source:
        receive(source, storage, partition)
    installation = incoming.Installation(storage, partition)
    while not rows_of(storage, partition)[keys.EVENTS]:
        assert not installation.step()


def rows_of(storage: RocksStorage, partition: int) -> dict[str, dict[bytes, bytes]]:
    prefix = keys.partition_prefix(partition)
    return {name: dict(storage.database.scan(name, prefix)) for name in keys.BY_PARTITION}
