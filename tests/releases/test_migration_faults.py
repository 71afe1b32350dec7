"""The migration of a data directory survives a crash or a full disk at every step, and reports damage."""

import errno
import json
import os
import shutil
import subprocess
import sys
import tempfile
from contextlib import closing, contextmanager, suppress
from itertools import count
from time import monotonic

import pytest
from rocksdict import Options, Rdict

from allsource.cli.app import run
from allsource.cli.control.cluster import write_config
from allsource.storage.files.format import Layout, read_format
from allsource.storage.migration import progress
from allsource.storage.model.errors import Corrupt, DiskFull
from allsource.storage.rocksdb import keys, pressure
from allsource.storage.rocksdb.database import Database
from tests.releases.builds import FORMAT_1
from tests.releases.stores import CLUSTERS, SETTINGS, Recorded, check_log, contents, open_node, unpack

pytestmark = pytest.mark.long


@pytest.fixture
def directory(tmp_path):
    """A node with an uncommitted entry, killed before it flushed its write-ahead log."""
    return unpack(FORMAT_1, "cluster-3", tmp_path) / "c"


@pytest.fixture(scope="module")
def recorded():
    return Recorded(FORMAT_1, "cluster-3").logs["c"]


def check_opens(directory, recorded):
    with closing(open_node("c", data_dir=directory)) as storage:
        check_log(storage, recorded)
    assert not (directory / "db" / "migration").exists()


@contextmanager
def before_each_step(hook):
    """Call `hook` before every change of the file system or of the new database."""
    inside = False

    def hooked(function):
        def step(*arguments, **named):
            nonlocal inside
            if not inside:
                inside = True
                try:
                    hook()
                finally:
                    inside = False
            return function(*arguments, **named)

        return step

    with pytest.MonkeyPatch.context() as patch:
        for name in ("rename", "unlink", "mkdir", "rmdir", "fsync"):
            patch.setattr(os, name, hooked(getattr(os, name)))
        patch.setattr(Database, "write", hooked(Database.write))
        yield


def state_of(directory):
    """What decides how the next open goes on. It discards an unfinished build whatever that holds."""
    names = {str(path.relative_to(directory)) for path in directory.glob("*")}
    names |= {path.name for path in directory.glob("db/*")}
    layout = read_format(directory).layout
    if layout is Layout.SWITCHING:
        names |= {str(path.relative_to(directory)) for path in directory.glob("db/migration/*/*")}
    return layout, frozenset(names), (directory / "SYNCED").read_bytes()


def copy_at_one_instant(source, target):
    """RocksDB creates and deletes files in the background, so copy until no file came or went meanwhile."""
    deadline = monotonic() + 60
    while monotonic() < deadline:
        shutil.rmtree(target, ignore_errors=True)
        before = set(source.rglob("*"))
        with suppress(shutil.Error):
            shutil.copytree(source, target, symlinks=True)
            if set(source.rglob("*")) == before:
                return target
    raise AssertionError("the files keep changing")


def test_a_crash_before_any_step_loses_nothing(directory, recorded, tmp_path):
    shutil.rmtree(directory / "checkpoints")
    original = contents(directory)
    crashes = {}

    def copy_as_killed():
        if (state := state_of(directory)) not in crashes:
            crashes[state] = copy_at_one_instant(directory, tmp_path / f"crash-{len(crashes)}")

    with before_each_step(copy_as_killed):
        open_node("c", data_dir=directory).close()
    assert {layout for layout, _, _ in crashes} == set(Layout)
    for (layout, _, _), copy in crashes.items():
        if layout is Layout.FORMAT_1:
            assert original.items() <= contents(copy).items(), "the old release can still open it"
        elif layout is Layout.SWITCHING:
            assert json.loads((copy / "FORMAT").read_text())["format"] > 4, "both releases refuse it"
        check_opens(copy, recorded)


