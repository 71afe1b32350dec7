"""A dropped partition frees its space in tables and in blob files."""

import errno
import shutil
from contextlib import closing, suppress
from pathlib import Path
from random import Random
from threading import Event
from time import monotonic, sleep

import pytest

from allsource.storage.files.directory import CHECKPOINTS
from allsource.storage.model.errors import DiskFull
from allsource.storage.rocksdb import reclaim as tidying
from allsource.storage.rocksdb.pressure import FreeSpace, Pressure
from allsource.storage.rocksdb.reclaim import BlobFile, files_to_collect, worth_collecting
from tests.storage.contract import check_equal
from tests.storage.logs import LogModel
from tests.support.rocksdb import copy_while_open, open_rocks, wait_until_idle
from tests.support.small_disks import MIB, SmallDisks

pytestmark = pytest.mark.long

SMALL_EVENT, LARGE_EVENT = 8, 9000


def filled(storage, size: int) -> list[LogModel]:
    """Four partitions, mixed in every file."""
    logs, random = [LogModel(partition) for partition in range(4)], Random(size)
    for _ in range(3):
        for log in logs:
            streams = [f"{random.randbytes(12).hex()}{{t}}" for _ in range(40)]
            storage.write([log.write(*[log.events((s, 1), data=random.randbytes(size)) for s in streams])])
        for family in storage._database.families.values():
            family.flush(wait=True)
    return logs


def used(path: Path) -> int:
    total = 0
    for file in (path / "db").iterdir():
        if file.suffix in (".sst", ".blob", ".log"):
            with suppress(FileNotFoundError):
                total += file.stat().st_size
    return total


def drop_half(storage, logs: list[LogModel]) -> None:
    for partition in (0, 2):
        storage.drop(partition)
        logs[partition] = LogModel(partition)


def wait_until_halved(storage, before: int) -> None:
    deadline = monotonic() + 60
    wait_until_idle(storage)
    while used(storage.path) > before * 0.58:
        assert monotonic() < deadline, f"{used(storage.path)} of {before} bytes are still used"
        sleep(0.01)


@pytest.mark.parametrize("size", [SMALL_EVENT, LARGE_EVENT])
def test_dropping_half_of_the_partitions_frees_half_of_the_space(tmp_path, size) -> None:
    with closing(open_rocks(tmp_path)) as storage:
        logs = filled(storage, size)
        before = used(tmp_path)
        drop_half(storage, logs)
        wait_until_halved(storage, before)
        check_equal(storage, logs)


@pytest.mark.parametrize("size", [SMALL_EVENT, LARGE_EVENT])
@pytest.mark.parametrize("ending", ["killed before the compaction", "killed after it", "closed at once"])
def test_the_work_resumes_after_a_restart(tmp_path, monkeypatch, size, ending) -> None:
    live, path = tmp_path / "live", tmp_path / "copy"
    with monkeypatch.context() as patch, closing(open_rocks(live)) as storage:
        logs = filled(storage, size)
        before = used(live)
        if ending != "closed at once":
            patch.setattr(tidying.Reclaimer, "_reclaim" if "before" in ending else "_collect_blobs", print)
        drop_half(storage, logs)
        if ending != "closed at once":
            copy_while_open(storage, live, path)
    with closing(open_rocks(path if path.exists() else live)) as storage:
        wait_until_halved(storage, before)
        check_equal(storage, logs)


