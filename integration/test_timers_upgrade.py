"""Timers in a cluster that comes from release 0.4, which kept no history of them."""

import asyncio
import json
import sys
from datetime import timedelta
from pathlib import Path
from textwrap import dedent, indent
from uuid import UUID

import pytest

from allsource.cli.control.cluster import ClusterProcess
from allsource.client import Client, NewEvent, Timer, TimerFired
from allsource.common.appending.outputs import batch_handler
from integration.harness import CLIENT_SECRET, PATIENCE_S, Clusters, end, wait_for
from tests.releases.builds import FORMAT_4, RELEASE_0_12, build_of, upgrade
from tests.support.checkpoint_commands import allsource

pytestmark = pytest.mark.tooling

STREAMS = [f"order-{number}" for number in range(6)]
PROGRAM = """
import asyncio, sys
from datetime import timedelta
from uuid import UUID
from allsource.client import Client, NewEvent, Timer

DAY = timedelta(days=1)

async def wait_until_pending(client, stream, count):
    while len(await client.timers(stream)) != count:
        await asyncio.sleep(0.05)

async def main():
    async with Client(sys.argv[1], secret=sys.argv[2], timeout_s=60) as client:
{}

asyncio.run(main())
"""


async def before_upgrade(cluster: ClusterProcess, code: str, commit: str = FORMAT_4) -> str:
    """Run statements with a released `client`, and return their output."""
    program = PROGRAM.format(indent(dedent(code), " " * 8))
    return await asyncio.to_thread(build_of(commit).run, "-c", program, cluster.addresses[0], CLIENT_SECRET)


async def upgraded(cluster: ClusterProcess) -> None:
    for node in cluster.ids:
        assert await end(cluster, node) == 0
    upgrade(cluster)
    await cluster.start_all()


def client_of(cluster: ClusterProcess) -> Client:
    return Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S)


async def test_the_timers_of_release_04_are_continued(clusters: Clusters, tmp_path: Path) -> None:
    cluster = await clusters.adopt(clusters.config(3, partitions=3))
    build_of(FORMAT_4).put_into(cluster)
    await cluster.start_all()
    await before_upgrade(
        cluster,
        f"""
        for at, stream in enumerate({STREAMS}):
            placed, due, never = (UUID(int=3 * at + n) for n in (1, 2, 3))
            fires = Timer("fires-0", timedelta(0), NewEvent.json("Due", 0, id=due))
            waits = Timer("waits-0", DAY, NewEvent.json("Due", "never", id=never))
            await client.append(stream, NewEvent.json("Placed", id=placed), timers=[fires, waits])
            await wait_until_pending(client, stream, 1)
        """,
    )
    await upgraded(cluster)
    async with client_of(cluster) as client:
        for at, stream in enumerate(STREAMS):
            placed, due, never = (UUID(int=3 * at + n) for n in (1, 2, 3))
            fires = Timer("fires-0", timedelta(0), NewEvent.json("Due", 0, id=due))
            waits = Timer("waits-0", timedelta(days=1), NewEvent.json("Due", "never", id=never))
            with batch_handler():
                again = await client.append(
                    stream, NewEvent.json("Placed", id=placed), timers=[fires, waits]
                )
            assert again.duplicate
            fires = Timer("fires-1", timedelta(0), NewEvent.json("Due", 1))
            waits = Timer("waits-1", timedelta(days=1), NewEvent.json("Due", "never"))
            await client.append(
                stream, NewEvent.json("Placed"), timers=[fires, waits], cancel_timers=["waits-0"]
            )

        async def have_fired() -> bool:
            return [each.name async for each in client.scan_timers()] == ["waits-1"] * len(STREAMS)

        await wait_for(cluster, have_fired, "the timers to fire")
        for stream in STREAMS:
            assert [each.json() async for each in client.stream(stream) if each.type == "Due"] == [0, 1]
            with pytest.raises(TimerFired):
                await client.append(stream, [], cancel_timers=["fires-0"])
    assert (await allsource("export", tmp_path / "all.jsonl", "--config", cluster.config)).returncode == 0
    lines = list(map(json.loads, (tmp_path / "all.jsonl").read_text().splitlines()))
    assert [sum(key in line for line in lines) for key in ("timer", "ended_timers")] == [len(STREAMS)] * 2


async def test_a_longer_batch_knows_the_timers_that_were_pending_at_the_upgrade(clusters: Clusters) -> None:
    cluster = await clusters.adopt(clusters.config(1, partitions=1))
    build_of(FORMAT_4).put_into(cluster, "n1")
    await cluster.start_all()
    names = "stays", "is cancelled"
    old = [Timer(name, timedelta(days=1), NewEvent.json("Due", id=UUID(int=len(name)))) for name in names]
    await before_upgrade(
        cluster,
        f"""
        from allsource.client import Event
        from allsource.common.appending.causes import HandlerCall
        from allsource.common.appending.outputs import batch_handler

        old = [Timer(name, DAY, NewEvent.json("Due", id=UUID(int=len(name)))) for name in {names}]
        with batch_handler(), HandlerCall("g", 0, [Event("in", 1, 0, 1, 1, bytes(16), "In", b"", b"", 0)]):
            await client.append("order", [], timers=old)
        """,
        RELEASE_0_12,
    )
    await upgraded(cluster)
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
    release, this = build_of(FORMAT_4), [sys.executable, "-m", "allsource"]
    source, target = [
        await clusters.adopt(clusters.config(1, name, partitions=1)) for name in ("old", "new")
    ]
    for cluster in (source, target):
        release.put_into(cluster, "n1")
        await cluster.start_all()

    async def run(program: list[str], verb: str, name: str, cluster: ClusterProcess) -> str:
        words = *program, verb, str(tmp_path / name), "--config", str(cluster.config)
        if (program, verb) == (this, "import"):
            words = *words, "--new-times"
        command = await asyncio.create_subprocess_exec(*words, stderr=asyncio.subprocess.PIPE)
        printed = (await command.communicate())[1].decode()
        assert command.returncode == 0, printed
        return printed

    def timers(*names: str) -> list[Timer]:
        return [Timer(name, timedelta(days=1), NewEvent.json("Due", name)) for name in names]

    await before_upgrade(
        source,
        """
        names = "stays", "cancelled", "cancelled by 0.4"
        timers = [Timer(name, DAY, NewEvent.json("Due", name)) for name in names]
        await client.append("order", [], timers=timers)
        """,
    )
    await run(release.command, "export", "old.jsonl", source)
    fired_id = await before_upgrade(
        source,
        """
        await client.append("order", [], timers=[Timer("fires", timedelta(0), NewEvent.json("Due", 1))])
        await wait_until_pending(client, "order", 3)
        print(*[each.uuid async for each in client.stream("order")], end="")
        """,
    )
    # The old export gets that timer too, with a copy that cannot fire during the test.
    *lines, last = map(json.loads, (tmp_path / "old.jsonl").read_text().splitlines())
    event = {"id": fired_id, "type": "Due", "data": 1}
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
    await before_upgrade(source, 'await client.append("order", [], cancel_timers=["cancelled by 0.4"])')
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
