"""A power cut keeps any subset of the unsynced pages of the write-ahead log, and the others read as zeros.
Recovery must yield a prefix of the writes that includes every synced one."""

import shutil
from collections.abc import Iterator
from contextlib import closing, suppress
from itertools import combinations
from pathlib import Path

import pytest

from allsource.storage.files.synced import SyncedMark
from allsource.storage.model.errors import Corrupt
from allsource.storage.rocksdb.database import Database, open_recovered
from allsource.storage.rocksdb.keys import META
from allsource.storage.rocksdb.wal import BLOCK_BYTES, log_files
from tests.support.rocksdb import SMALL, erase, logged_bytes

PAGE = 4096


class Written:
    """A database whose records end at chosen offsets of its log. Each writes its own number as a key."""

    def __init__(
        self, directory: Path, synced: list[int], unsynced: list[int], *, continues: bool = False
    ) -> None:
        """With `continues`, one more write is in a newer log file."""
        self.path = directory / "written"
        self.ends = [*synced, *unsynced]
        self.synced_bytes = synced[-1] if synced else 0
        live = directory / "live"
        with closing(Database(live, SMALL)) as database:
            self._log = log_files(live)[-1][1]
            assert logged_bytes(self._log) == 0
            for number, end in enumerate(self.ends):
                self._write(database, number, end)
            self.path.mkdir()
            for file in live.iterdir():
                with suppress(FileNotFoundError):  # RocksDB deletes obsolete files in the background
                    shutil.copy(file, self.path)
            if continues:
                database.meta.flush(wait=True)  # the disk never gets the table
                database.put_meta({b"k%c" % len(self.ends): b"x"})
                shutil.copy(log_files(live)[-1][1], self.path)
        SyncedMark.write(directory / "SYNCED", len(synced))

    def _write(self, database: Database, number: int, end: int) -> None:
        start = logged_bytes(self._log)
        start += left if (left := -start % BLOCK_BYTES) < 7 else 0
        fragments = (end - 1) // BLOCK_BYTES - start // BLOCK_BYTES + 1
        size = end - start - 7 * fragments - 19  # a batch's header, the key, and a length of two bytes
        database.put_meta({b"k%c" % number: b"x" * (size - (size > 1 << 14))})
        assert logged_bytes(self._log) == end

    def without(self, lost: list[range], *, is_padded: bool = False) -> Path:
        """A copy in which these bytes of the log are zeros."""
        path = self.path.with_name("db")
        shutil.rmtree(path, ignore_errors=True)
        log = Path(shutil.copytree(self.path, path), self._log.name)
        if is_padded:
            erase(log, self.ends[-1], self.ends[-1] + -self.ends[-1] % BLOCK_BYTES)
        for gap in lost:
            erase(log, gap.start, gap.stop)
        return path

    def recovered(self, path: Path, *, read_only: bool) -> list[int]:
        with (
            closing(SyncedMark(path.with_name("SYNCED"))) as mark,
            closing(open_recovered(path, SMALL, mark, read_only=read_only)) as database,
        ):
            return [key[1] for key, _ in database.scan(META, b"k")]

    def before(self, lost: list[range]) -> list[int]:
        """The writes that end before the first lost byte."""
        return [number for number, end in enumerate(self.ends) if all(end <= gap.start for gap in lost)]

    def subsets_of_pages(self) -> Iterator[list[range]]:
        starts = range(self.synced_bytes // PAGE * PAGE, self.ends[-1], PAGE)
        pages = [range(max(at, self.synced_bytes), min(at + PAGE, self.ends[-1])) for at in starts]
        for count in range(len(pages) + 1):
            yield from map(list, combinations(pages, count))


SYNCED = [1000, BLOCK_BYTES - PAGE - 1000]
AFTER = [BLOCK_BYTES + 1000, BLOCK_BYTES + PAGE + 1000]
UNSYNCED = {
    "one write in two blocks": AFTER[1:],
    "a write in two blocks, among others": [BLOCK_BYTES - PAGE, BLOCK_BYTES - 1000, *AFTER],
    "a write that ends with its block": [BLOCK_BYTES - PAGE, BLOCK_BYTES, *AFTER],
    "a header in two pages, and a block's trailer": [BLOCK_BYTES - PAGE - 4, BLOCK_BYTES - 6, *AFTER],
}


@pytest.mark.long
@pytest.mark.parametrize("layout", UNSYNCED)
def test_every_subset_of_the_unsynced_pages_recovers_as_a_prefix(tmp_path: Path, layout: str) -> None:
    written = Written(tmp_path, SYNCED, UNSYNCED[layout])
    for lost in written.subsets_of_pages():
        for is_padded in (False, True):
            path = written.without(lost, is_padded=is_padded)
            assert written.recovered(path, read_only=not is_padded) == written.before(lost), lost


@pytest.mark.parametrize(
    ("synced", "lost", "continues"),
    [
        ([], range(BLOCK_BYTES), False),
        ([1000], range(1000, PAGE), True),
        ([1000], range(2000, PAGE), False),  # the page was written back between two writes
        ([1000], range(BLOCK_BYTES, 2 * BLOCK_BYTES), True),
    ],
)
def test_the_writes_after_zeros_are_not_replayed(
    tmp_path: Path, synced: list[int], lost: range, continues: bool
) -> None:
    unsynced = [2000, BLOCK_BYTES, 2 * BLOCK_BYTES, 2 * BLOCK_BYTES + 1000]
    written = Written(tmp_path, synced, unsynced, continues=continues)
    path = written.without([lost])
    for read_only in (True, False, True):
        assert written.recovered(path, read_only=read_only) == written.before([lost])


@pytest.mark.parametrize("read_only", [False, True])
def test_zeros_between_synced_writes_are_corruption(tmp_path: Path, read_only: bool) -> None:
    written = Written(tmp_path, [1000, BLOCK_BYTES, BLOCK_BYTES + 1000], [])
    path = written.without([range(1000, PAGE)])
    found = {file: file.read_bytes() for file in path.iterdir()}
    with pytest.raises(Corrupt):
        written.recovered(path, read_only=read_only)
    assert {file: file.read_bytes() for file in path.iterdir()} == found
