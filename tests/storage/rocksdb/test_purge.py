"""A purge leaves scavenged data in no file, and in the background costs no more than it frees."""

import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from threading import Event

import pytest

from allsource.storage.model.deletion import deletions
from allsource.storage.model.errors import Corrupt, DiskFull, Overloaded, StorageFault
from allsource.storage.model.log import HardState, PartitionWrite
from allsource.storage.rocksdb import keys, options, purge, superseded
from allsource.storage.rocksdb.contiguity import count_keys
from allsource.storage.rocksdb.database import BlobFile
from allsource.storage.rocksdb.storage import claim_and_open
from tests.seeds import draw_seed
from tests.storage.contract import PARTITIONS, P
from tests.storage.rocksdb.samples import append, found
from tests.storage.scavenge_contract import ALWAYS, NEVER, A, B, Writer, check_lookups

SMALL, LARGE = 200, 20_000


def opened(path):
    return claim_and_open(path, cluster_id="c", node_id="n1", partitions=PARTITIONS, durability="os")


@pytest.fixture
def writer(tmp_path):
    writer = Writer(opened(tmp_path / "n1"))
    yield writer
    writer.storage.close()


def files(writer):
    return {path.name for path in (writer.storage.path / "db").iterdir() if path.suffix != ".json"}


@pytest.mark.parametrize("restarts", [False, True])
def test_erased_data_leaves_the_log_the_tables_and_the_blob_files(writer, restarts):
    erased, kept = [], []
    for round_ in range(3):
        for size in (SMALL, LARGE):
            kept.append(append(writer, B, size))
            erased.append(append(writer, A, size))
        if round_ == 0:
            writer.storage.purge()  # into the bottom level
        elif round_ == 1:
            writer.storage._database.events.flush()  # into level 0
    writer.remove(deletions.erasure(A))
    writer.scavenge(NEVER)
    if restarts:
        writer.storage.close()
        writer.storage = opened(writer.storage.path)
    else:
        assert found(writer, erased) == erased
    writer.storage.purge()
    assert found(writer, erased + kept) == kept
    assert writer.stored() == writer.live()
    check_lookups(writer.storage)


def test_a_purge_of_a_large_store_counts_the_tables_that_it_does_not_merge(writer, monkeypatch):
    monkeypatch.setattr(purge, "MANY_FILES", 0)
    monkeypatch.setattr(purge, "table_names", lambda _: pytest.fail("a listing holds the GIL"))
    samples = [append(writer, A, SMALL)]
    writer.storage.purge()
    writer.remove(deletions.deletion(A))
    writer.scavenge(NEVER)
    writer.storage.purge()
    assert not found(writer, samples)


@pytest.mark.parametrize("many_files", [0, purge.MANY_FILES])
def test_a_purge_is_not_complete_while_an_iterator_keeps_an_old_file(writer, monkeypatch, many_files):
    monkeypatch.setattr(purge, "MANY_FILES", many_files)
    monkeypatch.setattr(purge, "_COUNTING_S", 0)
    samples = [append(writer, A, SMALL)]
    writer.storage.purge()
    cursor = writer.storage._database.events.iter()
    writer.remove(deletions.deletion(A))
    writer.scavenge(NEVER)
    with monkeypatch.context() as patch:
        patch.setattr(purge, "DELETION_WAIT_S", 0.05)
        with pytest.raises(Overloaded):
            writer.storage.purge()
    assert found(writer, samples)
    del cursor
    writer.storage.purge()
    assert not found(writer, samples)


def test_a_lost_table_does_not_hide_an_old_one_from_the_count(writer, monkeypatch, tmp_path):
    monkeypatch.setattr(purge, "MANY_FILES", 0)
    monkeypatch.setattr(purge, "_COUNTING_S", 0)
    database = writer.storage._database
    samples = [append(writer, A, SMALL)]
    writer.storage.purge()
    cursor = database.events.iter()
    writer.remove(deletions.deletion(A))
    writer.scavenge(NEVER)
    monkeypatch.setattr(purge, "DELETION_WAIT_S", 0.05)
    with pytest.raises(Overloaded):
        writer.storage.purge()
    table = database.path / min(purge.table_names(database.events))
    moved = table.rename(tmp_path / "moved")
    with pytest.raises(Overloaded):
        writer.storage.purge()
    moved.rename(table)
    assert found(writer, samples)
    del cursor


def test_a_background_purge_rewrites_nothing_for_a_small_removal(writer):
    for _ in range(100):
        append(writer, B, LARGE)
    append(writer, A, LARGE)
    writer.storage.purge()
    writer.remove(deletions.deletion(A))
    writer.scavenge(ALWAYS)
    before = files(writer)
    writer.storage.purge(complete=False)
    assert files(writer) == before


