"""Opens, inspects and damages RocksDB stores."""

import shutil
from contextlib import suppress
from pathlib import Path
from random import Random
from time import monotonic

from allsource.storage.model.errors import (
    Corrupt,
)
from allsource.storage.model.log import HardState, PartitionWrite
from allsource.storage.rocksdb.options import RocksOptions
from allsource.storage.rocksdb.storage import RocksStorage, claim_and_open
from allsource.storage.rocksdb.wal import BLOCK_BYTES
from tests.storage.contract import PARTITIONS
from tests.storage.logs import LogModel

SMALL = RocksOptions(write_buffer_bytes=4 << 20, block_cache_bytes=4 << 20, background_jobs=1)


def open_rocks(path: Path, **changed: object) -> RocksStorage:
    wanted: dict = {
        "cluster_id": "c",
        "node_id": "n1",
        "partition_count": PARTITIONS,
        "options": SMALL,
        **changed,
    }
    return claim_and_open(path, partitions=wanted.pop("partition_count"), **wanted)


def record_ends(file: Path) -> list[int]:
    """0 and the end of each fragment in a write-ahead log or a MANIFEST. Padding is not a fragment."""
    raw, ends = file.read_bytes(), [0]
    while True:
        left = -ends[-1] % BLOCK_BYTES
        at = ends[-1] + (left if left < 7 else 0)
        if not any(raw[at : at + 7]):
            return ends
        ends.append(at + 7 + int.from_bytes(raw[at + 4 : at + 6], "little"))


def logged_bytes(file: Path) -> int:
    return record_ends(file)[-1]


def erase(file: Path, start: int, stop: int) -> None:
    """What a power cut leaves of writes that replaced padding."""
    with file.open("r+b") as opened:
        opened.seek(start)
        opened.write(bytes(stop - start))


def wait_until_idle(storage: RocksStorage) -> None:
    """Wait until no flush or compaction runs. The files can be copied only while they do not change."""
    assert storage._reclaimer is not None
    storage._reclaimer._thread.submit(lambda: None).result(60)
    deadline = monotonic() + 60
    flushing = ("mem-table-flush-pending", "num-running-flushes")
    compacting = ("compaction-pending", "num-running-compactions")
    while any(
        family.property_int_value(f"rocksdb.{name}")
        for family in storage._database.families.values()
        for name in (*flushing, *compacting)
    ):
        assert monotonic() < deadline, "RocksDB's background work does not end"


def copy_while_open(storage: RocksStorage, source: Path, target: Path) -> None:
    """Copy the files of an open database. RocksDB deletes obsolete files at any time, so the copy is
    retried if one disappears."""
    deadline = monotonic() + 60
    while True:
        wait_until_idle(storage)
        try:
            shutil.copytree(source, target)
        except shutil.Error:
            assert monotonic() < deadline, "the files never stand still"
            shutil.rmtree(target)
        else:
            return


def filled(path: Path, entries: int = 60, *, unsynced: int = 0) -> LogModel:
    """A data directory after a power loss: `entries` entries are synced, and `unsynced` more only
    written."""
    storage = open_rocks(path.with_name("live"))
    log = LogModel(0)
    for _ in range(entries):
        storage.write([log.write(log.events(("a", 1), data=b"x" * 700))])
    storage.sync()
    for _ in range(unsynced):
        storage.write([log.write(log.events(("a", 1), data=b"x" * 700))])
    copy_while_open(storage, path.with_name("live"), path)
    storage.close()
    return log


def wal(path: Path) -> Path:
    return max((path / "db").glob("*.log"), key=logged_bytes)


def flip(file: Path, at: int) -> None:
    raw = bytearray(file.read_bytes())
    raw[at] ^= 0x40
    file.write_bytes(raw)


def flushed(path: Path) -> LogModel:
    """A data directory whose events are in a table file."""
    storage = open_rocks(path)
    log = LogModel(0)
    storage.write([log.write(*[log.events(("a", 1), data=Random(i).randbytes(900)) for i in range(200)])])
    storage._database.events.flush()
    storage.close()
    return log


def biggest_table(path: Path) -> Path:
    return max((path / "db").glob("*.sst"), key=lambda table: table.stat().st_size)


def with_a_damaged_block(path: Path) -> None:
    """Four partitions in table files that a compaction would merge. One file has a corrupt block."""
    storage = open_rocks(path, options=RocksOptions(write_buffer_bytes=1 << 20))
    random, logs = Random(7), [LogModel(p) for p in range(4)]
    for _ in range(2):
        for _ in range(50):
            storage.write([log.write(log.events(("s", 1), data=random.randbytes(2000))) for log in logs])
        storage._database.events.flush(wait=True)
    storage.close()
    table = max((path / "db").glob("*.sst"), key=lambda file: file.stat().st_size)
    flip(table, table.stat().st_size // 3)


def damaged_partitions(storage: RocksStorage) -> list[int]:
    return [p for p in range(4) if any(storage.verify(p))]


def takes_no_write(storage: RocksStorage) -> bool:
    try:
        storage.write([PartitionWrite(0, hard=HardState(1, "", 0))])
    except Corrupt as error:  # not tied to a partition
        return "partition" not in error.details
    return False


def compact(storage: RocksStorage) -> None:
    with suppress(Exception):
        storage._database.events.compact_range(None, None)
