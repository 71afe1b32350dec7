"""A backup of real nodes on PostgreSQL, of which one is killed meanwhile, restored into RocksDB."""

import structlog

from allsource.cli.backup import copying
from allsource.cli.targets import connect
from allsource.config.load import load_settings
from tests.support.backups import Site, events_of
from tests.support.trading import PARTITIONS


async def test_a_backup_of_postgres_continues_when_a_leader_is_killed(
    clusters, server, tmp_path, capsys, monkeypatch
):
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    storage = {"backend": "postgres", "dsn": server.dsn}
    (tmp_path / "site").mkdir()
    site = Site(tmp_path / "site", capsys)
    site.old = clusters.config(3, partitions=PARTITIONS, storage=storage)
    cluster = await clusters.adopt(site.old)
    await cluster.start_all()
    cut, cuts = copying.Nodes.cut, []

    async def followed_by_a_kill(self):
        cuts.append(await cut(self))
        if len(cuts) == 1:
            _, leader = cuts[0][0]
            cluster.kill(leader)
        return cuts[-1]

    monkeypatch.setattr(copying.Nodes, "cut", followed_by_a_kill)
    async with connect(load_settings(site.old)) as site.client:
        await site.fill(50)
        await site.client.delete("s-7")
        events = await events_of(site.client)
    await site.backup()
    assert len(events) == 49
    assert cuts[-1][0][1] != cuts[0][0][1]
    assert await site.restored() == events
