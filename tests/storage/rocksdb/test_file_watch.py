"""An open store notices the loss of a file that it needs, and no other change."""

import os
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.rocksdb import copy_while_open, open_rocks
from tests.waiting import until


def delete(path: Path) -> None:
    shutil.rmtree(path) if path.is_dir() else path.unlink()


def replace_with_copy(path: Path) -> None:
    moved = path.rename(path.with_name(f"{path.name}.1"))
    (shutil.copytree if moved.is_dir() else shutil.copy)(moved, path)


def truncate(path: Path) -> None:
    os.truncate(path, 0)


@pytest.mark.parametrize("writes", [0, 1, 3])
@pytest.mark.parametrize("harm", [delete, replace_with_copy, truncate])
def test_the_contents_of_lost_log_files_are_saved(tmp_path: Path, harm, writes: int) -> None:
    open_rocks(tmp_path / "n1").close()
    with closing(open_rocks(tmp_path / "n1")) as storage:
        for number in range(writes):  # each in a log file of its own
            storage._database.db[b"any"] = b""
            storage._database.db.flush(wait=True)
            storage.put_meta({f"key-{number}": b"before"})
        watch = storage.watch_files()
        assert watch.changed() == []
        for log in list(tmp_path.glob("n1/db/*.log")):
            harm(log)
        if writes:
            storage.put_meta({"last": b"after"})
        lost = watch.needed(watch.changed())
        assert bool(lost) == bool(writes or harm is not truncate)
        assert watch.save(lost)
        copy_while_open(storage, tmp_path / "n1", tmp_path / "crashed")
    with closing(open_rocks(tmp_path / "crashed")) as reopened:
        assert [reopened.get_meta(f"key-{number}") for number in range(writes)] == [b"before"] * writes
        assert reopened.get_meta("last") == (b"after" if writes else None)


@pytest.mark.parametrize(
    ("harm", "pattern"),
    [
        *(
            (delete, f"n1/{name}")
            for name in ("FORMAT", "SYNCED", "db/CURRENT", "db/MANIFEST-*", "db/*.sst")
        ),
        *((replace_with_copy, name) for name in ("n1", "n1/db", "n1/SYNCED", "n1/db/MANIFEST-*")),
        (truncate, "n1/db/MANIFEST-*"),
    ],
)
def test_any_other_loss_is_found_and_changes_no_file(tmp_path: Path, harm, pattern: str) -> None:
    with closing(open_rocks(tmp_path / "n1")) as storage:
        storage._database.meta.flush(wait=True)
        storage.put_meta({"key": b"in memory"})
        watch = storage.watch_files()
        watch.changed()
        (path,) = tmp_path.glob(pattern)
        harm(path)
        tables = set(tmp_path.rglob("*.sst"))
        lost = watch.needed(watch.changed())
        assert any(file.is_relative_to(path) for file in lost)
        assert not watch.save(lost)
        assert set(tmp_path.rglob("*.sst")) == tables


def test_the_work_of_the_database_is_not_a_loss(tmp_path: Path) -> None:
    open_rocks(tmp_path / "n1").close()
    with closing(open_rocks(tmp_path / "n1")) as storage:
        watch, deleted, number = storage.watch_files(), set(), 0
        (tmp_path / "n1/db/LOG").unlink()
        while number < 20 or deleted != {".log", ".sst"}:
            number += 1
            storage.put_meta({"key": b"%d" % number})
            storage._database.meta.flush(wait=False)
            if number == 5:
                storage.checkpoint(tmp_path / "checkpoint")
            changed = watch.changed()
            assert watch.needed(changed) == []
            deleted |= {path.suffix for path in changed}


async def test_a_compaction_causes_no_listing_of_all_tables(tmp_path: Path) -> None:
    with closing(open_rocks(tmp_path / "n1")) as storage:
        watch, folder = storage.watch_files(), tmp_path / "n1/db"
        for value in (b"1", b"2"):
            storage.put_meta({"key": value})
            storage._database.meta.flush(wait=True)
        watch.changed()
        newest = max(folder.glob("*.sst"))
        storage._database.meta.compact_range(None, None)
        await until(lambda: f'"file_number": {int(newest.stem)}}}' in (folder / "LOG").read_text())
        assert not newest.exists()
        assert newest not in watch.changed()