def test_a_full_disk_at_any_step_loses_nothing(directory, recorded):
    """In each attempt, everything fails from the first step at which no earlier attempt failed."""
    original = contents(directory)
    failed_at = set()
    layouts = []

    def fill_disk():
        layout, names, _ = state_of(directory)
        step = (layout, names, next(steps) if layout is Layout.FORMAT_1 else 0)
        if step not in failed_at and not is_failed:
            failed_at.add(step)
            is_failed.append(True)
        if is_failed:
            raise OSError(errno.ENOSPC, "No space left on device")

    while not layouts or layouts[-1] is not Layout.CURRENT:
        steps, is_failed = count(), []
        try:
            with before_each_step(fill_disk):
                open_node("c", data_dir=directory).close()
        except DiskFull:
            if read_format(directory).layout is Layout.FORMAT_1:
                assert original.items() <= contents(directory).items()
        layouts.append(read_format(directory).layout)
    assert min(layouts.count(Layout.FORMAT_1), layouts.count(Layout.SWITCHING)) > 5
    check_opens(directory, recorded)


def test_it_stops_before_the_disk_is_full_and_frees_what_it_used(directory, recorded, monkeypatch):
    original = contents(directory)
    with monkeypatch.context() as patch:
        patch.setitem(
            pressure.Pressure.__init__.__kwdefaults__, "measure", lambda _: pressure.FreeSpace(1, 999)
        )
        with pytest.raises(DiskFull, match="MiB of free space"):
            open_node("c", data_dir=directory)
    assert contents(directory) == original
    check_opens(directory, recorded)


def test_a_database_behind_a_symbolic_link_stays_there(directory, recorded, tmp_path):
    (directory / "db").symlink_to((directory / "db").rename(tmp_path / "elsewhere"))
    check_opens(directory, recorded)
    assert (directory / "db").is_symlink()


def test_progress_is_logged_once(directory, caplog, monkeypatch):
    monkeypatch.setattr(progress, "INTERVAL_S", 0)
    open_node("c", data_dir=directory).close()
    assert {record.levelname for record in caplog.records} == {"WARNING"}
    assert "100%" in caplog.text
    assert "${$audit}" in caplog.text
    caplog.clear()
    open_node("c", data_dir=directory).close()
    assert caplog.text == ""


def corrupt_record(directory):
    path = str(directory / "db")
    db = Rdict(path, Options(raw_mode=True), {name: Options(raw_mode=True) for name in Rdict.list_cf(path)})
    events = db.get_column_family(keys.EVENTS)
    events[keys.entry_key(2, 3)] = events[keys.entry_key(2, 3)][:-1]
    events.close()
    db.close()


def truncate_write_ahead_log(directory):
    newest = max(directory.glob("db/*.log"))
    os.truncate(newest, 0)


@pytest.mark.parametrize("damage", [corrupt_record, truncate_write_ahead_log])
def test_a_corrupt_store_is_refused_and_unchanged(damage, directory):
    damage(directory)
    original = contents(directory)
    with pytest.raises(Corrupt, match="cluster replace"):
        open_node("c", data_dir=directory)
    assert run(["verify", "--data-dir", str(directory)]) == 1
    assert contents(directory) == original


def test_restore_takes_a_corrupt_partition_from_another_checkpoint(
    directory, tmp_path, monkeypatch, capsys
):
    corrupt_record(directory / "checkpoints" / "backup")
    (tmp_path / "new").mkdir()
    (tmp_path / "temporary").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "temporary"))
    config = write_config(tmp_path / "new", ["x"], **{**SETTINGS, "cluster_name": "restored"})
    checkpoints = [str(directory.parent / node / "checkpoints" / "backup") for node in "ca"]
    assert run(["restore", checkpoints[0], "--into", str(config)]) != 0
    capsys.readouterr()
    assert run(["restore", *checkpoints, "--into", str(config), "--all-events", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["events"] == len(Recorded(FORMAT_1, "cluster-3").events)
    assert list((tmp_path / "temporary").iterdir()) == []


def test_sigterm_interrupts_the_migration_of_a_node(directory, recorded):
    program = (
        "import os, signal, sys; from allsource.cli.app import run\n"
        "from allsource.storage.migration.progress import Progress\n"
        "Progress.advance = lambda *_: os.kill(os.getpid(), signal.SIGTERM)\n"
        "sys.exit(run(['node', sys.argv[1], '--id', 'c']))"
    )
    config = write_config(directory.parent, CLUSTERS[3], **SETTINGS)
    subprocess.run([sys.executable, "-c", program, config], capture_output=True, check=True, timeout=120)
    assert json.loads((directory / "FORMAT").read_text())["format"] == 1
    check_opens(directory, recorded)
