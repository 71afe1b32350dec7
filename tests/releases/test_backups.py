"""A backup that 0.3 wrote is still restored. Earlier releases had only checkpoints (`test_stores`)."""

from __future__ import annotations

import pytest

from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.targets import connect
from tests.releases.builds import FORMAT_3, build_of
from tests.support.backups import Site, events_of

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
