"""`allsource scavenge` and its routes, against nodes in this process."""

import asyncio
import json
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from allsource.cli.app import run
from allsource.cli.backup.archive import Archive
from allsource.cli.backup.manifest import deleted_since
from allsource.cli.backup.taking import take_backup
from allsource.cli.control.cluster import write_config
from allsource.cli.control.ports import free_ports
from allsource.cli.deletion import scavenge as command
from allsource.cli.targets import find_target
from allsource.client import NewEvent
from allsource.cluster.membership.changes import apply, founding_map, members_of
from allsource.cluster.membership.cluster_map import MemberState
from allsource.config.load import load_settings
from allsource.config.schema import NodeSettings
from allsource.node.checkpoints import ScavengeControl
from allsource.node.replica.scavenger import Scavenger
from allsource.storage.model.errors import NoOwner
from allsource.storage.model.events import BINARY
from tests.node.members import streams_in
from tests.storage.timer_contract import timer
from tests.support.nodes import Nodes
from tests.waiting import until

pytestmark = pytest.mark.long

MARKER = "q8Zr1Lw5Xc7Vb3Nm"


@pytest.fixture
async def nodes(tmp_path, monkeypatch):
    # A command runs in a thread, which cannot handle signals.
    for module in ("deletion.scavenge", "recovery.checkpoint", "deletion.remove", "events.find"):
        monkeypatch.setattr(f"allsource.cli.{module}.run_loop", asyncio.run)
    config = write_config(
        tmp_path,
        ["n1"],
        cluster_name="shop",
        secret="a cluster secret",
        client_secret="a client secret",
        insecure=True,
        partitions=2,
    )
    nodes = Nodes(load_settings(config))
    nodes.config = config
    async with nodes:
        yield nodes


async def allsource(nodes, *words):
    return await asyncio.to_thread(run, [*words, "--config", str(nodes.config)])


def files_with_marker(nodes):
    files = (nodes.settings.node("n1").data_dir / "db").iterdir()
    return [path for path in files if MARKER.encode() in path.read_bytes()]


async def erase_a_marker(nodes, stream="customer"):
    async with nodes.client() as client:
        await client.append(stream, NewEvent.json("T", MARKER))
        assert files_with_marker(nodes)
        await client.erase(stream)


async def test_each_scavenge_removes_what_was_erased_before_it(nodes):
    for stream in ("first", "second"):
        await erase_a_marker(nodes, stream)
        assert await allsource(nodes, "scavenge", "--wait") == 0
        assert not files_with_marker(nodes)


async def test_only_a_checkpoint_that_may_hold_deleted_data_is_reported(nodes, capsys):
    assert await allsource(nodes, "checkpoint", "monday") == 0
    assert await allsource(nodes, "scavenge", "--wait") == 0  # nothing was ever deleted
    await erase_a_marker(nodes)
    capsys.readouterr()
    assert await allsource(nodes, "scavenge", "--wait") == 1
    assert "checkpoints/monday" in capsys.readouterr().out


async def test_a_checkpoint_is_clean_from_a_scavenge_until_the_next_deletion(nodes):
    await erase_a_marker(nodes)
    assert await allsource(nodes, "scavenge", "--wait") == 0
    assert await allsource(nodes, "checkpoint", "monday") == 0
    assert await allsource(nodes, "scavenge", "--wait") == 0
    await erase_a_marker(nodes, "another")
    assert await allsource(nodes, "scavenge", "--wait") == 1


async def test_every_other_copy_in_the_data_directory_is_reported(nodes, capsys):
    data = nodes.settings.node("n1").data_dir
    assert await allsource(nodes, "checkpoint", "unreadable") == 0
    (data / "checkpoints/unreadable/FORMAT").write_text("garbage")
    (data / "checkpoints/monday.tar").write_text("an archive")
    for name in ("checkpoints/.tuesday.unfinished", ".scratch.unfinished", "checkpoints/lost+found"):
        (data / name).mkdir()
    assert await allsource(nodes, "scavenge", "--wait") == 0  # nothing was ever deleted
    await erase_a_marker(nodes)
    capsys.readouterr()
    assert await allsource(nodes, "scavenge", "--wait", "--json") == 1
    (report,) = json.loads(capsys.readouterr().out)["nodes"]
    named = {Path(problem.split()[0]).name for problem in report["problems"]}
    assert named == {"unreadable", "monday.tar", ".tuesday.unfinished", ".scratch.unfinished"}


