"""The fixtures of the pytest plugin. The server is imported only when a test uses them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from allsource.client import Client
    from allsource.testing.node import MemoryNode


@pytest.fixture
def allsource_node() -> Iterator[MemoryNode]:
    """A new, empty node for each test."""
    from allsource.testing.node import MemoryNode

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
async def allsource_client(allsource_node: MemoryNode) -> AsyncIterator[Client]:
    """A connected client of `allsource_node`, in the test's own event loop."""
    async with allsource_node.client() as client:
        yield client
