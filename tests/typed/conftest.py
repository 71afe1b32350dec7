"""Fixtures that run the same typed calls on a client, a cluster repository and an embedded store."""

from collections.abc import AsyncIterator

import pytest

from allsource import open_repository
from allsource.testing import allsource_node
from allsource.testing.node import MemoryNode
from allsource.typed import loading
from allsource.typed.bases import Base

__all__ = ["allsource_node"]


@pytest.fixture(params=["client", "cluster", "memory"])
async def base(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Base]:
    monkeypatch.setattr("allsource.node.retention.rounds.PAUSE_US", 50_000)
    if request.param == "client":
        node: MemoryNode = request.getfixturevalue("allsource_node")
        async with node.client(timeout_s=60) as client:
            yield client
        return
    address = "memory://"
    if request.param == "cluster":
        node = request.getfixturevalue("allsource_node")
        address = f"allsource://{node.address}?secret={node.secret}"
    async with open_repository(address) as events:
        yield events


@pytest.fixture
def no_stream_is_short(monkeypatch: pytest.MonkeyPatch) -> None:
    """With `every=0`, a load then uses the snapshots of a stream of a few events."""
    monkeypatch.setattr(loading, "EVERY", 1)
