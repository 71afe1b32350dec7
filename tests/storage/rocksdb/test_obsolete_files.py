"""The inputs of a compaction leave the disk, although a point read was using them when it ended."""

from contextlib import closing
from time import monotonic

import pytest

from allsource.storage.rocksdb import purge
from tests.support.rocksdb import open_rocks
from tests.waiting import DEADLINE_S, until

JOBS = ("num-immutable-mem-table", "num-running-flushes", "compaction-pending", "num-running-compactions")


def obsolete_tables(database):
    on_disk = {path.name for path in database.path.glob("*.sst")}
    return on_disk - {table["name"].lstrip("/") for table in database.db.live_files()}


def compact_during_reads(database):
    """Cause automatic compactions of `meta`, until one ends during a read and leaves its inputs."""
    meta, deadline = database.meta, monotonic() + DEADLINE_S

    def figure(name):
        return meta.property_int_value(f"rocksdb.{name}")

    # The property alone also counts a table that was only moved to another level.
    while not (figure("obsolete-sst-files-size") and obsolete_tables(database)):
        assert monotonic() < deadline, "no compaction has left its inputs"
        database.put_meta({b"\xffkey": b"value"})
        meta.flush(wait=False)
        while any(map(figure, JOBS)):
            meta.get([b"\xffkey"] * 1000)


@pytest.fixture
def storage(tmp_path):
    with closing(open_rocks(tmp_path)) as storage:
        yield storage


def test_a_complete_purge_deletes_them(storage, monkeypatch):
    monkeypatch.setattr(purge.Purge, "_collect_blobs", lambda _: compact_during_reads(storage._database))
    storage.purge()
    assert not obsolete_tables(storage._database)


async def test_a_background_purge_deletes_them(storage, monkeypatch):
    database = storage._database
    monkeypatch.setattr(purge.Purge, "_flush", lambda _: compact_during_reads(database))
    assert purge.Purge(database, storage._superseded, storage._reclaimer, complete=False).run(
        purge.REMOVED_BYTES_MIN
    )
    await until(lambda: not obsolete_tables(database))


async def test_reclaiming_a_partition_deletes_them(storage):
    compact_during_reads(storage._database)
    storage._reclaimer.dropped([0])  # it is empty, so RocksDB runs no job that would delete them
    await until(lambda: not obsolete_tables(storage._database))
