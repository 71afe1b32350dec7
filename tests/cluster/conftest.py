"""The transport tests run on both event loops: uvloop, which nodes use, and asyncio's default."""

import asyncio
from collections.abc import Callable, Mapping

import pytest
import uvloop

from tests.cluster.live import hang_up

__all__ = ["hang_up"]

_ON_BOTH_LOOPS = {"test_server.py", "test_peers.py"}


def pytest_asyncio_loop_factories(
    config: pytest.Config, item: pytest.Item
) -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    if item.path.name in _ON_BOTH_LOOPS:
        return {"uvloop": uvloop.new_event_loop, "asyncio": asyncio.new_event_loop}
    return {"asyncio": asyncio.new_event_loop}
