"""F_FULLFSYNC on macOS, with a stand-in for the call. These tests prove nothing about real drives."""

import errno
import fcntl
import os
from contextlib import closing
from pathlib import Path

import pytest

from allsource.storage.files.durable import write_durably
from allsource.storage.model.errors import StorageFault
from tests.storage.logs import LogModel
from tests.support.rocksdb import open_rocks

F_FULLFSYNC = 51


class Mac:
    """Records which files were synced in which way, by inode."""

    def __init__(self) -> None:
        self.full: list[int] = []
        self.plain: list[int] = []
        self.error = 0

    def fcntl(self, descriptor: int, command: int) -> None:
        assert command == F_FULLFSYNC
        if self.error:
            raise OSError(self.error, os.strerror(self.error))
        self.full.append(os.fstat(descriptor).st_ino)

    def fsync(self, descriptor: int) -> None:
        self.plain.append(os.fstat(descriptor).st_ino)


@pytest.fixture
def mac(monkeypatch) -> Mac:
    made = Mac()
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", F_FULLFSYNC, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", made.fcntl)
    monkeypatch.setattr(os, "fsync", made.fsync)
    return made


def inodes(*paths: Path) -> list[int]:
    return [path.stat().st_ino for path in paths]


def test_a_file_is_synced_before_its_directory(mac, tmp_path) -> None:
    write_durably(tmp_path / "file", b"1")
    assert (mac.full, mac.plain) == (inodes(tmp_path / "file", tmp_path), [])


def test_a_file_system_without_full_fsync_gets_a_plain_fsync(mac, tmp_path) -> None:
    mac.error = errno.ENOTSUP
    write_durably(tmp_path / "file", b"1")
    assert mac.plain == inodes(tmp_path / "file", tmp_path)


def test_each_sync_of_the_log_flushes_the_drive_once(mac, tmp_path) -> None:
    with closing(open_rocks(tmp_path)) as storage:
        log = LogModel(0)
        storage.write([log.write(log.noop())])
        mac.full.clear()
        storage.sync()
        assert (mac.full, mac.plain) == (inodes(tmp_path / "db"), [])


def test_an_io_error_fails_the_sync_permanently(mac, tmp_path) -> None:
    with closing(open_rocks(tmp_path)) as storage:
        log, synced = LogModel(0), (tmp_path / "SYNCED").read_bytes()
        storage.write([log.write(log.noop())])
        for mac.error in (errno.EIO, 0):
            with pytest.raises(StorageFault):
                storage.sync()
        assert ((tmp_path / "SYNCED").read_bytes(), mac.plain) == (synced, [])


def test_every_file_of_a_checkpoint_is_synced(mac, tmp_path) -> None:
    with closing(open_rocks(tmp_path / "data")) as storage:
        storage.checkpoint(copy := tmp_path / "copy")
    assert set(inodes(copy, copy / "FORMAT", copy / "SYNCED", *copy.glob("db/*"))) <= set(mac.full)
    assert mac.plain == []
