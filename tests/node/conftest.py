"""Fixtures shared by the node tests."""

import sys
from collections.abc import Iterator

import pytest

from tests.support.http_servers import SERVE, OnDatabase, OnNodes, Servers
from tests.support.samples import slow_unless_sampled
from tests.toy_service import ToyService


@pytest.fixture(scope="module")
def servers(request: pytest.FixtureRequest) -> Servers:
    """Starts the servers of the HTTP API. A test with this fixture runs on a node and on `allsource serve`,
    unless it has the marker `needs_nodes`."""
    return OnNodes() if request.param == "node" else OnDatabase(request.getfixturevalue("postgres_schemas"))


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "servers" in metafunc.fixturenames:
        kinds = ["node"] if metafunc.definition.get_closest_marker("needs_nodes") else ["node", SERVE]
        metafunc.parametrize("servers", kinds, indirect=True)


def pytest_itemcollected(item: pytest.Item) -> None:
    if hasattr(item, "callspec") and item.callspec.params.get("servers") == "serve":
        slow_unless_sampled(item, one_in=8)


@pytest.fixture
def service() -> ToyService:
    return ToyService()


@pytest.fixture
def eager_switching() -> Iterator[None]:
    """Make the interpreter switch threads as often as possible, to expose races."""
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    yield
    sys.setswitchinterval(before)
