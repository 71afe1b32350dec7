"""Every program in `examples/` runs unchanged and prints the expected output."""

import asyncio
import re
import sys
from pathlib import Path

import aiohttp
import pytest

from allsource.cli.control.ports import free_ports
from integration.harness import PATIENCE_S, Clusters
from tests.storage.postgres_server import PostgresServer
from tests.support import example_programs
from tests.support.example_programs import EXAMPLES, serving, start


async def output(process: asyncio.subprocess.Process) -> str:
    """The remaining output of a process, which must exit successfully."""
    async with asyncio.timeout(PATIENCE_S):
        said, _ = await process.communicate()
    assert process.returncode == 0, said.decode()
    return said.decode()


async def run(name: str, *addresses: str) -> str:
    return await output(await start([sys.executable, EXAMPLES / name, *addresses]))


SEATS = "2 of 3 guests have got their seat\nreserved are A1, A2; the show is at version 2\n"


async def test_the_examples_print_the_expected_output(tmp_path: Path) -> None:
    directory = f"rocksdb://{tmp_path}/events"
    assert await run("append.py") == SEATS
    assert await run("account.py", directory) == (
        "60 withdrawn\nrefused: 60 are more than the 40 that are left\nbalance 40, version 2\n"
    )
    assert await run("typed.py", directory) == (
        "Lent(reader='Ada', days=14)\n1 of 2 got it\nAda has it, lent 12 times, in 23 events\n"
    )
    assert await run("follow.py", directory) == (
        "1 {'celsius': 21}\n2 {'celsius': 22}\n3 {'celsius': 23}\n"
        "stopped, and goes on from there:\n4 {'celsius': 24}\n5 {'celsius': 25}\n"
    )
    assert await run("projection.py", directory) == "0.50\n1.50\n2.50\n3.50\n4.50\n"
    said = await run("outbox.py", directory)
    assert said.endswith("12 parcels for 12 guests; 3 answers were lost\n"), said
    assert await run("threads.py", directory) == (
        "versions 1 to 100, 100 different ones\n100 notes in journal-\n"
    )


async def test_the_examples_run_on_a_cluster(clusters: Clusters) -> None:
    cluster = await clusters.start(1)
    assert await run("append.py", *cluster.addresses) == SEATS
    address = cluster.url("n1").removeprefix("http://")
    said = await output(await start(["sh", EXAMPLES / "curl.sh", address]))
    assert re.findall(r"^\d{3}$", said, re.MULTILINE) == ["201", "200", "409"], said
    assert '"type":"OrderPlaced"' in said.splitlines()[-1]


async def test_a_projection_into_postgres(clusters: Clusters, server: PostgresServer) -> None:
    cluster = await clusters.start(1)
    program = [sys.executable, EXAMPLES / "projection_postgres.py", *cluster.addresses]
    assert await output(await start(program, DATABASE=server.dsn)) == "1.00\n2.00\n3.00\n"


async def test_a_client_continues_when_a_node_dies(clusters: Clusters) -> None:
    cluster = await clusters.start(3)
    program = [sys.executable, EXAMPLES / "failover.py", *cluster.addresses]
    process = await start(program, SECONDS="3")
    assert process.stdout is not None
    async with asyncio.timeout(PATIENCE_S):
        assert b"kill a node now" in await process.stdout.readline()
    cluster.kill("n2")
    said = await output(process)
    assert int(said.split(" appends acknowledged")[0].split()[-1]) > 100
    assert said.endswith("all of them are there, in order, once\n")


