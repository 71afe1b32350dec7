"""The marker `no_background_work`."""

from unittest.mock import Mock

import pytest

from allsource.client import NewEvent
from allsource.node.replica import scavenger, scrub
from allsource.testing.node import MemoryNode
from tests.waiting import until


@pytest.mark.no_background_work
def test_a_memory_node_begins_with_its_cluster_map() -> None:
    with MemoryNode(partitions=1) as node, node.blocking_client() as client:
        assert client.cluster()["map_version"] == 1


@pytest.mark.parametrize("works", [True, pytest.param(False, marks=pytest.mark.no_background_work)])
async def test_an_idle_node_leaves_its_log_alone(works: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scavenger, "ROUND_S", 0.01)
    monkeypatch.setattr(scrub, "AGAIN_S", 0.01)
    with MemoryNode(partitions=1) as node:
        parts, uses = node._node.parts, Mock()
        for name in ("check", "rewrite"):
            getattr(uses, name).side_effect = getattr(parts.storage, name)
            monkeypatch.setattr(parts.storage, name, getattr(uses, name))
        async with node.client() as client:
            await client.append("a", [NewEvent.json("T", "secret")])
            await client.erase("a")
        if works:
            await until(lambda: uses.rewrite.called)
        else:
            tasks = parts.participation.member.tasks
            monkeypatch.setattr(tasks.scavenger, "_wake", rounds := Mock(wraps=tasks.scavenger._wake))
            await until(lambda: rounds.call_count > 20)
            assert not uses.mock_calls
