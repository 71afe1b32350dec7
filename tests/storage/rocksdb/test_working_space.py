"""One store's part of "Disk space" in docs/guarantees.md. The names begin with the rule's number."""

import asyncio
from contextlib import closing, suppress
from dataclasses import replace
from itertools import count
from random import Random
from shutil import rmtree
from time import monotonic, sleep

import pytest

from allsource import BINARY, NewEvent, RetentionPolicy, open_repository
from allsource.config.disk import working_bytes_on
from allsource.config.values import AUTO, GIB
from allsource.storage.model.deletion import deletions
from allsource.storage.model.errors import DiskFull
from allsource.storage.rocksdb import reclaim, returned_space, working_space
from allsource.storage.rocksdb.database import Database
from allsource.storage.rocksdb.opening import Opened
from allsource.storage.rocksdb.returned_space import ReturnedSpace
from allsource.storage.rocksdb.tables import tables_of
from allsource.storage.rocksdb.working_space import UsableSpace, table_and_blob_bytes, working_bytes
from tests.storage.contract import check_equal
from tests.storage.logs import LogModel
from tests.storage.rocksdb.samples import append, found
from tests.storage.scavenge_contract import NEVER, A, B, Writer
from tests.support.rocksdb import SMALL, open_rocks, wait_until_idle
from tests.support.small_disks import MIB, SmallDisks

pytestmark = pytest.mark.long

TINY = replace(SMALL, write_buffer_bytes=MIB)
RESERVE = 4 * MIB
IN_TABLES, IN_BLOB_FILES = 3000, 30_000


@pytest.fixture
def disks(monkeypatch):
    monkeypatch.setattr(reclaim, "RETRY_S", 0.05)
    monkeypatch.setattr("allsource.storage.rocksdb.pressure._DISK_EVERY_S", 0.005)
    return SmallDisks(monkeypatch)


def opened(path, options=TINY):
    return closing(open_rocks(path, options=options, disk_free_bytes_min=RESERVE, durability="os"))


def until(condition):
    deadline = monotonic() + 60
    while not condition():
        assert monotonic() < deadline
        sleep(0.01)


