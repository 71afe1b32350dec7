"""The backups of releases are still restored, and their nodes still know of them. Releases before 0.3 had
only checkpoints (`test_stores`)."""

from __future__ import annotations

import asyncio

import pytest

from allsource.cli.app import run
from allsource.cli.control.cluster import ClusterProcess, write_config
from allsource.cli.targets import connect
from tests.releases.builds import FORMAT_3, WITH_CORDONS, build_of
from tests.releases.stores import CLUSTERS, SETTINGS, running, unpack
from tests.support.backups import Site, events_of
from tests.support.nodes import _quiet  # noqa: F401
from tests.support.trading import command

pytestmark = pytest.mark.process


async def test_a_backup_of_the_previous_release_is_verified_and_restored(tmp_path, capsys):
    build, site = build_of(FORMAT_3), Site(tmp_path, capsys)
    async with ClusterProcess(site.old) as cluster:
        build.put_into(cluster)
        cluster.start()
        await cluster.ready(timeout_s=120)
        async with connect(cluster.settings) as site.client:
            await site.fill(8)
            await site.client.delete("s-0")
            events = await events_of(site.client)
        build.allsource("backup", site.dest, "--config", site.old)
    assert site.command("backup", "verify", site.dest)[0] == 0
    assert (len(events), await site.restored()) == (7, events)


@pytest.mark.parametrize("commit", WITH_CORDONS)
async def test_a_cluster_keeps_its_cordon_and_knows_of_its_backup(commit, tmp_path):
    config = write_config(unpack(commit, "operated", tmp_path), CLUSTERS[3], **SETTINGS)
    async with running(config) as (nodes, client):
        await nodes.shows(
            "a", lambda view: [one["id"] for one in view["nodes"] if one.get("cordoned")] == ["b"]
        )
        assert [event[2] for event in await events_of(client)] == ["kept"]
        status, known = await command("backup", "status", "--config", config)
        assert (status, known["age_s"] > 0, known["failures"]) == (0, True, {})


@pytest.mark.parametrize("commit", WITH_CORDONS)
async def test_a_recorded_backup_is_restored(commit, tmp_path):
    backup = unpack(commit, "operated/backup", tmp_path)
    config = write_config(tmp_path, CLUSTERS[1], **SETTINGS | {"cluster_name": "restored"})
    assert await asyncio.to_thread(run, ["restore", str(backup), "--into", str(config)]) == 0
    async with running(config) as (_, client):
        assert [(event[2], event[-1]) for event in await events_of(client)] == [("kept", b"1")]
