"""What costs time without events: imports, the fixtures of a test, and idle processes."""

import asyncio
import sys
from contextlib import AsyncExitStack

from scripts.benchmarks.interfaces.meter import Cost, meter
from scripts.benchmarks.interfaces.programs import program, short_program
from scripts.benchmarks.interfaces.rows import ONCE, expect, row
from scripts.benchmarks.interfaces.setup import Kind, Setup, unique

START, IDLE = {"sizes": ONCE, "per": "start"}, {"baseline": "plain.idle", "per": "second", "warm": False}
LIBRARIES, CLIENT = "import asyncio, msgpack, msgspec, zstandard", "from allsource import Client"
REPOSITORY = "import allsource; allsource.BlockingRepository('memory://').__enter__()"
PYTEST = "-m pytest -q --disable-plugin-autoload -p pytest_asyncio.plugin -p allsource.testing"
TEST_MODULE = """import pytest
from allsource import NewEvent, testing
@pytest.fixture
def store(request):  # 0.13 has only the node
    return request.getfixturevalue(getattr(testing, "allsource_store", testing.allsource_node).__name__)
@pytest.mark.asyncio
@pytest.mark.parametrize("number", range({}))
async def {}
"""
CLIENT_TEST = """test(number, allsource_client):
    await allsource_client.append("order-1", NewEvent.json("OrderPlaced", {"total": number}))
    assert (await allsource_client.read_stream("order-1")).events"""
CONSUMER_TEST = """test(number, store, allsource_client):
    handled = []
    @allsource_client.consumer("billing", prefix="order-")
    async def bill(event, context): handled.append(event)
    async with store.working(bill) as app:
        await allsource_client.append("order-1", NewEvent.json("OrderPlaced", {"total": number}))
        await app.settle()
    assert len(handled) == 1"""


@row("plain.python", **START, code="pass")
@row("plain.libraries", "plain.python", **START, code=LIBRARIES)
@row("plain.cli_libraries", "plain.python", **START, code=f"{LIBRARIES}, click, uvloop, yaml")
@row("import.package", "plain.python", **START, code="import allsource")
@row("import.client", "plain.libraries", **START, code=CLIENT)
@row("import.typed", "plain.libraries", **START, code=f"{CLIENT}; from allsource.typed import Aggregate")
@row("import.repository", "plain.libraries", **START, code=REPOSITORY)
async def imports(setup: Setup, _: int, code: str) -> Cost:
    """A Python process that only imports."""
    return (await short_program(setup, sys.executable, "-c", code))[0]


@row("plain.pytest", "", (4, 200), "test", test="test(number): pass")
@row("pytest.client", "plain.pytest", (4, 40), "test", test=CLIENT_TEST)
@row("pytest.working", "plain.pytest", (4, 40), "test", test=CONSUMER_TEST)
async def fixtures(setup: Setup, n: int, test: str) -> Cost:
    """Tests that append and read, or that also run a consumer. The baseline is an empty async test."""
    (module := setup.new_path() / "test_app.py").parent.mkdir()
    module.write_text(TEST_MODULE.format(n, test))
    cost, output = await program(setup, n, sys.executable, *PYTEST.split(), module)
    expect(f"{n} passed".encode() in output, True)
    return cost


@row("plain.idle", "", ONCE, "second", warm=False)
async def plain_idle(setup: Setup, _: int) -> Cost:
    """An event loop that wakes ten times a second, as a node does for its heartbeats."""
    with meter(seconds := 3 if setup.scale >= 1 else 1) as cost:
        for _ in range(10 * seconds):
            await asyncio.sleep(0.1)
    return cost


@row("idle.node", **IDLE)
@row("idle.three_nodes", **IDLE, sizes=ONCE, three=True)
@row("idle.node_and_group", **IDLE, sizes=ONCE, group=True)
@row("rocksdb.idle_group", **IDLE, sizes=ONCE, group=True, kind="directory")
@row("pg.idle_group", **IDLE, sizes=ONCE, group=True, kind="database")
async def idle(setup: Setup, n: int, kind: Kind = "node", three: bool = False, group: bool = False) -> Cost:
    """Nothing is appended. 10,000 us are 1% of a core."""
    seconds = 4 if setup.scale >= 1 else 1

    async def handle(event: object, context: object) -> None: ...

    async with AsyncExitStack() as stack:
        if kind == "node" and n == 1:
            store = await stack.enter_async_context(setup.nodes(three))
        else:
            store = await (setup.empty(kind) if n == 1 else setup.loaded(n))
        client = await stack.enter_async_context(store.client())
        if group:
            consumer = client.consumer(unique(), start="end")(handle)
            (await stack.enter_async_context(asyncio.TaskGroup())).create_task(consumer.run())
            stack.callback(consumer.stop)
        await asyncio.sleep(0.75 * seconds)
        with meter(seconds, store.pids) as cost:
            await asyncio.sleep(seconds)
    return cost