class Load:
    """Writes entries of one event each to four partitions."""

    def __init__(self, storage, size=IN_TABLES):
        self.storage, self.size = storage, size
        self.logs, self.random = [LogModel(partition) for partition in range(4)], Random(size)

    def step(self):
        """Write about 240 KB."""
        writes = [
            log.write(
                *[
                    log.events(("a", 1), data=self.random.randbytes(self.size))
                    for _ in range(60_000 // self.size)
                ]
            )
            for log in self.logs
        ]
        self.storage.write(writes)

    def fill(self, mib):
        for _ in range(mib * MIB // 240_000):
            self.step()
        for family in self.storage.database.families.values():
            family.flush(wait=True)
        wait_until_idle(self.storage)
        return self


@pytest.mark.parametrize(
    ("disk_gib", "setting", "reserve_mib", "buffer_mib"),
    [(1, AUTO, 64, 4), (1, 300 * MIB, 300, 4), (4, AUTO, 256, 16), (16, AUTO, 256, 64), (999, 0, 0, 64)],
)
def test_the_reserve_and_the_write_buffers_suit_the_disk(
    tmp_path, disks, disk_gib, setting, reserve_mib, buffer_mib
):
    disks.leave(tmp_path, disk_gib * GIB)
    with closing(open_rocks(tmp_path, options=None, disk_free_bytes_min=setting)) as storage:
        assert storage.reserve_bytes == reserve_mib * MIB
        assert storage.database.write_buffer_bytes == buffer_mib * MIB
    assert working_bytes_on(disk_gib * GIB, 64 * MIB) < disk_gib * GIB / 10


def test_10_a_full_store_keeps_half_of_the_reserve_and_frees_a_dropped_replica(tmp_path, disks):
    disks.leave(tmp_path, 40 * MIB)
    with opened(tmp_path) as storage:
        load, free = Load(storage), []

        def compactions_have_ended():
            free.append(disks.free(tmp_path))
            return not working_space.property_of(storage.database.db, "num-running-compactions")

        with suppress(DiskFull):  # as a follower, which continues in the reserve
            while True:
                load.step()
                until(compactions_have_ended)
        assert storage.pressure().error is DiskFull
        assert table_and_blob_bytes(storage.database) > 20 * MIB
        storage.drop(0, 1)
        until(lambda: compactions_have_ended() and storage.pressure() is None)
        assert min(free) >= RESERVE // 2
        assert not storage.keeps_deleted_files()


def test_10_each_store_of_a_machine_keeps_the_working_space_of_all(tmp_path):
    with opened(tmp_path) as storage:
        Load(storage).fill(2)
        alone = working_bytes(storage.database)
    with opened(tmp_path, replace(TINY, stores_on_disk=3)) as storage:
        assert working_bytes(storage.database) == pytest.approx(3 * alone, rel=0.05)


def test_10_the_working_space_covers_tables_of_larger_write_buffers(tmp_path):
    with opened(tmp_path, replace(SMALL, write_buffer_bytes=64 * MIB)) as storage:
        Load(storage).fill(16)
    with opened(tmp_path) as storage:
        (table,) = tables_of(storage.database.events)
        assert working_bytes(storage.database) >= table.size


def test_11_what_a_compaction_has_borrowed_counts_as_usable(tmp_path, monkeypatch):
    with opened(tmp_path) as storage:
        Load(storage).fill(8)
        space, running, real = UsableSpace(storage.database), [0], working_space.property_of
        monkeypatch.setattr(
            working_space,
            "property_of",
            lambda family, name: running[0] if name == "num-running-compactions" else real(family, name),
        )
        usable = space.of(100 * MIB).now
        assert usable < 93 * MIB
        running[0] = 1
        assert [space.of(mib * MIB).now for mib in (98, 94, 100)] == [usable] * 3
        assert space.of(50 * MIB).now == 50 * MIB, "no job borrows more than the working space"
        running[0] = 0
        space.of(94 * MIB)
        assert space.of(94 * MIB).now == usable - 6 * MIB, "another program has taken it"


def test_11_compactions_that_lag_do_not_lower_the_space_that_lasts(tmp_path):
    with opened(tmp_path, TINY) as storage:
        storage.database.events.set_options({"disable_auto_compactions": "true"})
        load = Load(storage)
        while table_and_blob_bytes(storage.database) < 20 * MIB:
            load.step()
        usable = UsableSpace(storage.database).of(100 * MIB)
        assert usable.now <= 80 * MIB
        assert usable.lasting > 85 * MIB


@pytest.mark.parametrize("size", [IN_TABLES, IN_BLOB_FILES])
def test_12_a_drop_stops_rewriting_under_a_snapshot_and_resumes_after_it(
    tmp_path, disks, monkeypatch, size
):
    monkeypatch.setattr(returned_space, "FIRST_PAUSE_S", 3600)
    with opened(tmp_path) as storage:
        load = Load(storage, size).fill(16)
        stored = table_and_blob_bytes(storage.database)
        disks.leave(tmp_path, 28 * MIB)
        disks.take_snapshot(tmp_path)
        storage.drop(0, 2)
        until(storage.keeps_deleted_files)
        wait_until_idle(storage)
        assert disks.free(tmp_path) > 28 * MIB - (3 * MIB if size == IN_BLOB_FILES else stored)
        assert storage.reclaimable_bytes() == 0
        disks.remove_snapshot(tmp_path)
        until(lambda: disks.free(tmp_path) > 28 * MIB + 0.4 * stored and not storage.keeps_deleted_files())
        check_equal(storage, load.logs[1::2])


@pytest.mark.parametrize("is_idle", [False, True])
def test_12_a_verdict_is_tested_after_pauses_that_grow(tmp_path, disks, is_idle):
    with opened(tmp_path) as storage:
        Load(storage).fill(8)
        disks.leave(tmp_path, 24 * MIB)
        now, pauses = [0], []
        returned = ReturnedSpace(storage.database, storage._pressure, lambda: now[0])

        def delete_a_file(*, lost):
            (file := tmp_path / "db" / "old").write_bytes(bytes(MIB))
            with returned.measuring():
                file.unlink()
                disks.enlarge(tmp_path, -lost)

        for _ in range(2):
            delete_a_file(lost=MIB)
            assert returned.is_withheld
            for waited in count(0, 5):
                returned.look_again(is_idle=is_idle)
                if not returned.is_withheld if is_idle else returned.allows(0):
                    pauses.append(waited)
                    break
                now[0] += 5
        assert pauses == ([600, 2400] if is_idle else [5, 20])
        assert is_idle or not returned.allows(24 * MIB), "appends need that space"
        delete_a_file(lost=0)
        assert not returned.is_withheld


@pytest.mark.parametrize("keeper", ["checkpoint", "snapshot"])
def test_10_a_purge_does_not_fill_the_disk_with_copies_of_kept_files(tmp_path, disks, keeper):
    path = tmp_path / "n1"
    with opened(path) as storage:
        writer, samples = Writer(storage), []
        for _ in range(200):
            samples.append(append(writer, A, 100))
            for _ in range(50):
                append(writer, B, IN_TABLES)
        writer.remove(deletions.erasure(A))
        writer.scavenge(NEVER)
        wait_until_idle(storage)
        if keeper == "checkpoint":
            storage.checkpoint(path / "kept")
        else:
            disks.take_snapshot(path)
        disks.leave(path, working_bytes(storage.database) + 2 * RESERVE)
        with pytest.raises(DiskFull, match=keeper):
            storage.purge()
        assert disks.free(path) >= RESERVE // 2
        if keeper == "checkpoint":
            rmtree(path / "kept")
        else:
            disks.remove_snapshot(path)
        storage.purge()
        assert not found(writer, samples[::20])


async def test_10_a_full_repository_frees_deleted_events_that_share_entries_with_others(
    tmp_path, disks, monkeypatch
):
    disks.leave(tmp_path, 64 * MIB)
    random, free, write = Random(0), [], Database.write
    async with open_repository(f"rocksdb://{tmp_path}/data") as repository:

        async def fill(stream):
            for _ in range(32):
                await repository.append(stream, [NewEvent("E", random.randbytes(2000), encoding=BINARY)])

        await asyncio.gather(*(fill(f"{kind}-{number}") for number in range(100) for kind in "abc"))
        disks.leave(tmp_path, before := 8 * MIB)
        await repository.set_retention([RetentionPolicy("a-", max_count=1)])
        monkeypatch.setattr(
            Database, "write", lambda *call: (write(*call), free.append(disks.free(tmp_path)))
        )
        await repository.scavenge()
        assert min(free) >= 2 * MIB
        assert disks.free(tmp_path) > before + 3 * MIB
        await repository.append("b-0", [NewEvent.json("E", 1)])


def test_10_a_rewrite_is_refused_at_half_of_the_reserve(tmp_path, disks):
    with opened(tmp_path) as storage:
        writer = Writer(storage)
        sample = append(writer, A, IN_TABLES)
        writer.remove(deletions.erasure(A))
        disks.leave(tmp_path, RESERVE // 4)
        until(storage.pressure)
        with pytest.raises(DiskFull):
            writer.scavenge(NEVER)
        disks.enlarge(tmp_path, 4 * RESERVE)
        until(lambda: not storage.pressure())
        writer.scavenge(NEVER)
        storage.purge()
        assert not found(writer, [sample])


def test_10_after_a_start_compactions_wait_for_their_working_space(tmp_path, disks):
    def level0(storage):
        return int(storage.database.events.property_value("rocksdb.num-files-at-level0"))

    with opened(tmp_path, replace(SMALL, write_buffer_bytes=64 * MIB)) as storage:
        storage.database.events.set_options({"disable_auto_compactions": "true"})
        load = Load(storage)
        for _ in range(4):
            for _ in range(16):
                load.step()
            storage.database.events.flush(wait=True)
    disks.leave(tmp_path, 10 * MIB)
    with opened(tmp_path) as storage:
        assert storage.pressure().error is DiskFull
        until(lambda: not working_space.property_of(storage.database.db, "num-running-compactions"))
        assert level0(storage) == 4
        disks.enlarge(tmp_path, storage.missing_bytes())
        until(lambda: not storage.pressure() and level0(storage) == 0)


@pytest.mark.parametrize("is_noticed", [False, True])
def test_closing_on_a_full_disk_is_no_failed_sync(tmp_path, disks, monkeypatch, is_noticed):
    failed, sync = [], Opened.sync

    def write(*_):
        failed.append(True)
        raise Exception("IO error: No space left on device")

    def sync_unless_failed(self):
        if failed:
            raise Exception("IO error: Writer has previous error")
        sync(self)

    with monkeypatch.context() as patch, opened(tmp_path) as storage:
        load = Load(storage)
        load.step()
        if is_noticed:
            disks.leave(tmp_path, 0)
            until(storage.pressure)
        patch.setattr(Database, "write", write)
        patch.setattr(Opened, "sync", sync_unless_failed)
    assert bool(failed) != is_noticed
    with opened(tmp_path) as storage:
        check_equal(storage, load.logs)
