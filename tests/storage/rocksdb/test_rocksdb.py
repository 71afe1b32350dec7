"""The RocksDB backend against the contract, and under disk faults."""

import errno
import gc
import os
import shutil
import subprocess
import sys
from contextlib import suppress
from itertools import count
from pathlib import Path
from random import Random
from time import monotonic

import pytest

from allsource.storage.files.directory import claim_existing
from allsource.storage.model.appends.priority import Priority
from allsource.storage.model.entry import EVENTS, NOOP, Entry, make_entry
from allsource.storage.model.errors import (
    Corrupt,
    DirectoryInUse,
    DiskFull,
    ForeignDirectory,
    Overloaded,
    StorageFault,
)
from allsource.storage.model.log import HardState, PartitionWrite
from allsource.storage.open import open_storage
from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.options import RocksOptions
from allsource.storage.rocksdb.pressure import FreeSpace, Pressure
from allsource.storage.rocksdb.storage import RocksStorage
from allsource.storage.rocksdb.wal import BLOCK_BYTES, _read_manifest
from tests.storage.contract import DROPPED, Backend, StorageContract, check_equal
from tests.storage.logs import LogModel, part
from tests.storage.scavenge_contract import ScavengeContract
from tests.support.rocksdb import (
    biggest_table,
    compact,
    copy_while_open,
    damaged_partitions,
    erase,
    filled,
    flip,
    flushed,
    logged_bytes,
    open_rocks,
    takes_no_write,
    wal,
    with_a_damaged_block,
)


def wal_sizes(path: Path) -> dict[str, int]:
    sizes = {}
    for log in (path / "db").glob("*.log"):
        with suppress(FileNotFoundError):  # RocksDB removes old ones in the background
            sizes[log.name] = logged_bytes(log)
    return sizes


class RocksBackend:
    """Simulates a crash by copying the files and ending the log anywhere after the synced part, with or
    without padding."""

    def __init__(self, root: Path) -> None:
        self._paths = (root / f"data{n}" for n in count())
        self._path = next(self._paths)
        self._synced: dict[str, int] = {}

    def open(self) -> RocksStorage:
        storage = open_rocks(self._path)
        self._watch(storage)
        return storage

    def crash(self, storage: RocksStorage, random: Random) -> RocksStorage:
        left = next(self._paths)
        copy_while_open(storage, self._path, left)
        synced = dict(self._synced)  # closing writes and syncs, which the copy does not see
        storage.close()
        newest_flush = _read_manifest(left / "db").newest_flush
        for name, size in wal_sizes(left).items():
            if int(Path(name).stem) < newest_flush:  # a flush in the background has synced the whole file
                continue
            end = random.randint(synced.get(name, 0), size)
            os.truncate(left / "db" / name, end)
            os.truncate(left / "db" / name, end + random.choice((0, -end % BLOCK_BYTES)))
        self._path = left
        return self.open()

    def crash_in_drop(self, storage: RocksStorage, partition: int, random: Random) -> RocksStorage:
        sync, storage._sync = storage._sync, lambda: None  # type: ignore[method-assign]
        storage.drop(partition, meta=DROPPED)
        storage._sync = sync  # type: ignore[method-assign]
        return self.crash(storage, random)

    def reopens(self) -> bool:
        return True

    def _watch(self, storage: RocksStorage) -> None:
        """Record the size of the log at each sync: the part that a disk must keep."""
        path, sync = self._path, storage._sync

        def watched() -> None:
            sync()
            self._synced = wal_sizes(path)

        self._synced = wal_sizes(path)
        storage._sync = watched  # type: ignore[method-assign]


@pytest.mark.long
class TestRocksContract(StorageContract, ScavengeContract):
    @pytest.fixture
    def backend(self, tmp_path: Path) -> Backend:
        return RocksBackend(tmp_path)


# -- a torn tail, and corruption


