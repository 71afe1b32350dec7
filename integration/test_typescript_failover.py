"""The installed package of the TypeScript client, in Node.js and Chromium, while nodes and workers die."""

import asyncio
import json
import shutil
import signal
import sys
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from playwright.async_api import async_playwright

from allsource.cli.control.ports import free_ports
from allsource.cli.control.processes import NodeProcess, kill_all
from allsource.client import Client, Context, Event, NewEvent
from integration.chromium import launch_options
from integration.harness import CLIENT_SECRET, DEADLINE_S, PATIENCE_S, Clusters
from scripts.benchmarks.shared import add_users
from tests.client.consuming.members import until_state
from tests.releases.builds import PREVIOUS, build_of
from tests.storage.postgres_server import PostgresServer
from tests.support.samples import amount
from tests.support.toolchains import node
from tests.support.typescript import new_project
from tests.waiting import until

pytestmark = pytest.mark.tooling

EVENTS = amount(10_000, sampled=3000)
TIMEOUT_MS = 1000 * PATIENCE_S

Record = tuple[str, int, int]
"""An event's stream, version and data."""


@pytest.fixture
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The programs of `typescript/`, beside the installed package."""
    programs = Path(__file__).with_name("typescript")
    return shutil.copytree(programs, new_project(tmp_path_factory), dirs_exist_ok=True)


@asynccontextmanager
async def started(program: Path, **options: Any) -> AsyncIterator[asyncio.subprocess.Process]:
    arguments = json.dumps({"timeoutMs": TIMEOUT_MS, **options})
    process = await asyncio.create_subprocess_exec(
        node(), program, arguments, stdout=asyncio.subprocess.PIPE
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def output_of(process: asyncio.subprocess.Process, status: int = 0) -> Any:
    output, _ = await asyncio.wait_for(process.communicate(), DEADLINE_S)
    assert process.returncode == status
    return json.loads(output or "null")


@asynccontextmanager
async def python_worker(client: Client, journal: Path) -> AsyncIterator[None]:
    """The counterpart of `worker.js`."""
    with journal.open("a", buffering=1) as file:

        @client.consumer("g", prefix="order-")
        async def handle(event: Event, context: Context) -> None:
            line = ["python", context.generation, event.stream, event.version, event.json()]
            file.write(f"{json.dumps(line)}\n")

        running = asyncio.create_task(handle.run())
        try:
            yield
        finally:
            handle.stop()
            await running


def assert_in_order(records: Iterable[Record]) -> None:
    """No event comes before the first delivery of an earlier one of its stream."""
    newest = Counter[str]()
    for stream, version, _ in records:
        assert version <= newest[stream] + 1, f"{stream}: {version} follows {newest[stream]}"
        newest[stream] = max(version, newest[stream])


def assert_each_claim_is_consecutive(lines: list[list[Any]]) -> None:
    """Within one generation, one worker handles a stream, and repeats nothing."""
    last: dict[tuple[str, int], tuple[str, int]] = {}
    for worker, generation, stream, version, _ in lines:
        assert last.get((stream, generation)) in (None, (worker, version - 1)), (
            stream,
            generation,
            version,
        )
        last[stream, generation] = worker, version


async def test_appends_a_subscription_and_a_mixed_group_outlast_a_node_and_a_worker(
    project: Path, clusters: Clusters
) -> None:
    cluster = await clusters.start(3)
    urls, journal = [cluster.url(node_id) for node_id in cluster.ids], project / "journal"
    worker = project / "worker.js"
    async with (
        Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=DEADLINE_S) as client,
        python_worker(client, journal),
        started(worker, name="survivor", urls=urls, journal=str(journal)) as survivor,
        started(
            worker, name="victim", urls=urls[1:], journal=str(journal), dieAfter=EVENTS // 20
        ) as victim,
    ):
        await until_state(client, lambda state: len({part.member for part in state.partitions} - {""}) == 3)
        options = {"urls": urls, "pid": cluster.nodes["n1"].pid, "events": EVENTS, "killAfter": EVENTS // 3}
        async with started(project / "writer.js", **options) as writer:
            report = await output_of(writer)
        interrupted = tuple(await output_of(victim, -signal.SIGKILL))
        await until_state(client, lambda state: not any(part.lag for part in state.partitions))
        survivor.terminate()
        await output_of(survivor)
        stored = sorted([(e.stream, e.version, e.json()) async for e in client.scan(prefix="order-")])

    assert cluster.nodes["n1"].exit_status == -signal.SIGKILL
    assert 0 < report["kill"]["delivered"] < EVENTS
    assert 0 < report["kill"]["acknowledged"] < EVENTS
    assert urls[0] in report["failures"]["writer"]
    assert urls[0] in report["failures"]["subscriber"]

    assert sorted(number for _, _, number in stored) == list(range(EVENTS))
    assert sorted(map(tuple, report["acknowledged"])) == stored
    assert sorted(map(tuple, report["delivered"])) == stored
    assert_in_order(report["delivered"])

    lines = [json.loads(line) for line in journal.read_text().splitlines()]
    handled = [tuple(line[2:]) for line in lines]
    shares = Counter(line[0] for line in lines)
    print(f"killed at {report['kill']}; handled {dict(shares)}")
    assert sorted(set(handled)) == stored
    assert_in_order(handled)
    assert_each_claim_is_consecutive(lines)
    assert (shares.keys(), shares["victim"]) == ({"python", "survivor", "victim"}, EVENTS // 20)
    last_of_victim = max(index for index, line in enumerate(lines) if line[0] == "victim")
    assert interrupted in handled[last_of_victim + 1 :]


async def test_concurrent_appends_share_requests_during_an_upgrade(
    project: Path, clusters: Clusters
) -> None:
    cluster = await clusters.adopt(clusters.config(3))
    build_of(PREVIOUS).put_into(cluster, "n1", "n3")
    await cluster.start_all()
    urls = [cluster.url(node_id) for node_id in cluster.ids]
    async with started(project / "batches.js", urls=urls) as writer:
        report = await output_of(writer)
    async with Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=DEADLINE_S) as client:
        stored = sorted([(e.stream, e.version, e.json()) async for e in client.scan(prefix="order-")])
    assert sorted(map(tuple, report["acknowledged"])) == stored
    assert [set(statuses) for statuses in report["batches"]] == [{200}] * 6


async def test_a_page_of_another_origin_appends_and_follows_through_a_failover(
    project: Path, clusters: Clusters
) -> None:
    options, site = launch_options(), web.Application()
    site.router.add_static("/", project)
    async with (
        TestServer(site) as server,
        async_playwright() as playwright,
        await playwright.chromium.launch(**options) as browser,
    ):
        origin = f"http://localhost:{server.port}"
        config = clusters.config(3, http={"allowed_origins": origin})
        (token,) = add_users(config, "shop")
        cluster = await clusters.adopt(config)
        await cluster.start_all()
        urls = [cluster.url(node_id) for node_id in cluster.ids]
        _, status = await cluster.get("n1", "/v1/cluster")
        settings = {"urls": urls, "token": token, "foundingId": status["founding_id"]}
        page = await browser.new_page()
        page.set_default_timeout(TIMEOUT_MS)

        await page.goto(f"http://127.0.0.1:{server.port}/index.html")  # not the allowed origin
        await page.evaluate("connect", settings | {"timeoutMs": 500})
        assert await page.evaluate("order", 0) == "OutcomeUnknownError"

        await page.goto(f"{origin}/index.html")
        await page.evaluate("connect", settings | {"timeoutMs": TIMEOUT_MS})
        await page.evaluate("void follow()")
        items = page.locator("li")
        for version in range(20):
            assert await page.evaluate("order", version) == version + 1
            if version == 9:
                assert await page.evaluate("client.clock") > 0
                await items.nth(version).wait_for()
                assert await page.evaluate("client.url") == urls[0]
                cluster.kill("n1")
        assert await page.evaluate("order", 0) == "WrongExpectedVersionError"
        assert await page.evaluate("client.url") != urls[0]
        await items.nth(19).wait_for()
        assert await items.all_text_contents() == [
            f"{number + 1}: {2**64 + number}" for number in range(20)
        ]


async def test_a_stopped_worker_repeats_nothing_at_a_node_of_the_previous_release(
    project: Path, clusters: Clusters
) -> None:
    cluster = await clusters.adopt(clusters.config(1))
    build_of(PREVIOUS).put_into(cluster, "n1")
    await cluster.start_all()
    async with started(project / "stopping.js", urls=[cluster.url("n1")]) as worker:
        assert await output_of(worker) == [1, 2, 3, 4]


@pytest.mark.postgres
@pytest.mark.usefixtures("_forks")
async def test_a_worker_outlasts_a_kill_of_serve_and_a_crash_of_postgresql(
    project: Path, server: PostgresServer
) -> None:
    """The handler waits for each fault, so that it happens within a batch, and with a backlog."""
    (port,) = free_ports(1)
    (config := project / "serve.yaml").write_text("auth: {anonymous: allow}")
    command = [sys.executable, "-m", "allsource", "serve", "--node", server.dsn, "--port", str(port)]
    command += ["--config", str(config)]
    serve, journal = NodeProcess("serve", command, output=project / "serve.log"), project / "journal"
    options = {"urls": f"http://127.0.0.1:{port}", "journal": str(journal), "pauseAfter": [105, 305]}

    async def append_300(client: Client) -> None:
        for number in range(30):
            await client.append(f"order-{number}", [NewEvent.json("Placed", each) for each in range(10)])

    async with Client(server.dsn, timeout_s=DEADLINE_S) as client, AsyncExitStack() as stack:
        await append_300(client)
        serve.start()
        stack.callback(kill_all, [serve])
        worker = await stack.enter_async_context(started(project / "worker.js", name="worker", **options))

        assert await asyncio.wait_for(worker.stdout.readline(), DEADLINE_S) == b"paused\n"
        kill_all([serve])
        assert serve.exit_status == -signal.SIGKILL
        worker.send_signal(signal.SIGUSR2)
        await append_300(client)
        serve.start()

        assert await asyncio.wait_for(worker.stdout.readline(), DEADLINE_S) == b"paused\n"
        await asyncio.to_thread(server.stop, gently=False)
        worker.send_signal(signal.SIGUSR2)
        await until(lambda: "database is unavailable" in (project / "serve.log").read_text(), pause_s=0.05)
        await asyncio.to_thread(server.start)
        await append_300(client)

        await until(lambda: journal.read_text().count(",30,9]") >= 30, "for the last events", pause_s=0.05)
        await until_state(client, lambda state: not state.lag)
        worker.terminate()
        await output_of(worker)
        stored = sorted([(e.stream, e.version, e.json()) async for e in client.scan(prefix="order-")])

    lines = [json.loads(line) for line in journal.read_text().splitlines()]
    handled = [tuple(line[2:]) for line in lines]
    assert sorted(set(handled)) == stored
    assert len(handled) > len(stored) == 900, "the batch that the kill interrupted is handled again"
    assert_in_order(handled)
    assert_each_claim_is_consecutive(lines)
