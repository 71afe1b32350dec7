"""`allsource drill lose-nodes` on real processes."""

import asyncio
import json

from allsource.config.load import load_settings
from integration.harness import Clusters
from tests.support.command_line import allsource


async def test_four_nodes_become_three_and_four_again(clusters: Clusters, tmp_path) -> None:
    page, config = tmp_path / "drill.html", clusters.config(3, partitions=4, reassign_after="never")
    options = "--config", config, "--nodes", "4", "--json", "--report", page
    done = await asyncio.to_thread(allsource, "drill", "lose-nodes", *options)
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    (round_,) = report["rounds"]
    assert round_["repair"]["replicas"] == 3
    assert report["return"]["nodes"] == round_["victims"]
    assert report["return"]["leads"] == {"n1": 1, "n2": 1, "n3": 1, "n4": 1}
    assert report["copies_compared"] == 4 * (3 + 1)
    assert report["events"] >= report["writes"]["acknowledged"] > 0
    assert "3 replicas replaced" in page.read_text()


async def test_three_nodes_refill_an_empty_disk(clusters: Clusters, tmp_path) -> None:
    page, config = tmp_path / "drill.html", clusters.config(3, partitions=3, reassign_after="never")
    own_files = [node.data_dir / "events" for node in load_settings(config).nodes]
    for file in own_files:
        file.parent.mkdir(exist_ok=True)
        file.touch()
    options = "--config", config, "--nodes", "3", "--json", "--report", page
    done = await asyncio.to_thread(allsource, "drill", "lose-nodes", *options)
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    (round_,) = report["rounds"]
    assert round_["repair"]["replicas"] == 3
    assert round_["repair"]["status"].startswith(*round_["victims"])
    assert round_["repair"]["status"] in page.read_text()
    assert report["copies_compared"] == 3 * (3 + 1)
    assert report["events"] >= report["writes"]["acknowledged"] > 0
    assert all(file.exists() for file in own_files)
