"""A purge leaves scavenged data in no file, and in the background costs no more than it frees."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

import pytest

from allsource.storage.model.appends.append import AppendRequest, append_part
from allsource.storage.model.deletion import deletions
from allsource.storage.model.errors import Corrupt, DiskFull, Overloaded, StorageFault
from allsource.storage.model.events import BINARY, NewEvent
from allsource.storage.rocksdb import purge
from allsource.storage.rocksdb.contiguity import count_keys
from allsource.storage.rocksdb.database import BlobFile
from allsource.storage.rocksdb.storage import claim_and_open
from tests.storage.contract import PARTITIONS
from tests.storage.scavenge_contract import ALWAYS, NEVER, A, B, Writer, check_lookups

SMALL, LARGE = 200, 20_000


def opened(path):
    return claim_and_open(path, cluster_id="c", node_id="n1", partitions=PARTITIONS, durability="os")


@pytest.fixture
def writer(tmp_path):
    writer = Writer(opened(tmp_path / "n1"))
    yield writer
    writer.storage.close()


def append(writer, stream, size):
    """Store incompressible data, and return a sample that a search of the files can find."""
    data = writer.random.randbytes(size)
    event = NewEvent("Tested", data, encoding=BINARY)
    writer.write(AppendRequest((append_part(stream, [event], "any"),)))
    return data[size // 2 : size // 2 + 16]


def found(writer, samples):
    contents = [path.read_bytes() for path in writer.storage.path.rglob("*") if path.is_file()]
    return [sample for sample in samples if any(sample in content for content in contents)]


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


def test_a_purge_is_not_complete_while_an_iterator_keeps_an_old_file(writer, monkeypatch):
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
