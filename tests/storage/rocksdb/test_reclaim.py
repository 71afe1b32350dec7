"""A dropped partition frees its space in tables and in blob files."""

from __future__ import annotations

import shutil
from contextlib import closing, suppress
from pathlib import Path
from random import Random
from time import monotonic, sleep

import pytest

from allsource.storage.rocksdb import reclaim as tidying
from allsource.storage.rocksdb.reclaim import BlobFile, files_to_collect
from tests.storage.contract import check_equal
from tests.storage.logs import LogModel
from tests.support.rocksdb import copy_while_open, open_rocks, wait_until_idle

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
