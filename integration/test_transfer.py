"""`allsource tail`, `export` and `import` when they are interrupted or repeated, and when nodes die."""

import asyncio
import json
import signal
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from allsource.cli.control.cluster import ClusterProcess
from allsource.client import Client, Event, NewEvent
from integration.harness import CLIENT_SECRET, PATIENCE_S, Clusters
from tests.support.command_line import ALLSOURCE, allsource


@asynccontextmanager
async def running(*arguments: str | Path, **pipes: Any) -> AsyncIterator[asyncio.subprocess.Process]:
    """A running command, which is stopped on exit."""
    process = await asyncio.create_subprocess_exec(
        *ALLSOURCE,
        *arguments,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        # As in a shell at a terminal: pytest may have been started with SIGINT ignored.
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.default_int_handler),
        **pipes,
    )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.communicate()


def client_of(cluster: ClusterProcess) -> Client:
    return Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S)


async def append(client: Client, first: int, count: int) -> None:
    """Append events sequentially to seven streams."""
    for number in range(first, first + count):
        event = NewEvent(f"T{number % 3}", b'{"n" : %d}' % number, b'{"by":"test"}')
        await client.append(f"s{number % 7}", event)


async def everything(cluster: ClusterProcess) -> list[Event]:
    """All events with their positions, without timestamps."""
    async with client_of(cluster) as client:
        return sorted([event._replace(timestamp_us=0) async for event in client.scan()])


async def lines(process: asyncio.subprocess.Process, count: int) -> list[dict[str, Any]]:
    """The next JSON lines that the command prints."""
    assert process.stdout is not None
    async with asyncio.timeout(PATIENCE_S):
        return [json.loads(await process.stdout.readline()) for _ in range(count)]


async def test_tail_survives_a_killed_node_and_resumes_after_its_cursor(clusters: Clusters) -> None:
    cluster = await clusters.start(3)
    config = ("--config", cluster.config)
    async with client_of(cluster) as client:
        await append(client, 0, 20)
        async with running("tail", *config, "-f", "-n", "5", "--json") as process:
            found = await lines(process, 5)
            writing = asyncio.create_task(append(client, 20, 200))
            found += await lines(process, 50)
            cluster.kill("n2")
            found += await lines(process, 150)
            await writing
            process.send_signal(signal.SIGINT)
            async with asyncio.timeout(PATIENCE_S):
                rest, told = await process.communicate()
            assert (process.returncode, rest) == (0, b"")
        assert sorted(one["data"]["n"] for one in found) == list(range(15, 220)), "each once"
        assert told.splitlines()[-1].startswith(b"go on with --after ")
        await append(client, 220, 3)
    cursor = told.decode().split()[-1]
    again = await asyncio.to_thread(allsource, "tail", *config, "--after", cursor, "--json")
    assert sorted(json.loads(line)["data"]["n"] for line in again.stdout.splitlines()) == [220, 221, 222]


async def test_tail_exits_when_its_reader_does(clusters: Clusters) -> None:
    """It exits even while no events arrive, as when `head` stops after one line."""
    cluster = await clusters.start(1)
    async with client_of(cluster) as client:
        await append(client, 0, 3)
    command = subprocess.list2cmdline([*ALLSOURCE, "tail", "--config", str(cluster.config), "-f"])
    done = await asyncio.to_thread(
        subprocess.run, ["sh", "-c", f"{command} | head -n 1"], capture_output=True, timeout=PATIENCE_S
    )
    assert done.stdout.count(b"\n") == 1
    assert b"Traceback" not in done.stderr


async def test_a_killed_import_can_be_repeated(clusters: Clusters, tmp_path: Path) -> None:
    source, target = await clusters.start(1, "source"), await clusters.start(1, "target")
    file = tmp_path / "all.jsonl.zst"
    sizes: list[int] = []
    into = ("import", "--new-times", "--config", target.config)
    async with client_of(source) as client:
        for first in (0, 50):
            await append(client, first, 50)
            done = await asyncio.to_thread(allsource, "export", "--config", source.config, file)
            assert done.stderr.endswith(f"50 events exported to {file}\n")
            sizes.append(file.stat().st_size)
    async with running(*into, "-", stdin=subprocess.PIPE) as process, client_of(target) as client:
        assert process.stdin is not None
        process.stdin.write(file.read_bytes()[: sizes[0] + 10])
        await process.stdin.drain()
        async with asyncio.timeout(PATIENCE_S), client.subscribe() as events:
            async for _ in events:
                break
        process.kill()
    done = await asyncio.to_thread(allsource, *into, file)
    assert done.returncode == 0, done.stderr
    assert await everything(target) == await everything(source)
