"""Timers in a cluster whose nodes change between release 0.4, which ignores their history, and this one."""

from __future__ import annotations

import asyncio
import json
import sys
from datetime import timedelta
from pathlib import Path

import pytest

from allsource.cli.control.cluster import ClusterProcess
from allsource.client import Client, Event, NewEvent, Timer, TimerFired
from allsource.storage.appending.causes import HandlerCall
from allsource.storage.appending.outputs import batch_handler
from integration.harness import CLIENT_SECRET, PATIENCE_S, Clusters, end, wait_for
from tests.releases.builds import FORMAT_4, build_of, upgrade

pytestmark = pytest.mark.tooling

STREAMS = [f"order-{number}" for number in range(6)]


async def test_both_releases_continue_the_timers_of_the_other(clusters: Clusters, tmp_path: Path) -> None:
    cluster = await clusters.adopt(clusters.config(3, partitions=3))
    release = build_of(FORMAT_4)
    release.put_into(cluster, "n3")
    await cluster.start_all()
    appends: list[tuple[str, NewEvent, list[Timer]]] = []

    async def play(client: Client, turn: int) -> None:
        """Repeat all earlier appends. Then set a timer that fires, and one that the next turn cancels."""
        for stream, event, timers in appends:
            with batch_handler():
                assert (await client.append(stream, event, timers=timers)).duplicate
        for stream in STREAMS:
            fires = Timer(f"fires-{turn}", timedelta(0), NewEvent.json("Due", turn))
            waits = Timer(f"waits-{turn}", timedelta(days=1), NewEvent.json("Due", "never"))
            appends.append((stream, event := NewEvent.json("Placed"), [fires, waits]))
            await client.append(stream, event, timers=[fires, waits], cancel_timers=[f"waits-{turn - 1}"])

        async def have_fired() -> bool:
            return [each.name async for each in client.scan_timers()] == [waits.name] * len(STREAMS)

        await wait_for(cluster, have_fired, "the timers to fire")

    async def export(name: str) -> tuple[int, int]:
        """The numbers of lines with pending and with ended timers."""
        words = "export", str(tmp_path / name), "--config", str(cluster.config)
        command = await asyncio.create_subprocess_exec(sys.executable, "-m", "allsource.node.cli", *words)
        assert await command.wait() == 0
        lines = list(map(json.loads, (tmp_path / name).read_text().splitlines()))
        return sum("timer" in line for line in lines), sum("ended_timers" in line for line in lines)

    async def restart(old: list[str]) -> None:
        for node in cluster.ids:
            assert await end(cluster, node) == 0
        upgrade(cluster)
        for node in old:
            release.put_into(cluster, node)
        await cluster.start_all()

    for turn, old in enumerate((None, ["n1", "n2"], [])):
        if old is not None:
            await restart(old)
        async with Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client:
            await play(client, turn)
            for stream in STREAMS:
                fired = [each.json() async for each in client.stream(stream) if each.type == "Due"]
                assert fired == list(range(turn + 1))
                with pytest.raises(TimerFired):
                    await client.append(stream, [], cancel_timers=["fires-0"])
        pending, ended = await export(f"turn-{turn}.jsonl")
        assert pending == len(STREAMS)
        assert ended == len(STREAMS) or (ended == 0 and old != []), "a node of 0.4 cannot list them"


async def test_a_longer_batch_knows_the_timers_that_were_pending_at_the_upgrade(clusters: Clusters) -> None:
    cluster = await clusters.adopt(clusters.config(1, partitions=1))
    build_of(FORMAT_4).put_into(cluster, "n1")
    await cluster.start_all()
    old = [Timer(name, timedelta(days=1), NewEvent.json("Due")) for name in ("stays", "is cancelled")]
    async with Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client:
        with batch_handler(), HandlerCall("g", 0, [Event("in", 1, 0, 1, 1, bytes(16), "In", b"", b"", 0)]):
            await client.append("order", [], timers=old)
    assert await end(cluster, "n1") == 0
    upgrade(cluster)
    await cluster.start_all()
    async with Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client:
        await client.append("order", [], cancel_timers=["is cancelled"])
        before = await client.timers("order")
        with batch_handler():
            await client.append("order", [], timers=[*old, Timer("new", timedelta(days=2), old[0].event)])
        *after, new = await client.timers("order")
        assert (after, new.name) == (before, "new")


