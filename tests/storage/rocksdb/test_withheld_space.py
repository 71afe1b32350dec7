"""A store leaves free the part of a shared disk at which an orchestrator evicts."""

import os
import shutil
from contextlib import closing

import pytest

from allsource.config.resources import KEEP_FREE_VARIABLE
from allsource.node.daemon import EXIT_SETTINGS, run_node
from allsource.storage.model.appends.priority import Priority
from allsource.storage.model.errors import DiskFull
from allsource.storage.rocksdb.pressure import Pressure, free_bytes
from tests.support.nodes import settings_in
from tests.support.rocksdb import open_rocks
from tests.support.small_disks import MIB

DISK_BYTES, RESERVE_BYTES = 100_000 * MIB, 256 * MIB


def leave(monkeypatch, free):
    monkeypatch.setattr(
        os, "statvfs", lambda _: os.statvfs_result((1, 1, DISK_BYTES, free, free, *[0] * 5))
    )


@pytest.mark.parametrize("shared", [True, False, None])
def test_only_the_named_file_system_loses_the_share(tmp_path, monkeypatch, shared):
    named = {True: tmp_path.parent, False: os.devnull, None: tmp_path / "missing"}[shared]
    monkeypatch.setenv(KEEP_FREE_VARIABLE, f"15%:{named}")
    leave(monkeypatch, 20_000 * MIB)
    assert free_bytes(tmp_path) == (5_000 * MIB if shared else shutil.disk_usage(tmp_path).free)


@pytest.mark.parametrize(
    ("free_mib", "refused"), [(15_200, Priority.EVENTS), (14_000, Priority.MEMBERSHIP)]
)
def test_appends_stop_before_the_share_and_votes_may_use_it(tmp_path, monkeypatch, free_mib, refused):
    with closing(open_rocks(tmp_path)) as storage:
        leave(monkeypatch, free_mib * MIB)
        assert Pressure(storage.database, RESERVE_BYTES).refusal() is None
        monkeypatch.setenv(KEEP_FREE_VARIABLE, f"15%:{tmp_path}")
        pressure = Pressure(storage.database, RESERVE_BYTES)
        refusal = pressure.refusal()
        assert (refusal.error, refusal.up_to) == (DiskFull, refused)
        assert KEEP_FREE_VARIABLE in refusal.reason
        assert pressure.refuses(200 * MIB)
        assert pressure.refuses_essential(1000) is None


@pytest.mark.parametrize("text", ["15", "15%", "100%:/var", "-1%:/var", "15%:var"])
def test_a_wrong_variable_stops_the_start(tmp_path, monkeypatch, capfd, text):
    monkeypatch.setenv(KEEP_FREE_VARIABLE, text)
    assert run_node(settings_in(tmp_path, 1), "n1") == EXIT_SETTINGS
    assert KEEP_FREE_VARIABLE in capfd.readouterr().err