async def test_a_partition_that_moved_away_is_erased_from_its_old_node(nodes, tmp_path, capsys):
    """The erased events share a blob file with so much other data that the move does not rewrite it."""
    random, streams = Random(1), [streams_in(partition, 1, 2)[0] for partition in range(2)]
    ports, old = free_ports(2), nodes.settings.node("n1")
    new = NodeSettings("n2", old.host, *ports, tmp_path / "n2")
    grown = replace(nodes.settings, nodes=(old, new))
    moved = next(
        p for p in range(2) if "n2" in apply(founding_map(nodes.settings), members_of(grown), 1).nodes_of(p)
    )
    secrets = [random.randbytes(size) for size in (48, 5000)]

    def holders():
        files = [path for path in old.data_dir.rglob("*") if path.is_file()]
        return {path.parent for path in files if any(one[:48] in path.read_bytes() for one in secrets)}

    async with nodes.client() as client:
        await client.append(streams[1 - moved], NewEvent("T", random.randbytes(700_000), encoding=BINARY))
        for secret in secrets:
            await client.append(streams[moved], NewEvent("T", secret, encoding=BINARY))
        assert await allsource(nodes, "checkpoint", "before") == 0
        nodes.settings = grown
        await nodes.start("n2")
        reconciler = nodes.running["n1"].parts.participation.member.placement.reconciler
        await until(lambda: reconciler.generation_of(moved) is None)
        await until(lambda: reconciler.map.member("n2").state is MemberState.MEMBER)
        await client.erase(streams[moved])
    capsys.readouterr()
    assert await allsource(nodes, "scavenge", "--wait") == 1
    assert "checkpoints/before" in capsys.readouterr().out
    assert holders() == {old.data_dir / "checkpoints/before/db"}
    assert await allsource(nodes, "checkpoint", "remove", "before", "--on", "n1") == 0
    assert await allsource(nodes, "checkpoint", "create", "after") == 0
    assert await allsource(nodes, "scavenge", "--wait") == 0
    assert holders() == set()


async def test_a_dry_run_and_bad_arguments_start_nothing(nodes, capsys):
    assert await allsource(nodes, "scavenge", "--dry-run", "--wait") == 2
    assert (await nodes.http("n1", "/v1/scavenge", {"wait": True}))[0] == 400
    assert await allsource(nodes, "scavenge", "--dry-run", "--json") == 0
    (report,) = json.loads(capsys.readouterr().out)["nodes"]
    assert report["requested"] == 0


async def test_a_node_that_restarts_is_asked_again(nodes, monkeypatch):
    monkeypatch.setattr(command, "SILENCE_S", 600.0)
    polled, follow = [], command._Node.follow
    monkeypatch.setattr(command._Node, "follow", lambda *given: polled.append(1) or follow(*given))
    with monkeypatch.context() as patch:
        patch.setattr(Scavenger, "_wake", lambda self: None)
        await erase_a_marker(nodes)
        waiting = asyncio.create_task(allsource(nodes, "scavenge", "--wait"))
        await until(lambda: polled)
        await nodes.stop()
    await nodes.start()
    assert await waiting == 0
    assert not files_with_marker(nodes)


async def test_a_consumer_group_continues_after_its_old_moves_are_pruned(nodes):
    seen = []

    async def handle(event, context):
        seen.append(event.version)

    async with nodes.client() as client:
        for first in (1, 4):
            consumer = client.consumer("billing", prefix="order-")(handle)
            running = asyncio.create_task(consumer.run())
            for version in range(first, first + 3):
                await client.append("order-1", NewEvent.json("T", version))
                await until(lambda version=version: version in seen)
            consumer.stop()
            await running
            assert await allsource(nodes, "scavenge", "--wait") == 0
    assert seen == [1, 2, 3, 4, 5, 6]
    assert (await nodes.http("n1", "/v1/scavenge"))[1]["rewritten_entries"]


