"""Compiled and pure Python nodes run in one cluster, and each reads the other's data directory."""

import re

import pytest

from allsource.node.compiled import loading
from integration.harness import PATIENCE_S, Clusters, faults, written_to


@pytest.mark.skipif(loading.usable() is None, reason="this source is not compiled")
async def test_nodes_switch_between_compiled_and_pure_under_load(
    clusters: Clusters, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = await clusters.start(3)
    async with written_to(cluster) as writers:
        for node_id, pure in (("n1", "1"), ("n2", "1"), ("n1", "0")):
            monkeypatch.setenv(loading.PURE_VARIABLE, pure)
            cluster.kill(node_id)
            cluster.start(node_id)
            await cluster.settled()
            shown = {node.id: node.compiled for node in (await cluster.status("n3")).nodes}
            assert shown[node_id] is (pure == "0")
            assert await writers.all_accept(writers.now(), PATIENCE_S) == []
    assert await faults(cluster, writers.history) == []
    assert re.findall(r"compiled\W+(true|false)", cluster.log("n1").lower()) == ["true", "false", "true"]
