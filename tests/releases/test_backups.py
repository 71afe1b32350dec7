"""The backups and exports of releases come back whole, and their nodes still know of their backups.
Releases before 0.3 had only checkpoints (`test_stores`), and 0.1 had no export."""

import asyncio
import json
from contextlib import asynccontextmanager

import pytest

from allsource.cli.control.cluster import write_config
from allsource.cli.targets import connect
from allsource.client import NewEvent
from tests.releases.builds import (
    PREVIOUS,
    WITH_BACKUPS,
    WITH_COMMANDS,
    WITH_CORDONS,
    WITH_EXPORTS,
    build_of,
)
from tests.releases.programs import bank
from tests.releases.stores import (
    CLUSTERS,
    DELETED,
    SETTINGS,
    Recorded,
    acknowledged,
    command,
    config_with_users,
    running,
    succeed,
    unpack,
    unpack_copy,
)
from tests.support import trading
from tests.support.backups import events_of
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.process


def new_config(directory):
    directory.mkdir(exist_ok=True)
    return write_config(directory, CLUSTERS[1], **SETTINGS | {"cluster_name": "restored"})


@asynccontextmanager
async def restored(backup, directory):
    await succeed("backup", "verify", backup)
    await succeed("restore", backup, "--into", config := new_config(directory))
    async with running(config) as (_, client):
        yield client


@asynccontextmanager
async def imported(export, directory):
    async with running(config := new_config(directory)) as (_, client):
        await command("import", export, "--keep-times", "--config", config, "--timeout", 60)
        yield client


def without_positions(events):
    """An import may store the streams of a partition in another order."""
    return sorted(event._replace(position=0) for event in events if not event.stream.startswith("$"))


@pytest.mark.parametrize("commit", WITH_BACKUPS)
async def test_a_backup_and_its_increment_are_restored_whole(commit, tmp_path):
    recorded = Recorded(f"copies/{commit}", "plain").events
    left = [event for event in recorded if event.stream != DELETED]
    async with restored(unpack_copy(commit, "plain", tmp_path), tmp_path) as client:
        assert acknowledged([event async for event in client.scan()]) == left != recorded


@pytest.mark.parametrize("commit", WITH_EXPORTS)
async def test_an_export_is_imported_whole(commit, tmp_path):
    async with imported(unpack_copy(commit, "plain.jsonl", tmp_path), tmp_path) as client:
        found = [event async for event in client.scan()]
    assert without_positions(found) == without_positions(Recorded(f"copies/{commit}", "plain").events)


@pytest.mark.parametrize("commit", WITH_COMMANDS)
@pytest.mark.usefixtures("keeping_superseded_snapshots")
async def test_a_backup_keeps_labels_timers_and_snapshots(commit, tmp_path):
    recorded = json.loads(unpack(commit, "node-commands.json", tmp_path).read_text())
    async with restored(unpack_copy(commit, "node-commands", tmp_path), tmp_path) as client:
        assert await bank.contents(client) == recorded["contents"]


@pytest.mark.parametrize("commit", WITH_COMMANDS)
@pytest.mark.usefixtures("keeping_superseded_snapshots")
async def test_an_export_keeps_labels_timers_and_snapshots(commit, tmp_path):
    def comparable(contents):
        """Without the positions of events."""
        return {
            stream: ([[*row[:3], *row[4:]] for row in held["events"]], held["timers"])
            for stream, held in contents.items()
        }

    recorded = json.loads(unpack(commit, "node-commands.json", tmp_path).read_text())
    async with imported(unpack_copy(commit, "node-commands.jsonl", tmp_path), tmp_path) as client:
        assert comparable(await bank.contents(client)) == comparable(recorded["contents"])


@pytest.mark.usefixtures("keeping_superseded_snapshots")
async def test_the_previous_release_takes_a_backup_and_an_export_of_this_one(tmp_path):
    previous, backup, export = build_of(PREVIOUS), tmp_path / "backup", tmp_path / "all.jsonl"
    config = config_with_users(unpack(PREVIOUS, "node-commands", tmp_path))
    async with running(config) as (_, client):
        await client.append("new", NewEvent.json("T"), labels=["x"])
        await client.truncate("account-1", 3)
        async with asyncio.timeout(DEADLINE_S):  # the node removes the stream's snapshots
            while [event async for event in client.scan(prefix="snapshots-account-1~")]:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        events = acknowledged([event async for event in client.scan()])
        await command("backup", backup, "--config", config)
        await command("export", export, "--config", config)
    previous.allsource("restore", backup, "--into", config := new_config(tmp_path / "restored"))
    async with previous.running(config) as cluster, connect(cluster.settings) as client:
        assert acknowledged([event async for event in client.scan()]) == events
    config = new_config(tmp_path / "imported")
    async with previous.running(config) as cluster, connect(cluster.settings) as client:
        previous.allsource("import", export, "--keep-times", "--config", config)
        found = [event async for event in client.scan()]

    def contents(events):
        return sorted((one.stream, one.id, one.data, one.labels) for one in events if one.stream[0] != "$")

    assert contents(found) == contents(events)


async def test_the_previous_release_runs_a_cluster_that_this_one_has_restored(tmp_path):
    backup = unpack(WITH_CORDONS[-1], "operated/backup", tmp_path)
    await succeed("restore", backup, "--into", config := new_config(tmp_path))
    async with build_of(PREVIOUS).running(config) as cluster, connect(cluster.settings) as client:
        assert [event[2] for event in await events_of(client)] == ["kept"]


@pytest.mark.parametrize("commit", WITH_CORDONS)
async def test_a_cluster_keeps_its_cordon_and_knows_of_its_backup(commit, tmp_path):
    directory = unpack(commit, "operated", tmp_path)
    config = write_config(directory, CLUSTERS[3], **SETTINGS, auth={"anonymous": "allow"})
    async with running(config) as (nodes, client):
        await nodes.shows(
            "a", lambda view: [one["id"] for one in view["nodes"] if one.get("cordoned")] == ["b"]
        )
        assert [event[2] for event in await events_of(client)] == ["kept"]
        status, known = await trading.command("backup", "status", "--config", config)
        assert (status, known["age_s"] > 0, known["failures"]) == (0, True, {})


@pytest.mark.parametrize("commit", WITH_CORDONS)
async def test_a_backup_of_three_nodes_is_restored(commit, tmp_path):
    async with restored(unpack(commit, "operated/backup", tmp_path), tmp_path) as client:
        assert [(event[2], event[-1]) for event in await events_of(client)] == [("kept", b"1")]
