"""The zeros ahead of the write-ahead log save growth of the file, and cost no record."""

import errno
import os
import shutil
import subprocess
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from allsource.storage.files.directory import claim_existing
from allsource.storage.model.errors import Corrupt
from allsource.storage.rocksdb.storage import RocksStorage
from allsource.storage.rocksdb.wal import BLOCK_BYTES, log_files
from tests.releases.builds import PREVIOUS, build_of
from tests.storage.contract import PARTITIONS, check_equal
from tests.storage.logs import LogModel
from tests.support.rocksdb import (
    copy_while_open,
    erase,
    filled,
    logged_bytes,
    open_rocks,
    record_ends,
    wal,
)

pytestmark = pytest.mark.long

PAGE_BYTES = 4096


def newest_log(path: Path) -> Path:
    return log_files(path / "db")[-1][1]


def append(storage: RocksStorage, log: LogModel, size: int = 300) -> None:
    storage.write([log.write(log.events(("a", 1), data=b"x" * size))])


def test_each_log_file_grows_by_whole_blocks(tmp_path: Path) -> None:
    log, files = LogModel(0), set()
    with closing(open_rocks(tmp_path)) as storage:
        for _ in range(3):
            sizes = []
            for _ in range(200):
                append(storage, log)
                sizes.append(newest_log(tmp_path).stat().st_size)
            # A new file is found once the padding of the previous one would be used up.
            assert {size for size in sizes if size > BLOCK_BYTES + 1000} == {
                2 * BLOCK_BYTES,
                3 * BLOCK_BYTES,
                4 * BLOCK_BYTES,
            }
            files.add(newest_log(tmp_path))
            storage._database.events.flush(wait=True)
    assert len(files) == 3


def test_padding_ends_with_the_block_and_replaces_no_record(tmp_path: Path) -> None:
    live, log, random = tmp_path / "live", LogModel(0), Random(1)
    with closing(open_rocks(live)) as storage:
        for _ in range(150):
            append(storage, log, random.choice((1, 300, 300, 5000, 15_000, 70_000)))
            if random.random() < 0.05:
                storage._database.events.flush(wait=True)
            file = newest_log(live)
            end = logged_bytes(file)
            assert file.stat().st_size in (end, end + -end % BLOCK_BYTES)
        copy_while_open(storage, live, tmp_path / "killed")
    with closing(open_rocks(tmp_path / "killed")) as storage:
        check_equal(storage, [log])


def test_a_store_that_does_not_sync_is_not_padded(tmp_path: Path) -> None:
    with closing(open_rocks(tmp_path, durability="os")) as storage:
        append(storage, LogModel(0))
        assert 0 < logged_bytes(newest_log(tmp_path)) == newest_log(tmp_path).stat().st_size


def test_a_write_succeeds_if_padding_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> int:
        raise OSError(errno.EMFILE, "Too many open files")

    log = LogModel(0)
    with closing(open_rocks(tmp_path)) as storage:
        with monkeypatch.context() as patch:
            patch.setattr(os, "open", refuse)
            append(storage, log)
        assert newest_log(tmp_path).stat().st_size < BLOCK_BYTES
        append(storage, log)
        assert newest_log(tmp_path).stat().st_size == BLOCK_BYTES
        check_equal(storage, [log])


@pytest.mark.parametrize("read_only", [False, True])
def test_a_power_cut_may_lose_any_unsynced_page_and_keep_later_ones(
    tmp_path: Path, read_only: bool
) -> None:
    source = tmp_path / "data"
    written = filled(source, 20, unsynced=30)
    ends = record_ends(wal(source))
    synced = ends[-32]  # 30 records, one of them in two blocks
    assert synced < BLOCK_BYTES < ends[-1]
    recovered = []
    for page in range(synced // PAGE_BYTES * PAGE_BYTES, ends[-1], PAGE_BYTES):
        path, log = Path(shutil.copytree(source, tmp_path / str(page))), written.copy()
        erase(wal(path), max(page, synced), page + PAGE_BYTES)
        with closing(RocksStorage(claim_existing(path), read_only=read_only)) as storage:
            log.cut(storage.load(0).last_index + 1)
            check_equal(storage, [log])
        recovered.append(len(log.entries))
    assert recovered[0] == 20
    assert recovered == sorted(set(recovered))


@pytest.mark.parametrize("kept", [0, 3, 7, 15, 100])
def test_a_power_cut_may_keep_a_newer_file_and_part_of_a_record_before_it(
    tmp_path: Path, kept: int
) -> None:
    live, path, log = tmp_path / "live", tmp_path / "data", LogModel(0)
    with closing(open_rocks(live)) as storage:
        append(storage, log)
        storage.sync()
        later = log.copy()
        append(storage, later)
        copy_while_open(storage, live, path)
        start, end = record_ends(newest_log(path))[-2:]
        erase(newest_log(path), start + kept, end)
        storage._database.events.flush(wait=True)  # the disk never gets the table
        append(storage, later)
        shutil.copy(newest_log(live), path / "db")
    for _ in range(2):
        with closing(open_rocks(path)) as storage:
            check_equal(storage, [log])
            append(storage, log)


def test_zeros_in_place_of_synced_records_are_corruption(tmp_path: Path) -> None:
    path = tmp_path / "data"
    filled(path)
    erase(wal(path), *record_ends(wal(path))[-2:])
    with pytest.raises(Corrupt, match="synced up to"):
        open_rocks(path)


READER = """
import sys
from pathlib import Path
from allsource.storage.rocksdb.storage import claim_and_open
storage = claim_and_open(Path(sys.argv[1]), cluster_id="c", node_id="n1", partitions=int(sys.argv[2]))
print(storage.load(0).last_index, storage.head(0, "a").version, *storage.verify(0))
storage.close()
"""


def test_the_previous_release_opens_a_killed_store_with_padded_files(tmp_path: Path) -> None:
    live, path, log = tmp_path / "live", tmp_path / "data", LogModel(0)
    with closing(open_rocks(live)) as storage:
        for number in range(200):
            append(storage, log)
            if number == 99:
                storage._database.events.flush(wait=True)
        storage.sync()
        copy_while_open(storage, live, path)
    for _, file in log_files(path / "db"):  # a power cut can keep the padding of a closed file
        os.truncate(file, file.stat().st_size + -file.stat().st_size % BLOCK_BYTES)
    command = [*build_of(PREVIOUS).python, "-c", READER, path, str(PARTITIONS)]
    assert subprocess.run(command, check=True, capture_output=True, text=True).stdout == "200 200\n"
