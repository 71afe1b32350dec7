"""The fixtures of the pytest plugin. The server is imported only when a test uses them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from allsource.client import Client
    from allsource.testing.node import MemoryNode
    from allsource.testing.store import MemoryStore

_HAS_STORE = pytest.StashKey[bool]()


def _definitions(request: pytest.FixtureRequest, name: str) -> Sequence[Any]:
    """A project may redefine a fixture, or import only some. pytest has no public way to tell."""
    return request._fixturemanager.getfixturedefs(name, request.node) or ()


@pytest.fixture
def allsource_store(request: pytest.FixtureRequest) -> Iterator[MemoryStore | MemoryNode]:
    """A new, empty store for each test. It is `allsource_node` if the test or one of its fixtures names
    that one, or the project redefines it."""
    definitions = _definitions(request, "allsource_node")
    if "allsource_node" in request.fixturenames or any(d.func.__module__ != __name__ for d in definitions):
        yield request.getfixturevalue("allsource_node")
        return
    from allsource.testing.store import MemoryStore

    request.node.stash[_HAS_STORE] = True
    with MemoryStore() as store:
        yield store


@pytest.fixture
def allsource_node(request: pytest.FixtureRequest) -> Iterator[MemoryNode]:
    """A new, empty node, for a test that needs HTTP or faults."""
    from allsource.testing.node import MemoryNode

    if request.node.stash.get(_HAS_STORE, False):
        pytest.fail("this test has a store already; name allsource_node in its arguments", pytrace=False)
    with MemoryNode() as node:
        yield node


def _async_fixture() -> Callable[..., Any]:
    """pytest-asyncio's fixture decorator if it is installed, because its strict mode accepts no other.
    Otherwise pytest's, which works with plugins such as anyio."""
    try:
        from pytest_asyncio import fixture
    except ImportError:
        return pytest.fixture
    return fixture


@_async_fixture()
async def allsource_client(request: pytest.FixtureRequest) -> AsyncIterator[Client]:
    """A connected client of `allsource_store`, in the test's own event loop."""
    name = "allsource_store" if _definitions(request, "allsource_store") else "allsource_node"
    async with request.getfixturevalue(name).client() as client:
        yield client