@pytest.mark.long
@pytest.mark.parametrize("size", [3000, LARGE])
def test_disk_use_levels_off_with_background_purges(writer, monkeypatch, size):
    monkeypatch.setattr(purge, "REMOVED_BYTES_MIN", 1)
    monkeypatch.setattr(purge, "TOMBSTONES_MIN", 1)
    database, live = writer.storage._database, 40
    for step in range(1, 23):
        for _ in range(live // 2):
            append(writer, A, size)
        writer.remove(deletions.truncation(A, max(1, step * live // 2 - live + 1)))
        writer.scavenge(ALWAYS)
        writer.storage.purge(complete=False)
        used = sum(one["size"] for one in database.db.live_files())
        assert used + sum(one.size for one in database.blob_files()) < 2 * live * size
    assert used
    assert count_keys(database.ids).tombstones < live
    check_lookups(writer.storage)


def test_blob_files_are_copied_only_where_the_garbage_pays_for_it():
    blobs = [BlobFile(Path(str(at)), 100, garbage) for at, garbage in enumerate((60, 0, 0, 10, 0))]
    assert purge.worthwhile_files(blobs, 0) == 1
    assert purge.worthwhile_files(blobs, 200) == 0
    assert purge.worthwhile_files([*blobs, BlobFile(Path("5"), 100, 90)], 0) == 6


def test_a_purge_does_not_fill_the_disk_or_read_a_damaged_file(writer, monkeypatch):
    append(writer, A, LARGE)
    before = files(writer)
    with monkeypatch.context() as patch:
        patch.setattr(purge, "free_bytes", lambda path: 1000)
        with pytest.raises(DiskFull):
            writer.storage.purge()
    assert files(writer) <= before  # RocksDB removes its first manifest in the background
    writer.storage.note_damage(Corrupt("Corruption: Blob CRC mismatch"))
    with pytest.raises(Overloaded):
        writer.storage.purge()
    while writer.storage.repair_step(1 << 20):
        pass
    writer.storage.purge()


def test_closing_ends_a_purge_and_releases_the_database(writer, monkeypatch):
    append(writer, A, SMALL)
    waits = Event()

    def wait_for_close(self, files):
        waits.set()
        while True:
            self._check()

    monkeypatch.setattr(purge.Purge, "_await_deletion", wait_for_close)
    with ThreadPoolExecutor(1) as thread:
        purging = thread.submit(writer.storage.purge)
        assert waits.wait(60)
        writer.storage.close()
        assert isinstance(purging.exception(60), StorageFault)
    writer.storage = opened(writer.storage.path)
    assert writer.stored() == writer.live()


def reopen(writer):
    writer.storage.close()
    writer.storage = opened(writer.storage.path)


def spread(writer, count, size):
    """Store `count` files, each with an event of both streams. Returns the samples of `A` and `B`."""
    samples = []
    for _ in range(count):
        samples.append((append(writer, A, size), append(writer, B, size)))
        writer.storage._database.events.flush()
        writer.storage._database.events.compact_range(None, None)
    return [a for a, _ in samples], [b for _, b in samples]


def erase(writer, *versions):
    writer.remove(deletions.erasure(A, versions))
    writer.scavenge(NEVER)


def data_files(writer):
    database = writer.storage._database
    return {*purge.tables_of(database.events), *(file.path for file in database.blob_files())}


@pytest.mark.parametrize("size", [3000, LARGE])
def test_a_purge_rewrites_no_more_files_in_a_larger_store(tmp_path, size):
    def rewritten(count):
        writer = Writer(opened(tmp_path / str(count)))
        samples, _ = spread(writer, count, size)
        before = data_files(writer)
        erase(writer, count - 1)
        reopen(writer)
        with closing(writer.storage):
            writer.storage.purge()
            after = data_files(writer)
            writer.storage.purge()
            assert data_files(writer) == after
            assert found(writer, samples) == [*samples[:-2], samples[-1]]
            return len(before - after)

    assert rewritten(24) == rewritten(6)


@pytest.mark.parametrize("role", [keys.EVENTS, keys.TAGS])
def test_new_rows_in_all_partitions_do_not_widen_a_purge(writer, role):
    storage, database = writer.storage, writer.storage._database
    family = database.families[role]
    # Two levels, and jobs of as many tables as in a large store.
    job_bytes = options.TABLES_PER_JOB * 30_000
    family.set_options({"max_bytes_for_level_base": "100000", "max_compaction_bytes": str(job_bytes)})
    for partition in range(PARTITIONS):
        for index in range(1, 11):
            family[keys.entry_key(partition, index)] = writer.random.randbytes(3000)
        family.compact_range(None, None)
    for index in (1, 2):
        for partition in range(PARTITIONS):
            family[keys.entry_key(partition, 10 + index)] = b"new"
        before, key = purge.table_names(family), keys.entry_key(P, index)
        large = {name for name in before if (database.path / name).stat().st_size > LARGE}
        sample, batch = family[key][100:116], superseded.NotingBatch(database, database.batch())
        batch.delete(key, database.handles[role])
        storage._superseded.commit(batch)
        storage.purge()
        assert not found(writer, [sample])
        assert 1 <= len(large - purge.table_names(family)) <= 2


def test_only_ranges_with_many_tables_between_them_are_compacted_apart():
    tables = [purge.Table(bytes([0, at]), bytes([0, at, 9]), 1) for at in range(100)]
    prefixes = [b"\0\x01\xff", b"\0\x03", b"\0\x03\x01", b"\0\x50\xff"]
    assert purge.ranges_to_compact(prefixes, tables) == [
        (b"\0\x01\xff", b"\0\x04"),
        (b"\0\x50\xff", b"\0\x51"),
    ]


def copy_as_killed(source, target):
    """Copy the files as they are at one instant."""

    def listing():
        return {path: path.stat().st_size for path in source.rglob("*")}

    while True:
        shutil.rmtree(target, ignore_errors=True)
        with suppress(FileNotFoundError, shutil.Error):
            before = listing()
            shutil.copytree(source, target)
            if listing() == before:
                return target


@pytest.mark.long
def test_erased_data_leaves_all_files_after_a_kill_at_any_step(writer, tmp_path, monkeypatch):
    seed = draw_seed()
    writer.random.seed(seed)
    monkeypatch.setattr(superseded, "PREFIXES_MAX", writer.random.choice((2, 1024)))
    (small, kept), (large, also_kept) = spread(writer, 3, SMALL), spread(writer, 6, LARGE)
    reopen(writer)  # the stored record is now outdated by what follows
    versions = writer.random.randint(1, 3), writer.random.randint(7, 9)
    erased = [[*small, *large][version - 1] for version in versions]
    kept += [sample for sample in (*small, *large, *also_kept) if sample not in erased]
    erase(writer, *versions)
    storage, copies = writer.storage, {}

    def kill():
        state = storage._database.db.latest_sequence_number(), frozenset(data_files(writer))
        if state not in copies:
            copies[state] = copy_as_killed(storage.path, tmp_path / f"killed-{len(copies)}")

    monkeypatch.setattr(storage._reclaimer, "check", kill)
    storage.purge()
    assert found(writer, erased + kept) == kept
    assert len(copies) >= 5
    for path in copies.values():
        writer.storage.close()
        writer.storage = opened(path)
        if writer.random.random() < 0.5:
            reopen(writer)
        writer.storage.purge()
        assert found(writer, erased + kept) == kept
        assert writer.stored() == writer.live()


@pytest.mark.parametrize("failing", [1, 2])
def test_the_next_purge_finishes_one_that_failed(writer, monkeypatch, failing):
    samples, _ = spread(writer, 6, LARGE)
    erase(writer, 5)
    merges, merge, oldest = [], purge.Purge._merge_levels, writer.storage._database.blob_files()[0]

    def fail(*given):
        merges.append(1)
        if len(merges) == failing:
            raise DiskFull("no space")
        merge(*given)

    monkeypatch.setattr(purge.Purge, "_merge_levels", fail)
    with pytest.raises(DiskFull):
        writer.storage.purge()
    writer.storage.purge()
    assert not found(writer, [samples[4]])
    assert oldest.path.exists()


@pytest.mark.parametrize("removal", ["truncation", "drop", "deletion"])
def test_a_purge_removes_the_values_and_tombstones_of_every_removal(writer, monkeypatch, removal):
    samples, _ = spread(writer, 4, SMALL)
    writer.write(writer.request(A, labels=("customer:1",)))
    storage = writer.storage
    if removal == "truncation":
        storage.write([PartitionWrite(P, HardState(2), 1, [])])
    elif removal == "drop":
        monkeypatch.setattr(storage._reclaimer, "dropped", lambda _: None)
        storage.drop(P)
    else:
        for stream in (A, B):
            writer.remove(deletions.deletion(stream))
        writer.scavenge(ALWAYS)
    storage.purge()
    assert not found(writer, samples)
    assert not any(count_keys(storage._database.families[role]).tombstones for role in keys.BY_PARTITION)


def test_moving_an_entry_does_not_undo_a_concurrent_erasure(writer, monkeypatch):
    sample, put = append(writer, A, LARGE), superseded.NotingBatch.put

    def erase_first(*given):
        monkeypatch.setattr(superseded.NotingBatch, "put", put)
        erase(writer, 1)
        put(*given)

    monkeypatch.setattr(superseded.NotingBatch, "put", erase_first)
    writer.storage._superseded.write_again([keys.entry_key(P, 1)])
    writer.storage.purge()
    assert not found(writer, [sample])