@pytest.mark.parametrize(
    "line",
    ["erase a{ada}", "delete a{ada}", "erase --tag ada", "delete --prefix a", "erase --label ada"],
)
async def test_a_removal_reports_the_checkpoints_that_hold_an_ended_timer(nodes, line):
    async with nodes.client() as client:
        await client.append("a{ada}", [], timers=[timer("t", data=MARKER, labels=["ada"])])
        assert await allsource(nodes, "checkpoint", "monday") == 0
        await client.append("a{ada}", [], cancel_timers=["t"])
    assert await allsource(nodes, *line.split(), "--dry-run") == 0
    assert await allsource(nodes, "scavenge", "--wait") == 0
    assert await allsource(nodes, *line.split(), "--yes") == 0
    assert await allsource(nodes, "scavenge", "--wait") == 1
    assert not files_with_marker(nodes)
    assert await allsource(nodes, "checkpoint", "remove", "monday") == 0
    assert await allsource(nodes, "checkpoint", "tuesday") == 0
    await allsource(nodes, *line.split(), "--yes")  # no timer has changed since
    assert await allsource(nodes, "scavenge", "--wait") == 0


async def test_no_copy_is_clean_until_the_ended_timers_before_an_erasure_are_pruned(nodes, tmp_path):
    async def backup_is_clean():
        target, archive = find_target(nodes.config, (), None, 30), Archive(str(tmp_path / "backups"))
        taken = await take_backup(target, archive, full=True, progress=lambda events, share: None)
        return deleted_since([taken.manifest]) is None

    async with nodes.client() as client:
        await client.append("a", NewEvent.json("T"), timers=[timer("t", data=MARKER, labels=["ada"])])
        await client.append("a", [], timers=[timer("t")])
        await client.truncate("a", 2)  # it starts a purge in the background
        await client.erase_by_label(["ada"])
    scavenger = nodes.running["n1"].parts.participation.member.tasks.scavenger
    await until(lambda: scavenger.report()["purged_at"] and not scavenger.report()["pending_deletions"])
    assert not await backup_is_clean()
    assert await allsource(nodes, "checkpoint", "monday") == 0
    assert await allsource(nodes, "scavenge", "--wait") == 1
    assert await backup_is_clean()


@pytest.mark.parametrize("responds", [True, False])
async def test_retention_may_take_as_long_as_the_node_responds(nodes, monkeypatch, capsys, responds):
    for name in ("PROBE_S", "PROGRESS_S", "SILENCE_S"):
        monkeypatch.setattr(command, name, 0.01)
    probes, request, report, applied = [], Scavenger.request, ScavengeControl.report, asyncio.Event()

    async def slowly(self, *arguments):
        await applied.wait()
        return await request(self, *arguments)

    async def probed(self, *arguments):
        probes.append(1)
        if len(probes) > 5:
            if not responds:
                raise NoOwner("no report")
            applied.set()
        return await report(self, *arguments)

    monkeypatch.setattr(Scavenger, "request", slowly)
    monkeypatch.setattr(ScavengeControl, "report", probed)
    assert await allsource(nodes, "scavenge", "--wait") == int(not responds)
    applied.set()
    assert "n1: applying the retention policies" in capsys.readouterr().err


def test_the_time_left_follows_the_rate_at_which_deletions_are_cleared():
    node = command._Node("n1", "", {"state": "rewriting", "pending_deletions": 100, "rewritten_entries": 0})
    assert "about" not in node.progress(5.0)
    node.report["pending_deletions"] = 75
    assert "about 30s" in node.progress(15.0)


async def test_an_erasure_rewrites_no_more_blob_files_on_a_larger_node(nodes):
    storage, random, removed = nodes.running["n1"].parts.storage, Random(1), []
    async with nodes.client() as client:
        for count in (5, 20):
            for number in range(count):
                for stream in ("other", f"customer-{count}-{number}"):
                    await client.append(stream, NewEvent("T", random.randbytes(20_000), encoding=BINARY))
                storage._database.events.flush()
            before = list(storage.path.glob("db/*.blob"))
            await client.erase(stream)
            assert await allsource(nodes, "scavenge", "--wait") == 0
            removed.append(sum(not path.exists() for path in before))
    assert removed == [1, 1]