async def test_the_booking_service_continues_when_a_node_dies(clusters: Clusters, tmp_path: Path) -> None:
    """`tests/test_applications_page.py` runs the service's own tests."""
    cluster = await clusters.start(3)
    (port,) = free_ports(1)
    program = [sys.executable, EXAMPLES / "booking" / "app.py", *cluster.addresses]
    process = await start(program, PORT=str(port), DATABASE_FILE=str(tmp_path / "booking.db"))
    assert process.stdout is not None
    try:
        async with asyncio.timeout(PATIENCE_S), aiohttp.ClientSession(f"http://127.0.0.1:{port}") as http:
            while b"running on" not in (line := await process.stdout.readline()):
                assert line, "the service has exited"

            async def create(path: str, **body: object) -> str:
                return (await (await http.post(path, json=body, raise_for_status=True)).json())["id"]

            customer = await create("/customers", email="a@example.org", name="a")
            bookings = f"/shows/{await create('/shows', title='Show', seats=1)}/bookings"
            cluster.kill("n2")
            await create(bookings, seat=1, customer=customer)
            while not (rows := await (await http.get(bookings)).json()):  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            assert rows == [{"seat": 1, "status": "reserved", "name": "a"}]
    finally:
        process.terminate()
        said, _ = await process.communicate()
    assert b"Application shutdown complete" in said, said.decode()


async def test_a_live_page_is_served(clusters: Clusters) -> None:
    """`test_live_page.py` tests the page in a browser."""
    cluster = await clusters.start(1)
    (port,) = free_ports(1)
    timeouts = aiohttp.ClientTimeout(total=PATIENCE_S)
    async with serving(cluster, port), aiohttp.ClientSession(f"http://127.0.0.1:{port}") as http:
        async with http.get("/", timeout=timeouts) as page:
            assert 'new EventSource("/events")' in await page.text()
        seen = ""
        for item in ("tea", "coffee"):
            async with http.post("/orders", json=item, timeout=timeouts) as answer:
                assert answer.status == 201
            async with http.get("/events", headers={"Last-Event-ID": seen}, timeout=timeouts) as events:
                found = ""
                while "data: " not in found:
                    found += (await events.content.readuntil(b"\n\n")).decode()
            assert found.splitlines()[-2] == f'data: [{{"item": "{item}"}}]'
            seen = found.splitlines()[-3].removeprefix("id: ")
        async with http.get("/events", headers={"Last-Event-ID": "x"}, timeout=timeouts) as answer:
            assert answer.status == 400


EMBEDDED = """\
version 2, of which 2 are stored
refused: expected 2, got 3
1 OrderPlaced {'total': 42}
2 OrderPaid {'by': 'card'}
3 OrderShipped None
['order-1', 'order-2']
['order-1', 'order-2']
"""


@pytest.mark.parametrize("backend", ["memory", "rocksdb"])
async def test_the_store_without_a_cluster(tmp_path: Path, backend: str) -> None:
    address = {"memory": "memory://", "rocksdb": f"rocksdb://{tmp_path}/shop"}[backend]
    assert await output(await start([sys.executable, EXAMPLES / "embedded.py", address])) == EMBEDDED


BANK = """\
[60, 40] after event 6
refused: somebody else was first
turnover 240
"""


@pytest.mark.parametrize("backend", ["memory", "rocksdb"])
async def test_an_application_of_the_eventsourcing_library(tmp_path: Path, backend: str) -> None:
    address = {"memory": "memory://", "rocksdb": f"rocksdb://{tmp_path}/bank"}[backend]
    assert await output(await start([sys.executable, EXAMPLES / "bank.py", address])) == BANK


@pytest.mark.completeness
def test_the_page_lists_every_example() -> None:
    """Every example needs a test here."""
    row = r"^\| \[([\w.]+)/?\]\(\1(?:/README\.md)?\) \|"  # a file, or a folder with its own page
    listed = set(re.findall(row, (EXAMPLES / "README.md").read_text(), re.MULTILINE))
    files = {path.name for path in EXAMPLES.iterdir()} - {"README.md"}
    assert listed == files
    here = Path(__file__)
    services = [here.parent / name for name in ("billing.py", "console/shop.py", "test_warehouse.py")]
    tests = here, *services, Path(example_programs.__file__)
    tested = "".join(path.read_text() for path in tests)
    assert all(f'"{name}"' in tested for name in files)
