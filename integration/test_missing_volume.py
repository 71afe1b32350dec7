"""A single node does not found a second store where it had one."""

import asyncio
import os
import shutil
import sys
import tempfile
from pathlib import Path

import pytest

from allsource.cli.control.cluster import ClusterProcess, write_config
from allsource.config.load import load_settings
from allsource.node.bootstrap import store_record
from allsource.node.bootstrap.store_record import StoreRecord
from tests.support.checkpoint_commands import allsource
from tests.waiting import until


async def test_a_single_node_starts_without_its_data_only_after_its_record_is_removed(tmp_path):
    config = write_config(tmp_path, ["n1"], cluster_name="single", secret="a-test-secret", partitions=1)
    data, away = tmp_path / "n1", tmp_path / "away"
    async with ClusterProcess(config) as cluster:

        async def runs():
            cluster.start()
            await cluster.ready("n1")
            cluster.kill()

        await runs()
        data.rename(away)
        for command in (["node", config, "--id", "n1"], ["launch", config]):
            refused = await allsource(*command)
            assert (refused.returncode, data.exists()) == (73, False), refused.stderr
        away.rename(data)
        await runs()

        shutil.rmtree(data)
        os.unlink(refused.stderr.split()[-1])
        await runs()


async def test_launch_does_not_start_three_nodes_without_their_volume(tmp_path):
    with (
        tempfile.TemporaryDirectory(dir="/dev/shm") as shared,
        tempfile.TemporaryDirectory(dir="/var/tmp") as disk,
    ):
        volume = Path(shared, "volume")
        os.mkdir(volume)
        written = write_config(
            volume, ["n1", "n2", "n3"], cluster_name="all", secret="a-test-secret", partitions=1
        )
        config = Path(shutil.move(written, disk))
        record = StoreRecord(load_settings(config), config)
        assert record.data_dir.is_relative_to(volume)
        launch = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "allsource", "launch", config, stdout=asyncio.subprocess.DEVNULL
        )
        try:
            await until(record.found)
        finally:
            launch.terminate()
            await launch.wait()
        shutil.rmtree(volume)
        refused = await allsource("launch", config)
        record.remove()
        assert (refused.returncode, os.listdir(shared)) == (73, []), refused.stderr


@pytest.mark.parametrize("has_home", [True, False])
def test_the_record_of_data_in_another_place_outlives_the_config_file(tmp_path, monkeypatch, has_home):
    config = write_config(tmp_path, ["n1"], cluster_name="single", secret="a-test-secret", partitions=1)
    settings = load_settings(config)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state" if has_home else config))
    monkeypatch.setattr(store_record, "SHARED_DIRECTORY", tmp_path / "shared")
    for release in "12":
        (tmp_path / release).mkdir()
    first, second = (StoreRecord(settings, shutil.copy(config, tmp_path / release)) for release in "12")
    assert not second.found()
    first.keep()
    assert [path.parent for path in second.found()] == [
        tmp_path / ("state/allsource" if has_home else "shared")
    ]