@pytest.mark.long
@pytest.mark.parametrize("lost", [1, 7, 100, 800])
@pytest.mark.parametrize("is_padded", [False, True])
def test_an_unacknowledged_torn_tail_is_truncated(tmp_path: Path, lost: int, is_padded: bool) -> None:
    path = tmp_path / "data"
    log = filled(path, 60, unsynced=3)
    end = logged_bytes(wal(path))
    if is_padded:  # a record may end with zeros, which cannot be lost
        erase(wal(path), len(wal(path).read_bytes().rstrip(b"\0")) - lost, end)
    else:
        os.truncate(wal(path), end - lost)
    storage = open_rocks(path)
    log.cut(storage.load(0).last_index + 1)
    assert 60 <= len(log.entries) < 63
    check_equal(storage, [log])
    storage.write([log.write(log.events(("a", 1)))])
    storage.close()
    again = open_rocks(path)
    check_equal(again, [log])
    again.close()


def test_a_killed_store_opens_where_files_cannot_be_linked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError(errno.EPERM, "Operation not permitted")

    path = tmp_path / "data"
    log = filled(path)
    monkeypatch.setattr(os, "link", refuse)
    storage = open_rocks(path)
    check_equal(storage, [log])
    storage.close()
    # Unrecoverable data is preserved there too.
    other = tmp_path / "other" / "data"
    other.parent.mkdir()
    filled(other)
    flip(wal(other), 5000)
    damaged = wal(other)
    found = damaged.read_bytes()
    with pytest.raises(Corrupt, match="synced up to"):
        open_rocks(other)
    assert (other / "wal-before-recovery" / damaged.name).read_bytes() == found


def test_garbage_after_the_synced_part_is_truncated(tmp_path: Path) -> None:
    path = tmp_path / "data"
    log = filled(path)
    with wal(path).open("r+b") as file:
        file.seek(logged_bytes(wal(path)))
        file.write(Random(1).randbytes(5000))
    storage = open_rocks(path)
    check_equal(storage, [log])
    storage.close()


def test_an_unacknowledged_corrupt_record_is_truncated(tmp_path: Path) -> None:
    path = tmp_path / "data"
    log = filled(path, unsynced=1)
    flip(wal(path), logged_bytes(wal(path)) - 30)
    storage = open_rocks(path)
    log.cut(61)
    check_equal(storage, [log])
    storage.close()


@pytest.mark.parametrize("where", [0.05, 0.4, 0.9, 0.999])
def test_a_flipped_bit_in_what_was_synced_is_corruption(tmp_path: Path, where: float) -> None:
    path = tmp_path / "data"
    filled(path)
    log_file = wal(path)
    flip(log_file, int(logged_bytes(log_file) * where))
    damaged = log_file.read_bytes()
    for _ in range(2):  # it is still rejected, and the evidence is kept
        with pytest.raises(Corrupt, match=r"synced up to .*allsource cluster replace"):
            open_rocks(path)
        assert (path / "wal-before-recovery" / log_file.name).read_bytes() == damaged


@pytest.mark.parametrize("left", [0, 300, 30_000])
def test_a_log_that_was_cut_short_is_corruption(tmp_path: Path, left: int) -> None:
    path = tmp_path / "data"
    filled(path)
    os.truncate(wal(path), left)
    with pytest.raises(Corrupt, match="damaged or removed"):
        open_rocks(path)


def test_a_removed_log_is_corruption(tmp_path: Path) -> None:
    path = tmp_path / "data"
    filled(path)
    wal(path).unlink()
    with pytest.raises(Corrupt, match="damaged or removed"):
        open_rocks(path)


@pytest.mark.parametrize("read_only", [False, True])
def test_a_removed_sync_marker_is_corruption_and_is_not_recreated(tmp_path: Path, read_only: bool) -> None:
    path = tmp_path / "data"
    filled(path)
    (path / "SYNCED").unlink()
    for _ in range(2):
        with pytest.raises(Corrupt, match="SYNCED is missing"):
            RocksStorage(claim_existing(path), read_only=read_only)
    assert not (path / "SYNCED").exists()


