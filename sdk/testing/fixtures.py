"""The fixtures of the pytest plugin. A test run that uses none of them loads nothing of a node."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from allsource.client import Client
    from allsource.testing.node import MemoryNode


@pytest.fixture
def allsource_node() -> Iterator[MemoryNode]:
    """A node of its own for each test, ready and empty."""
    from allsource.testing.node import MemoryNode

    with MemoryNode() as node:
        yield node


def _async_fixture() -> Callable[..., Any]:
    """pytest-asyncio's own, where it is installed: its strict mode knows no other. Else pytest's, which
    other plugins (anyio) make work."""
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
