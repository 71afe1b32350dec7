"""A user of 8472666 upgrades: that release's example file, data and README programs, on today's code."""

from __future__ import annotations

import asyncio
import json
import re
from contextlib import chdir
from pathlib import Path

import pytest

from allsource.cli.control.ports import free_ports
from integration.harness import Clusters, needs_curl, shell
from tests.releases.builds import FORMAT_1, build_of, upgrade

pytestmark = pytest.mark.tooling


def block(page: str, language: str, holding: str) -> str:
    (found,) = [one for one in re.findall(rf"```{language}\n(.*?)```", page, re.DOTALL) if holding in one]
    return found


@needs_curl
async def test_the_quick_start_continues_after_an_upgrade(clusters: Clusters, tmp_path: Path) -> None:
    release = build_of(FORMAT_1)
    usual = [f"{kind}10{number}" for kind in "78" for number in "123"]
    ports = dict(zip(usual, map(str, free_ports(len(usual))), strict=True))

    def on_free_ports(name: str) -> str:
        return re.sub(r"\b[78]10[123]\b", lambda port: ports[port[0]], (release.source / name).read_text())

    page, config = on_free_ports("README.md"), tmp_path / "config" / "three-nodes.yaml"
    config.parent.mkdir()
    config.write_text(on_free_ports("config/three-nodes.yaml"))
    (tmp_path / "client.py").write_text(block(page, "python", "Client(NODES"))

    cluster = await clusters.adopt(config)
    release.put_into(cluster)
    with chdir(tmp_path):  # the release keeps `data/` here, not next to the file
        cluster.start()
    await cluster.ready()
    await asyncio.to_thread(release.allsource, "append", "before", "1", "--timeout", 60, cwd=tmp_path)
    await cluster.stop()
    upgrade(cluster)
    with chdir(tmp_path):
        cluster.start()
    await cluster.settled()

    assert json.loads(await shell("allsource read before --json", tmp_path))["data"] == 1
    answers = (await shell(block(page, "sh", "curl -s"), tmp_path)).splitlines()
    appended, read, refused, _ = map(json.loads, answers)
    assert (appended["last_version"], read["events"][0]["data"]) == (1, {"total": 42})
    assert refused["error"] == "wrong_expected_version"
    assert (await shell("python client.py", tmp_path)).splitlines() == [
        "1 OrderPlaced {'total': 42}",
        "2 OrderPaid {'by': 'card'}",
    ]
    assert not (config.parent / "data").exists()


async def test_the_program_without_a_cluster_runs(tmp_path: Path) -> None:
    page = (build_of(FORMAT_1).source / "README.md").read_text()
    (tmp_path / "orders.py").write_text(block(page, "python", "open_repository"))
    for address in ("memory://", f"rocksdb://{tmp_path}/orders"):
        assert await shell(f"python orders.py {address}", tmp_path) == "1 OrderPlaced {'total': 42}\n"
