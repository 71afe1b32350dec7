"""Rolling changes under write load: rotating the cluster secret, and upgrading the version."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import yaml

from allsource.cli.control.cluster import ClusterProcess
from allsource.cluster.protocol.handshake_frames import VERSION_MAX
from integration.harness import CLIENT_SECRET, SECRET, Clusters, ask, end, faults, written_to

ROOT = Path(__file__).parent.parent


async def start_each_again(cluster: ClusterProcess) -> None:
    """Gracefully restart each node in turn, waiting for a healthy cluster in between."""
    for node_id in cluster.ids:
        assert await end(cluster, node_id) == 0
        cluster.start(node_id)
        await cluster.settled()


def rewrite(config: Path, **keys: str) -> None:
    """Change keys in a config file. Keys with empty values are removed."""
    values = {**yaml.safe_load(config.read_text()), **keys}
    config.write_text(yaml.safe_dump({key: value for key, value in values.items() if value != ""}))


async def test_the_cluster_secret_is_rotated_without_a_failed_append(clusters: Clusters) -> None:
    cluster = await clusters.start(3)
    async with written_to(cluster) as writers:
        rewrite(cluster.config, secret="a fresh secret", previous_secret=SECRET)
        await start_each_again(cluster)
        rewrite(cluster.config, previous_secret="")
        await start_each_again(cluster)
    assert "wrong_secret" not in "".join(map(cluster.log, cluster.ids))
    assert await faults(cluster, writers.history) == []
    assert cluster.settings.client_secret == CLIENT_SECRET


LATER = (
    (
        "cluster/protocol/handshake_frames.py",
        f"VERSION_MAX = {VERSION_MAX}",
        f"VERSION_MAX = {VERSION_MAX + 1}",
    ),
    ("cluster/protocol/message_codec.py", "0, False, None))", '0, False, None, "unknown"))'),
    (
        "cluster/consensus/messages.py",
        "sync_wait_us: Natural | None = None",
        'sync_wait_us: Natural | None = None\n    mood: str = "good"',
    ),
    ("node/http/about.py", '"version": 1', '"version": 2'),
)
"""What the next version may change: its version number, and an extra element at the end of each
heartbeat."""


def next_version(directory: Path) -> Path:
    """Copy the source and modify it as the next version might. Return the entry for PYTHONPATH."""
    package = directory / "later" / "allsource"
    caches = shutil.ignore_patterns("__pycache__")
    shutil.copytree(ROOT / "sdk", package, ignore=caches)
    for folder in ("cli", "cluster", "config", "node", "storage"):
        shutil.copytree(ROOT / folder, package / folder, ignore=caches)
    for name, old, new in LATER:
        text = (package / name).read_text()
        assert old in text, f"{name} has changed: say here what the next version may change"
        (package / name).write_text(text.replace(old, new))
    return package.parent


async def test_a_cluster_is_upgraded_node_by_node(
    clusters: Clusters, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The current code plays the old version. Both versions run in one cluster, whichever leads."""
    cluster = await clusters.start(3)
    async with written_to(cluster) as writers:
        monkeypatch.setenv("PYTHONPATH", str(next_version(tmp_path)))
        for node_id in cluster.ids:
            assert await end(cluster, node_id) == 0
            cluster.start(node_id)
            await cluster.settled()
            assert (await ask(cluster, node_id, "/v1"))[1]["version"] == 2, "it is the later one"
    assert await faults(cluster, writers.history) == []