def test_a_flipped_bit_in_a_table_is_corruption_when_it_is_read(tmp_path: Path) -> None:
    log = flushed(tmp_path)
    table = biggest_table(tmp_path)
    flip(table, table.stat().st_size // 2)
    storage = open_rocks(tmp_path)
    assert storage.entries(0, 1, 1, 1) == log.entries[:1]
    for read in (
        lambda: storage.entries(0, 1, 200, 1 << 30),
        lambda: storage.entries_at(0, range(1, 201)),
        lambda: [storage.entries_at(0, [index]) for index in range(1, 201)],
    ):
        with pytest.raises(Corrupt, match=r"checksum mismatch.*from its peers.*allsource verify"):
            read()
    assert any("checksum mismatch" in fault for fault in storage.verify(0))
    assert list(storage.verify(1)) == []
    storage.close()


@pytest.mark.parametrize("file", ["table", "manifest", "removed table"])
def test_corrupt_files_are_detected_at_startup(tmp_path: Path, file: str) -> None:
    flushed(tmp_path)
    table = biggest_table(tmp_path)
    manifest = next((tmp_path / "db").glob("MANIFEST-*"))
    if file == "table":
        flip(table, table.stat().st_size - 20)
    elif file == "manifest":
        flip(manifest, manifest.stat().st_size // 2)
    else:
        table.unlink()
    with pytest.raises(Corrupt, match="allsource cluster replace"):
        open_and_load(tmp_path)


def open_and_load(path: Path) -> None:
    storage = open_rocks(path)
    try:
        storage.load(0)  # a table is opened when it is first needed
    finally:
        storage.close()


def test_a_bad_last_record_is_found_by_load(tmp_path: Path) -> None:
    storage = open_rocks(tmp_path)
    log = LogModel(0)
    entry = log.events(("a", 1))
    entry.record = entry.record[:-1] + b"?"
    storage.write([log.write(entry)])
    storage.close()
    storage = open_rocks(tmp_path)
    with pytest.raises(Corrupt, match="CRC"):
        storage.load(0)
    assert any("CRC" in fault for fault in storage.verify(0))
    storage.close()


def test_a_stream_without_its_only_version_row_hides_no_other_fault(tmp_path: Path) -> None:
    """Heads are built from those rows, so reading this stream's head fails."""
    storage, log = open_rocks(tmp_path), LogModel(0)
    storage.write([log.write(log.events(("a", 1)), log.events(("b", 1)))])
    batch = storage._database.batch()
    batch.delete(keys.prefix_of(0, "a") + keys.pack_u64(1), storage._database.handles[keys.PARTITION_INDEX])
    id_of_b = log.entries[1].parts[0].first_id
    batch.delete(keys.id_key(0, id_of_b), storage._database.handles[keys.IDS])
    storage._database.write(batch)
    versions, ids, head = storage.verify(0)
    assert "stream 'a', version 1: the index of versions holds nothing" in versions
    assert f"id {id_of_b.hex()}: the index of event ids holds nothing" in ids
    assert "stream 'a' was created, but has no index rows" in head
    storage.close()


def test_a_database_from_another_directory_is_rejected(tmp_path: Path) -> None:
    for name in ("one", "other"):
        open_rocks(tmp_path / name).close()
    shutil.rmtree(tmp_path / "one" / "db")
    with pytest.raises(Corrupt, match="missing"):
        open_rocks(tmp_path / "one")
    shutil.copytree(tmp_path / "other" / "db", tmp_path / "one" / "db")
    with pytest.raises(Corrupt, match="not the database"):
        open_rocks(tmp_path / "one")


# -- who may open it


def test_a_crash_during_initialization_is_repaired(tmp_path: Path) -> None:
    open_rocks(tmp_path).close()
    (tmp_path / "FORMAT").rename(tmp_path / "FORMAT.new")
    storage = open_rocks(tmp_path)
    assert storage.identity.incarnation == 1
    storage.close()
    assert {"FORMAT", "LOCK", "SYNCED", "db"} == {entry.name for entry in tmp_path.iterdir()}


def test_a_directory_cannot_be_opened_twice(tmp_path: Path) -> None:
    storage = open_rocks(tmp_path)
    with pytest.raises(DirectoryInUse, match="in use by this process"):
        open_rocks(tmp_path)
    storage.close()
    open_rocks(tmp_path).close()


def test_a_rejected_open_releases_the_directory(tmp_path: Path) -> None:
    open_rocks(tmp_path).close()
    with pytest.raises(ForeignDirectory):
        open_rocks(tmp_path, node_id="n2")
    open_rocks(tmp_path).close()


# -- a sync that fails, a disk that fills


def test_after_a_failed_sync_every_operation_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    storage = open_rocks(tmp_path)
    log = LogModel(0)

    def refuse(sequence: int) -> None:
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(storage._opened.mark, "advance", refuse)
    storage.write([log.write(log.noop())])
    with pytest.raises(StorageFault, match="must exit"):
        storage.sync()
    monkeypatch.undo()
    for act in (storage.sync, lambda: storage.write([log.write(log.noop())]), lambda: storage.put_meta({})):
        with pytest.raises(StorageFault, match="must exit"):
            act()
    storage.close()


def test_backpressure_comes_before_rejection(tmp_path: Path) -> None:
    storage = open_rocks(tmp_path)
    now, free = 0.0, 1000 << 20
    storage._pressure = Pressure(
        storage._database, 256 << 20, clock=lambda: now, measure=lambda path: FreeSpace(free, 10**6)
    )
    log = LogModel(0)
    assert storage.pressure() is None

    now, free = 1.0, 255 << 20
    error, reason, *_ = storage.pressure() or (None, "")
    assert (error, "disk is full" in reason) == (DiskFull, True)
    storage.write([log.write(log.noop())])  # entries from a remote leader are still written

    now, free = 2.0, 63 << 20
    before = log.copy()
    with pytest.raises(DiskFull, match="nothing was written"):
        storage.write([log.write(log.events(("a", 1)))])
    storage.write([before.write(before.noop())])  # an election needs almost no space
    storage.write([PartitionWrite(0, HardState(9, "n2", 1))])
    before.hard = HardState(9, "n2", 1)
    check_equal(storage, [before])

    now, free = 3.0, 1000 << 20
    assert storage.pressure() is None
    storage.close()


@pytest.mark.parametrize(
    ("free_mib", "inodes", "refused"),
    [
        (255, 10**6, Priority.EVENTS),
        (193, 10**6, Priority.EVENTS),
        (191, 10**6, Priority.BOOKKEEPING),
        (145, 10**6, Priority.BOOKKEEPING),
        (143, 10**6, Priority.MEMBERSHIP),
        (1000, 127, Priority.EVENTS),
        (1000, 59, Priority.BOOKKEEPING),
        (1000, 44, Priority.MEMBERSHIP),
    ],
)
def test_each_priority_is_rejected_while_the_log_can_still_be_written(
    tmp_path: Path, free_mib: int, inodes: int, refused: Priority
) -> None:
    storage = open_rocks(tmp_path)
    pressure = Pressure(storage._database, 256 << 20, measure=lambda _: FreeSpace(free_mib << 20, inodes))
    refusal = pressure.refusal()
    assert refusal is not None
    assert (refusal.error, refusal.up_to) == (DiskFull, refused)
    assert pressure.refuses(64 << 10) is None
    storage.close()


def test_pressure_is_measured_infrequently(tmp_path: Path) -> None:
    storage = open_rocks(tmp_path)
    looks = []
    now = 0.0
    pressure = Pressure(
        storage._database,
        1,
        clock=lambda: now,
        measure=lambda path: looks.append(path) or FreeSpace(1 << 40, 10**6),
    )
    for _ in range(100):
        pressure.refusal()
    assert len(looks) == 1
    now = 0.05
    pressure.refusal()
    assert len(looks) == 1
    now = 0.2
    pressure.refusal()
    assert len(looks) == 2
    storage.close()


def test_pending_write_buffers_cause_backpressure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    storage = open_rocks(tmp_path)

    class Waiting:
        def property_int_value(self, name: str) -> int:
            return 4 if name.endswith("num-immutable-mem-table") else 0

        def property_value(self, name: str) -> str:
            return "0"

    monkeypatch.setitem(storage._database.families, "ids", Waiting())
    error, reason, *_ = storage.pressure() or (None, "")
    assert (error, "4 write buffers of ids" in reason) == (Overloaded, True)
    monkeypatch.undo()
    storage.close()


# -- durability, tuning


def test_durability_os_does_not_sync_each_time(tmp_path: Path) -> None:
    storage = open_rocks(tmp_path, durability="os")
    log = LogModel(0)
    synced = storage._opened.mark.sequence
    storage.write([log.write(log.noop())])
    storage.sync()
    assert storage._opened.mark.sequence == synced
    storage.put_meta({"a": b"1"})
    assert storage._opened.mark.sequence > synced
    storage.close()


def test_a_sync_of_the_log_never_waits_for_that_of_a_whole_table(tmp_path: Path) -> None:
    """Checks the options that RocksDB reports. Without `strict_bytes_per_sync`, which has no setter,
    RocksDB would write back none of a table before its end."""
    open_rocks(tmp_path).close()
    said = max((tmp_path / "db").glob("OPTIONS-*"))
    options = {line.strip() for line in said.read_text().splitlines()}
    assert {
        "bytes_per_sync=2097152",  # with less, slow syncs limit the rate of flushes
        "writable_file_max_buffer_size=262144",
        "strict_bytes_per_sync=true",
    } <= options


def test_open_storage_knows_its_backends(tmp_path: Path) -> None:
    memory = open_storage(backend="memory", node_id="n1")
    assert memory.identity.node_id == "n1"
    memory.close()
    rocks = open_storage(backend="rocksdb", data_dir=tmp_path / "d", partitions=4, node_id="n1")
    assert rocks.partition_count == 4
    rocks.close()
    with pytest.raises(StorageFault, match="choose one of: memory"):
        open_storage(backend="floppy")
    with pytest.raises(StorageFault, match="durability"):
        open_storage(backend="memory", durability="maybe")
    with pytest.raises(StorageFault, match="data_dir"):
        open_storage(backend="rocksdb")


def test_everything_survives_flushes_and_compactions(tmp_path: Path) -> None:
    storage = open_rocks(tmp_path)
    logs = [LogModel(p) for p in range(3)]
    for round_ in range(4):
        for log in logs:
            storage.write([log.write(*[log.events((f"s{i % 7}", 2), data=b"y" * 50) for i in range(20)])])
            log.cut(len(log.entries) - 2)
            storage.write([log.write(truncate_from=len(log.entries) + 1)])
        for family in storage._database.families.values():
            family.flush()
        if round_ == 2:
            for family in storage._database.families.values():
                family.compact_range(None, None)
    check_equal(storage, logs)
    storage.close()
    again = open_rocks(tmp_path)
    check_equal(again, logs)
    again.close()


def test_a_failed_disk_measurement_keeps_the_previous_value(tmp_path: Path) -> None:
    storage, now, answers = open_rocks(tmp_path), [0.0], [10]

    def measure(_: Path) -> FreeSpace:
        if not answers:
            raise OSError(5, "Input/output error")
        return FreeSpace(answers.pop(), 10**6)

    pressure = Pressure(storage._database, 1, clock=lambda: now[0], measure=measure)
    assert pressure.refusal() is None
    now[0] += 1
    assert pressure.refusal() is None
    assert pressure.refuses(20) is not None
    storage.close()


def test_corruption_found_by_a_write_names_its_partition(tmp_path: Path) -> None:
    storage = open_rocks(tmp_path)
    for partition in (1, 2):
        entries = [entry_of(partition, index) for index in (1, 2)]
        storage.write([PartitionWrite(partition, entries=entries)])
    storage._database.events[keys.entry_key(2, 2)] = b"no record"
    writes = [PartitionWrite(1, entries=[entry_of(1, 3)]), PartitionWrite(2, truncate_from=2)]
    with pytest.raises(Corrupt) as caught:
        storage.write(writes)
    assert caught.value.details["partition"] == 2
    assert storage.load(1).last_index == 2
    storage.write(writes[:1])
    assert storage.load(1).last_index == 3
    storage.close()


def entry_of(partition: int, index: int) -> Entry:
    return make_entry(
        partition=partition,
        index=index,
        term=1,
        kind=NOOP,
        first_position=1,
        timestamp_us=0,
    )


def test_a_disk_without_inodes_is_full_too(tmp_path: Path) -> None:
    storage, inodes = open_rocks(tmp_path), [100]
    now = count()
    storage._pressure = Pressure(
        storage._database,
        0,
        clock=lambda: float(next(now)),
        measure=lambda _: FreeSpace(1 << 40, inodes[0]),
    )
    refusal = storage.pressure()
    assert refusal is not None
    assert refusal.error is DiskFull
    assert "100 inodes" in refusal.reason
    log = LogModel(1)
    storage.write([log.write(log.events(("a", 1)))])  # replication continues
    inodes[0] = 10
    with pytest.raises(DiskFull, match="10 inodes"):
        storage.write([log.write(log.events(("a", 1)))])
    assert storage.load(1).last_index == 1
    storage.close()


RUN_FULL = """
import resource, sys
from pathlib import Path
from allsource.storage.model.errors import AllsourceError
from allsource.storage.model.log import HardState, PartitionWrite
from allsource.storage.rocksdb.storage import claim_and_open

def opened():
    return claim_and_open(Path(sys.argv[1]), cluster_id="c", node_id="n", partitions=2)

def limit(size):
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, resource.RLIM_INFINITY))

if sys.argv[2] == "again":
    storage = opened()
    print(storage.load(0).hard.term)
    storage.close()
    limit(0)
    try:
        opened()
    except AllsourceError as error:
        print(type(error).__name__, error.message)
    raise SystemExit
storage = opened()
limit(200_000)  # no file may grow beyond it: the system says so as it does of a full disk
synced = 0
try:
    while True:
        if sys.argv[2] == "named values":
            storage.put_meta({"name": b"n" * 4000})
            continue
        storage.write([PartitionWrite(0, hard=HardState(synced + 1, "n" * 4000, 0))])
        storage.sync()
        synced += 1
except AllsourceError as error:
    print(type(error).__name__, synced, error.message)
limit(resource.RLIM_INFINITY)
for method in (lambda: storage.write([PartitionWrite(0, hard=HardState(9, "", 0))]), storage.sync):
    try:
        method()
    except AllsourceError as error:
        print(type(error).__name__)
storage.close()
"""


@pytest.mark.process
def test_a_disk_that_fills_during_a_write_is_reported_and_loses_nothing(tmp_path: Path) -> None:
    first, write, sync = _run_full(tmp_path, "once")
    term, start = _run_full(tmp_path, "again")
    name, synced, message = first.split(maxsplit=2)
    assert name == write == sync == "DiskRanFull"
    assert "the disk is full" in message
    assert int(term) >= int(synced) > 0
    assert start.startswith("DiskFull cannot use the data directory")


@pytest.mark.process
def test_a_disk_that_fills_during_a_meta_write_is_reported_too(tmp_path: Path) -> None:
    """RocksDB rejects all further writes, so a retryable error would make callers retry forever."""
    first, write, sync = _run_full(tmp_path, "named values")
    assert first.split()[0] == write == sync == "DiskRanFull"


def _run_full(directory: Path, time: str) -> list[str]:
    ran = subprocess.run(
        [sys.executable, "-c", RUN_FULL, str(directory / "data"), time],
        capture_output=True,
        text=True,
        check=False,
    )
    assert ran.returncode == 0, ran.stderr
    return ran.stdout.splitlines()


# -- corrupt blocks


@pytest.mark.long
@pytest.mark.parametrize("met_by", ["read", "compaction"])
def test_a_corrupt_block_affects_only_the_partitions_in_it(tmp_path: Path, met_by: str) -> None:
    """RocksDB rejects all writes once a compaction reads the block, which would crash the node
    repeatedly."""
    with_a_damaged_block(tmp_path)
    storage = open_rocks(tmp_path, options=RocksOptions(write_buffer_bytes=1 << 20))
    assert not storage.is_suspect
    if met_by == "read":
        assert damaged_partitions(storage)
    else:
        compact(storage)
        assert takes_no_write(storage)
    assert storage.is_suspect
    with suppress(Exception):
        storage.close()
    del storage
    gc.collect()

    storage = open_rocks(tmp_path, options=RocksOptions(write_buffer_bytes=1 << 20))
    assert storage.is_suspect
    damaged = damaged_partitions(storage)
    assert 1 <= len(damaged) <= 2
    whole = next(p for p in range(4) if p not in damaged)
    log = LogModel(whole, storage.entries(whole, 1, 100, 1 << 30))
    for _ in range(1200):  # more than the write buffers hold: it flushes, and would compact
        version = len(log.entries) + 1
        new = part("s", version, data=b"y" * 4000)
        storage.write([log.write(log._add(EVENTS, 1, appends=[new]))])
    for family in storage._database.families.values():
        family.flush(wait=True)
    storage.sync()
    assert storage.entries(whole, 1300, 1300, 0)[0].index == 1300
    storage.close()


@pytest.mark.long
def test_a_dropped_partition_frees_its_space(tmp_path: Path) -> None:
    storage, logs = open_rocks(tmp_path), [LogModel(p) for p in range(3)]
    for log in logs:
        entries = [log.events(("s", 1), data=Random(i).randbytes(9000)) for i in range(300)]
        storage.write([log.write(*entries)])
    for family in storage._database.families.values():
        family.flush(wait=True)

    def size() -> int:
        return sum(int(file["size"]) for file in storage._database.db.live_files())

    before, deadline = size(), monotonic() + 60
    storage.drop(1)
    while size() > before * 0.8:
        assert monotonic() < deadline, "the files stay"
    logs[1] = LogModel(1)
    check_equal(storage, logs)
    storage.drop(2)  # still in progress during the close
    storage.close()
    again = open_rocks(tmp_path)
    check_equal(again, [*logs[:2], LogModel(2)])
    again.close()


def test_a_store_that_hit_corruption_releases_its_files_at_once(tmp_path: Path) -> None:
    """A reference cycle between the error and its frames must not keep a cursor open."""
    with_a_damaged_block(tmp_path)
    gc.disable()
    try:
        storage = open_rocks(tmp_path)
        assert damaged_partitions(storage)
        with pytest.raises(Corrupt):
            _ = [storage.entries(partition, 1, 100, 1 << 30) for partition in range(4)]
        storage.close()
        open_rocks(tmp_path).close()
    finally:
        gc.enable()


def test_a_corrupt_partition_is_dropped_and_rewritten(tmp_path: Path) -> None:
    with_a_damaged_block(tmp_path)
    storage = open_rocks(tmp_path)
    logs = [LogModel(p) for p in damaged_partitions(storage)]
    others = [
        LogModel(p, storage.entries(p, 1, 100, 1 << 30)) for p in range(4) if not any(storage.verify(p))
    ]
    for log in logs:
        storage.drop(log.partition)
        assert storage.load(log.partition).last_index == 0
        for _ in range(60):
            storage.write([log.write(log.events(("s", 1), ("other", 2)))])
    check_equal(storage, [*logs, *others])
    storage.close()
    storage = open_rocks(tmp_path)
    check_equal(storage, [*logs, *others])
    storage.close()
