"""A single node does not found a second store where it had one."""

from __future__ import annotations

import os
import shutil

from allsource.cli.control.cluster import ClusterProcess, write_config
from allsource.config.load import load_settings
from allsource.node.bootstrap.store_record import StoreRecord
from tests.support.checkpoint_commands import allsource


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


def test_the_record_of_a_read_only_config_is_in_the_users_state_directory(tmp_path, monkeypatch):
    config = write_config(tmp_path, ["n1"], cluster_name="single", secret="a-test-secret", partitions=1)
    settings = load_settings(config)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(os, "access", lambda *_: False)  # root may write anywhere
    record = StoreRecord.of(settings, config)
    record.update(is_alone=True)
    assert list((tmp_path / "state" / "allsource").iterdir()) == [record.path]
