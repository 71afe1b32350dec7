"""`import` continues a file that release 0.4 has imported, and checks its options."""

import asyncio
import sys
from pathlib import Path

import pytest

from allsource.client import Client
from integration.harness import CLIENT_SECRET, PATIENCE_S, Clusters, end
from tests.releases.builds import FORMAT_4, build_of, upgrade

pytestmark = pytest.mark.tooling

TODAY = [sys.executable, "-m", "allsource"]
NAMED = ["--stream", "who", "--type", "what"]
DATED = [*NAMED, "--time", "at", "--time-format", "%Y-%j"]


async def test_other_options_store_no_row_twice(clusters: Clusters, tmp_path: Path) -> None:
    cluster = await clusters.adopt(clusters.config(1, partitions=3))
    release = build_of(FORMAT_4)
    release.put_into(cluster, "n1")
    await cluster.start_all()

    async def load(command: list[str], days: range, *options: str) -> int:
        rows = (f'{{"who": "s", "what": "T", "at": "2024-{day}", "data": 0}}\n' for day in days)
        (file := tmp_path / "rows").write_text("".join(rows))
        words = "import", str(file), "--config", str(cluster.config), *options
        return await (await asyncio.create_subprocess_exec(*command, *words)).wait()

    assert await load(release.command, range(100, 102), *DATED) == 0
    assert await end(cluster, "n1") == 0
    upgrade(cluster)
    await cluster.start_all()
    assert await load(TODAY, range(100, 102), *NAMED) == 1
    assert await load(TODAY, range(100, 103), *DATED) == 0
    assert await load(TODAY, range(200, 202), *DATED, "--new-times", "--new-events") == 0
    assert await load(TODAY, range(200, 202), *NAMED) == 1
    async with Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client:
        assert (await client.stream_info("s")).current_version == 5
