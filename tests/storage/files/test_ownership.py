"""What root writes into a service's directories stays readable for the service."""

import os
from pathlib import Path

import pytest

from allsource.cli.backup.stores import Directory
from allsource.storage.files.atomic import NewFile, put
from allsource.storage.files.directory import claim_existing, claim_to_restore, restored
from allsource.storage.rocksdb.storage import RocksStorage
from tests.support.rocksdb import open_rocks

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can change the owner of a file")

SERVICE, ROOT = (4321, 8765), (0, os.getegid())


@pytest.fixture
def home(tmp_path: Path) -> Path:
    (home := tmp_path / "home").mkdir(0o700)
    os.chown(home, *SERVICE)
    return home


def owners(directory: Path) -> set[tuple[int, int]]:
    return {(path.lstat().st_uid, path.lstat().st_gid) for path in directory.rglob("*")}


def test_a_restore_and_a_later_repair_keep_the_owner(home: Path, tmp_path: Path) -> None:
    (tmp_path / "data").symlink_to(home)
    path = tmp_path / "data/cluster/n1"
    storage = RocksStorage(claim_to_restore(path, "c", "n1", 2, b"plan", resumes=False))
    restored(path)
    storage.close()
    assert owners(home) == {SERVICE}
    RocksStorage(claim_existing(path)).close()
    assert owners(home) == {SERVICE}


def test_a_reader_changes_no_owner_and_a_writer_follows_no_link(home: Path, tmp_path: Path) -> None:
    open_rocks(home).close()
    (outside := tmp_path / "outside").mkdir()
    for file in (outside / "a", outside / "b", home / "note"):
        file.touch()
    (home / "to-directory").symlink_to(outside)
    (home / "to-file").symlink_to(outside / "a")
    (home / "hard").hardlink_to(outside / "b")
    claim_existing(home, read_only=True).release()
    assert (home / "note").stat().st_uid == 0
    claim_existing(home).release()
    assert (home / "note").stat().st_uid == SERVICE[0]
    assert owners(outside) == {ROOT}


@pytest.mark.parametrize(("mode", "owner"), [(0o700, SERVICE), (0o1777, ROOT)], ids=["private", "public"])
def test_new_keys_and_backups_go_to_the_owner_of_a_private_directory(home: Path, mode: int, owner) -> None:
    home.chmod(mode)
    put(NewFile(home / "n4.key", b"key", 0o600))
    Directory(home).write("segments/1", b"events")
    assert owners(home) == {owner}