@pytest.mark.parametrize(
    "is_by_release", [True, False], ids=["imported by 0.4", "imported after the upgrade"]
)
async def test_a_new_export_ends_the_copies_of_timers_that_release_04_has_set(
    clusters: Clusters, tmp_path: Path, is_by_release: bool
) -> None:
    release, this = build_of(FORMAT_4), [sys.executable, "-m", "allsource.node.cli"]
    source, target = [
        await clusters.adopt(clusters.config(1, name, partitions=1)) for name in ("old", "new")
    ]
    for cluster in (source, target):
        release.put_into(cluster, "n1")
        await cluster.start_all()

    def client_of(cluster: ClusterProcess) -> Client:
        return Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S)

    async def run(program: list[str], verb: str, name: str, cluster: ClusterProcess) -> str:
        words = *program, verb, str(tmp_path / name), "--config", str(cluster.config)
        command = await asyncio.create_subprocess_exec(*words, stderr=asyncio.subprocess.PIPE)
        printed = (await command.communicate())[1].decode()
        assert command.returncode == 0, printed
        return printed

    async def upgraded(cluster: ClusterProcess) -> None:
        assert await end(cluster, "n1") == 0
        upgrade(cluster)
        await cluster.start_all()

    def timers(*names: str) -> list[Timer]:
        return [Timer(name, timedelta(days=1), NewEvent.json("Due", name)) for name in names]

    async with client_of(source) as client:
        await client.append("order", [], timers=timers("stays", "cancelled", "cancelled by 0.4"))
        await run(release.command, "export", "old.jsonl", source)
        await client.append("order", [], timers=[Timer("fires", timedelta(0), NewEvent.json("Due", 1))])

        async def has_fired() -> bool:
            return len(await client.timers("order")) == 3

        await wait_for(source, has_fired, "the timer to fire")
        (fired,) = [each async for each in client.stream("order")]
    # The old export gets that timer too, with a copy that cannot fire during the test.
    *lines, last = map(json.loads, (tmp_path / "old.jsonl").read_text().splitlines())
    event = {"id": str(fired.uuid), "type": "Due", "data": 1}
    lines.append(
        {"timer": {"stream": "order", "name": "fires", "due": "2300-01-01T00:00:00Z", "event": event}}
    )
    lines.append(last | {"timers": 4})
    (tmp_path / "old.jsonl").write_text(
        "".join(json.dumps(each, separators=(",", ":")) + "\n" for each in lines)
    )
    if not is_by_release:
        await upgraded(target)
    await run(release.command if is_by_release else this, "import", "old.jsonl", target)
    async with client_of(source) as client:
        await client.append("order", [], cancel_timers=["cancelled by 0.4"])
    for cluster in (source, target) if is_by_release else (source,):
        await upgraded(cluster)
    async with client_of(source) as client:
        await client.append("order", [], cancel_timers=["cancelled"])
    await run(this, "export", "new.jsonl", source)
    async with client_of(target) as client:
        await client.append("order", [], timers=timers("own"))
        for _ in range(2):
            printed = await run(this, "import", "new.jsonl", target)
            assert {each.name for each in await client.timers("order")} == {
                "stays",
                "own",
                "cancelled by 0.4",
            }
            assert "1 pending timer that the export lacks, such as 'cancelled by 0.4'" in printed
            with pytest.raises(TimerFired):
                await client.append("order", [], cancel_timers=["fires"])
