"""The fixtures of the pytest plugin. The server is imported only when a test uses them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from allsource.client import Client
    from allsource.testing.node import MemoryNode
    from allsource.testing.store import MemoryStore


@pytest.fixture
def allsource_node(request: pytest.FixtureRequest) -> Iterator[MemoryNode | MemoryStore]:
    """A new, empty node, for a test that needs HTTP or faults. If only this plugin's fixtures ask for it,
    they get a store in memory, which starts much faster. Redefine it to give them another store."""
    from allsource.testing.store import MemoryStore

    if _names_the_node(request):
        from allsource.testing.node import MemoryNode

        with MemoryNode() as node:
            yield node
    else:
        with MemoryStore() as store:
            yield store


def _names_the_node(request: pytest.FixtureRequest) -> bool:
    """pytest has no public way to tell who asks for a fixture."""
    test = request.node._fixtureinfo
    others = [d for each in test.name2fixturedefs.values() for d in each if d.func.__module__ != __name__]
    is_named = "allsource_node" in (*test.initialnames, *(name for d in others for name in d.argnames))
    return is_named or "allsource_node" not in test.names_closure  # `getfixturevalue` asks for it


@pytest.fixture
def allsource_store(allsource_node: MemoryNode | MemoryStore) -> MemoryNode | MemoryStore:
    """A new, empty store for each test. It is a node if the test or one of its fixtures names
    `allsource_node`."""
    return allsource_node


def _async_fixture() -> Callable[..., Any]:
    """pytest-asyncio's fixture decorator if it is installed, because its strict mode accepts no other.
    Otherwise pytest's, which works with plugins such as anyio."""
    try:
        from pytest_asyncio import fixture
    except ImportError:
        return pytest.fixture
    return fixture


@_async_fixture()
async def allsource_client(allsource_node: MemoryNode | MemoryStore) -> AsyncIterator[Client]:
    """A connected client of the test's store, in the test's own event loop."""
    async with allsource_node.client() as client:
        yield client
