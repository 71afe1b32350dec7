"""`verify` and `restore` need no write access to what they read, and change nothing in it."""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from allsource.cli.app import run
from allsource.storage.files.directory import claim_existing
from allsource.storage.model.errors import Corrupt, DirectoryInUse
from allsource.storage.rocksdb.storage import RocksStorage
from tests.support.checkpoints import checkpoint, write_file
from tests.support.rocksdb import biggest_table, flip, flushed, open_rocks


def state(path: Path) -> dict[Path, tuple[int, bytes]]:
    return {
        file: (file.stat().st_mtime_ns, file.read_bytes() if file.is_file() else b"")
        for file in (path, *path.rglob("*"))
    }


def commands(tmp_path: Path) -> list[list[str]]:
    """Restore a backup, then verify it and a restored node."""
    backup, file = str(checkpoint(tmp_path / "backup", [11, 11])), str(write_file(tmp_path / "new"))
    return [
        ["restore", backup, "--into", file],
        ["verify", "--data-dir", backup],
        ["verify", file, "--id", "n1"],
    ]


@pytest.mark.parametrize("has_lock_file", [True, False])
def test_nothing_is_written_and_nothing_is_left(tmp_path, monkeypatch, has_lock_file) -> None:
    (scratch := tmp_path / "tmp").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(scratch))
    for command, name in zip(commands(tmp_path), ("backup", "backup", "new/n1"), strict=True):
        if not has_lock_file:
            (tmp_path / name / "LOCK").unlink(missing_ok=True)
        before = state(tmp_path / name)
        assert run(command) == 0
        assert state(tmp_path / name) == before
    assert list(scratch.iterdir()) == []


@contextmanager
def write_protected(*paths: Path) -> Iterator[None]:
    files = [file for path in paths for file in (path, *path.rglob("*"))]
    for file in files:
        file.chmod(0o500 if file.is_dir() else 0o400)
    try:
        yield
    finally:
        for file in files:
            file.chmod(0o700)


PROGRAM = """
import asyncio, os, sys
from allsource.cli.app import run
from allsource.storage.model.errors import StorageFault
from allsource import RocksDBEventStreamRepository

async def as_repository():
    async with RocksDBEventStreamRepository(sys.argv[1]) as events:
        assert await events.count_streams()
    async with RocksDBEventStreamRepository(sys.argv[1], restore=True):
        pass

assert not os.access(sys.argv[1], os.W_OK)
assert [run(command) for command in {commands}] == [0, 0, 0]
try:
    asyncio.run(as_repository())
except StorageFault as error:
    print(error.message)
"""


@pytest.mark.process
def test_without_write_permission(tmp_path) -> None:
    as_root = os.geteuid() == 0
    if as_root and not shutil.which("setpriv"):
        pytest.skip("root ignores file modes, and setpriv is not installed")
    unprivileged = ["setpriv", "--bounding-set=-dac_override", "--inh-caps=-all"] if as_root else []
    restore, *verify = commands(tmp_path)
    assert run(restore) == 0
    again = [*restore[:-1], str(write_file(tmp_path / "another"))]
    program = PROGRAM.format(commands=[again, *verify])
    with write_protected(tmp_path / "backup", tmp_path / "new" / "n1"):
        line = [*unprivileged, sys.executable, "-c", program, tmp_path / "backup"]
        done = subprocess.run(line, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "read-only checkpoint" in done.stdout


def test_readers_share_a_directory_and_exclude_a_writer(tmp_path) -> None:
    with closing(open_rocks(tmp_path)), pytest.raises(DirectoryInUse):
        claim_existing(tmp_path, read_only=True)
    readers = [claim_existing(tmp_path, read_only=True) for _ in range(2)]
    for reader in readers:
        with pytest.raises(DirectoryInUse) as refused:
            open_rocks(tmp_path)
        assert refused.value.details["pid"] == "unknown"
        reader.release()
    open_rocks(tmp_path).close()


def test_an_error_names_the_file_in_the_backup(tmp_path) -> None:
    flushed(tmp_path)
    table = biggest_table(tmp_path)
    flip(table, table.stat().st_size // 2)
    storage = RocksStorage(claim_existing(tmp_path, read_only=True), read_only=True)
    with closing(storage), pytest.raises(Corrupt, match=f" db/{table.name}"):
        storage.entries(0, 1, 200, 1 << 30)
