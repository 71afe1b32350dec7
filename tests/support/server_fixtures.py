"""The fixtures that start a server. A module names the one that it needs, with its options:

    node = memory_node(partitions=2)
    node = node_or_database(partitions=4, beat_s=0.05)
    server = own_postgres(deadlock_timeout="1s")

`tests/conftest.py` offers `client`, `http` and a plain `server` to every test. The product is imported
late, because most tests need no node.
"""

import pytest

from tests.storage.postgres_server import PostgresServer

_TIMES = {
    "beat_s": "allsource.client.consuming.consumer.BEAT_S",
    "mark_every_s": "allsource.client.consuming.partition_worker.MARK_EVERY_S",
    "quiet_s": "allsource.client.consuming.retry_reports.QUIET_S",
    "settling_us": "allsource.cluster.consumer_groups.coordinator.SETTLING_US",
}
"""The options that shorten a wait of consumer groups, each with the constant that it sets."""


def _started(request, start, options):
    for name in _TIMES.keys() & options.keys():
        request.getfixturevalue("monkeypatch").setattr(_TIMES[name], options[name])
    with start(**{name: options[name] for name in options.keys() - _TIMES.keys()}) as node:
        yield node


def memory_node(scope="function", **options):
    """A `MemoryNode`."""

    @pytest.fixture(scope=scope)
    def node(request):
        from allsource.testing.node import MemoryNode

        yield from _started(request, MemoryNode, options)

    return node


def node_or_store(**options):
    """Runs each test on a `MemoryNode` and on a `MemoryStore`."""

    @pytest.fixture(params=["node", "store"])
    def node(request):
        from allsource.testing.node import MemoryNode
        from allsource.testing.store import MemoryStore

        yield from _started(request, MemoryNode if request.param == "node" else MemoryStore, options)

    return node


def node_or_database(**options):
    """Runs each test on a `MemoryNode` and on a database (`new_store`)."""

    @pytest.fixture
    def node(request, new_store):
        yield from _started(request, new_store, options)

    return node


def node_or_serve(scope="function", **options):
    """Runs each test on a `MemoryNode` and on `allsource serve` (`servers`)."""

    @pytest.fixture(scope=scope)
    def node(request, servers):
        yield from _started(request, servers.in_thread, options)

    return node


def ready_nodes(count):
    """`Nodes` in the test's event loop."""

    @pytest.fixture
    async def nodes(tmp_path):
        from tests.support.nodes import Nodes, settings_in

        async with Nodes(settings_in(tmp_path, count)) as nodes:
            yield nodes

    return nodes


def own_postgres(**settings):
    """A PostgreSQL server for the module, apart from the one that `postgres_url` uses."""

    @pytest.fixture(scope="module")
    def server():
        with PostgresServer(**settings) as server:
            yield server

    return server


server = own_postgres()


@pytest.fixture
async def client(node):
    async with node.client(timeout_s=60) as client:
        yield client


@pytest.fixture
async def http(node):
    from aiohttp import ClientSession

    async with ClientSession(node.http) as session:
        yield session