def test_a_nearly_full_disk_is_freed_one_file_at_a_time(tmp_path, monkeypatch) -> None:
    with closing(open_rocks(tmp_path)) as storage:
        logs = filled(storage, LARGE_EVENT)
        before, copied = used(tmp_path), []
        compact = tidying.Reclaimer._compact

        def watched(self, family, begin, end) -> None:
            old = {file.path for file in storage._database.blob_files()}
            compact(self, family, begin, end)
            copied.append(sum(file.size for file in storage._database.blob_files() if file.path not in old))

        monkeypatch.setattr(tidying.Reclaimer, "_compact", watched)
        monkeypatch.setattr(tidying, "free_bytes", lambda _: before // 4)
        storage.drop(0, 2)
        wait_until_halved(storage, before)
        assert 0 < max(copied) <= before // 4
        check_equal(storage, logs[1::2])


def test_files_that_a_checkpoint_shares_are_collected_after_its_removal(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(tidying, "RETRY_S", 0.01)
    path = tmp_path / "data"
    with closing(open_rocks(path)) as storage:
        logs = filled(storage, LARGE_EVENT)
        before, blobs = used(path), set(path.glob("db/*.blob"))
        storage.checkpoint(tmp_path / "checkpoint")
        drop_half(storage, logs)
        wait_until_idle(storage)
        assert set(path.glob("db/*.blob")) == blobs
        shutil.rmtree(tmp_path / "checkpoint")
        wait_until_halved(storage, before)
        check_equal(storage, logs)


@pytest.mark.parametrize(("free", "count"), [(0, 0), (60, 1), (199, 1), (200, 2), (10_000, 3)])
def test_a_round_takes_the_files_that_fit_up_to_the_last_with_garbage(free, count) -> None:
    files = [BlobFile(Path(), *sizes) for sizes in ((100, 50), (50, 0), (100, 50), (100, 0))]
    assert files_to_collect(files, free) == count


@pytest.mark.parametrize(
    ("garbage", "tables", "count"),
    [([30, 30, 30], 0, 3), ([500, 0, 0, 1], 0, 1), ([0, 0, 500], 0, 3), ([500], 100_000, 0), ([], 0, 0)],
)
def test_a_little_garbage_does_not_pay_for_copying_much(garbage, tables, count) -> None:
    assert len(worth_collecting([BlobFile(Path(), 1000, each) for each in garbage], tables)) == count


@pytest.mark.parametrize("size", [3000, LARGE_EVENT])
def test_the_work_waits_for_space_and_continues_when_the_missing_bytes_are_free(
    tmp_path, monkeypatch, size
) -> None:
    monkeypatch.setattr(tidying, "RETRY_S", 0.01)
    disks = SmallDisks(monkeypatch)
    with closing(open_rocks(tmp_path, disk_free_bytes_min=MIB // 4)) as storage:
        logs = filled(storage, size)
        before, blobs = used(tmp_path), set(tmp_path.glob("db/*.blob"))
        disks.leave(tmp_path, MIB // 4)
        storage.drop(0, 2)
        wait_until_idle(storage)
        assert used(tmp_path) > 0.9 * before
        assert set(tmp_path.glob("db/*.blob")) == blobs
        while not (missing := storage.missing_bytes()):  # until the next measurement
            sleep(0.01)
        disks.enlarge(tmp_path, missing)
        wait_until_halved(storage, before)
        check_equal(storage, logs[1::2])


def test_a_round_leaves_the_reserve_free(tmp_path, monkeypatch) -> None:
    disks, reserve, spare = SmallDisks(monkeypatch), 8 * MIB, 2 * MIB
    with closing(open_rocks(tmp_path, disk_free_bytes_min=reserve)) as storage:
        filled(storage, LARGE_EVENT)
        before, rounds, collecting = used(tmp_path), [], tidying.collecting

        def watched(database, count, total):
            copied = sum(file.size - file.garbage for file in database.blob_files()[:count])
            rounds.append(disks.free(tmp_path) - copied)
            return collecting(database, count, total)

        monkeypatch.setattr(tidying, "collecting", watched)
        disks.leave(tmp_path, reserve + spare)
        storage.drop(0, 2)
        wait_until_halved(storage, before)
        assert len(rounds) > 1
        assert min(rounds) > reserve


def rounds_of_collection(monkeypatch) -> list[tuple[int, int]]:
    rounds, collecting = [], tidying.collecting
    monkeypatch.setattr(
        tidying, "collecting", lambda db, *files: rounds.append(files) or collecting(db, *files)
    )
    return rounds


def test_with_enough_space_one_round_takes_all_files(tmp_path, monkeypatch) -> None:
    with closing(open_rocks(tmp_path)) as storage:
        log = filled(storage, LARGE_EVENT)[1]
        storage.write([log.write(log.events(("newest", 1), data=Random(1).randbytes(LARGE_EVENT)))])
        storage.database.events.flush(wait=True)  # a file that will have no garbage
        before, rounds = used(tmp_path), rounds_of_collection(monkeypatch)
        storage.drop(0, 2)
        wait_until_halved(storage, before)
        assert rounds == [(4, 4)]


def test_a_few_large_events_are_not_worth_the_reserve(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(Pressure, "spare_bytes", lambda *_: 0)
    with closing(open_rocks(tmp_path)) as storage:
        log = filled(storage, 3000)[0]
        for other in (log, LogModel(4)):
            storage.write([other.write(other.events(("large", 1), data=Random(1).randbytes(50_000)))])
        storage.database.events.flush(wait=True)
        before, rounds = used(tmp_path), rounds_of_collection(monkeypatch)
        storage.drop(0)
        wait_until_idle(storage)
        assert used(tmp_path) < 0.9 * before
        assert (rounds, storage.reclaimable_bytes()) == ([], 0)


@pytest.mark.parametrize("size", [3000, LARGE_EVENT])
def test_a_checkpoints_files_are_neither_copied_into_the_reserve_nor_reclaimable(
    tmp_path, monkeypatch, size
) -> None:
    def until(condition) -> None:
        deadline = monotonic() + 60
        while storage.replica_bytes() and not condition():
            assert monotonic() < deadline
            sleep(0.01)

    monkeypatch.setattr(tidying, "RETRY_S", 0.01)
    disks, reserve = SmallDisks(monkeypatch), 8 * MIB
    with closing(open_rocks(tmp_path, disk_free_bytes_min=reserve)) as storage:
        logs, checkpoint = filled(storage, size), tmp_path / CHECKPOINTS / "monday"
        checkpoint.parent.mkdir(exist_ok=True)
        storage.checkpoint(checkpoint)
        assert storage.is_checkpointed()
        before = used(tmp_path)
        disks.leave(tmp_path, reserve + MIB // 2)
        storage.drop(0, 2)
        wait_until_idle(storage)
        assert disks.free(tmp_path) >= reserve
        assert storage.reclaimable_bytes() == 0
        shutil.rmtree(checkpoint)
        wait_until_halved(storage, before)
        until(lambda: not storage.is_checkpointed())
        check_equal(storage, logs[1::2])


def test_a_checkpoint_of_almost_nothing_does_not_hold_up_a_full_store(tmp_path, monkeypatch) -> None:
    disks, reserve = SmallDisks(monkeypatch), 16 * MIB
    with closing(open_rocks(tmp_path, disk_free_bytes_min=reserve)) as storage:
        other = LogModel(7)
        storage.write([other.write(other.events(("first", 1)))])
        for family in storage.database.families.values():
            family.flush(wait=True)
            family.set_options({"disable_auto_compactions": "true"})
        (tmp_path / CHECKPOINTS).mkdir(exist_ok=True)
        storage.checkpoint(tmp_path / CHECKPOINTS / "forgotten")
        filled(storage, 3000)
        before = used(tmp_path)
        disks.leave(tmp_path, reserve // 2)
        storage.drop(0, 2)
        wait_until_halved(storage, before)


def test_the_output_of_a_running_step_does_not_lower_the_space_that_a_drop_leads_to(
    tmp_path, monkeypatch
) -> None:
    disks, collecting = SmallDisks(monkeypatch), tidying.collecting
    with closing(open_rocks(tmp_path, disk_free_bytes_min=MIB)) as storage:
        filled(storage, LARGE_EVENT)
        while sum(storage.replica_bytes().values()) < 0.8 * used(tmp_path):  # until the files are measured
            sleep(0.01)
        wait_until_idle(storage)
        storage.disk_space()  # otherwise a flush could seem to have borrowed what the disk loses now
        disks.leave(tmp_path, 64 * MIB)
        expected = storage.disk_space()[0] + 2 * storage.replica_bytes()[0]
        has_begun, may_end = Event(), Event()

        def held(*arguments):
            has_begun.set()
            may_end.wait(60)
            return collecting(*arguments)

        monkeypatch.setattr(tidying, "collecting", held)
        storage.drop(0, 2)
        assert has_begun.wait(60)
        disks.enlarge(tmp_path, -2 * MIB)  # the step's output
        seen = storage.disk_space()[0] + storage.reclaimable_bytes()
        may_end.set()
        assert seen > expected - MIB // 4


def test_entries_leave_the_space_that_the_work_needs(tmp_path) -> None:
    with closing(open_rocks(tmp_path)) as storage:
        pressure = Pressure(
            storage.database, 256 * MIB, clock=float, measure=lambda _: FreeSpace(200 * MIB, 10**6)
        )
        with pressure.claiming(150 * MIB, 200 * MIB):
            assert pressure.refuses(20 * MIB) is None
            assert pressure.refuses(40 * MIB) is not None
        with pressure.reclaiming():  # between two steps
            assert pressure.refuses(40 * MIB) is not None
            assert pressure.missing_bytes(0) == 0
        assert pressure.refuses(40 * MIB) is None


def test_a_disk_without_any_space_rejects_every_write_and_harms_nothing(tmp_path, monkeypatch) -> None:
    disks = SmallDisks(monkeypatch)
    with closing(open_rocks(tmp_path, disk_free_bytes_min=8 * MIB)) as storage:
        logs, other = filled(storage, SMALL_EVENT), LogModel(4)
        disks.leave(tmp_path, 0)
        while not storage.missing_bytes():  # until the next measurement
            sleep(0.01)
        for write in (
            lambda: storage.drop(0),
            lambda: storage.put_meta({"a": b"b"}),
            lambda: storage.write([other.write(other.noop())]),
        ):
            with pytest.raises(DiskFull):
                write()
        check_equal(storage, logs)


def test_a_start_without_space_says_how_much_to_free(tmp_path, monkeypatch) -> None:
    def no_space(*_, **__):
        raise OSError(errno.ENOSPC, "No space left on device")

    live, killed = tmp_path / "live", tmp_path / "killed"
    with closing(open_rocks(live)) as storage:
        log = LogModel(0)
        storage.write([log.write(log.events(("a", 1), data=Random(1).randbytes(MIB // 2)))])
        copy_while_open(storage, live, killed)
    SmallDisks(monkeypatch).leave(killed, 0)
    monkeypatch.setattr("allsource.storage.rocksdb.opening.open_recovered", no_space)
    with pytest.raises(DiskFull, match=" 2 MiB"):
        open_rocks(killed)
