"""Rolling changes under write load: rotating the cluster secret, and upgrading the version."""

import re
import shutil
from pathlib import Path

import pytest
import yaml

from allsource.cli.control.cluster import ClusterProcess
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


def later_sources() -> dict[str, str]:
    """What the next version may change: its version number, and an extra element at the end of each
    heartbeat. The edits do not depend on today's fields."""
    edits = {
        "cluster/protocol/handshake_frames.py": (r"^VERSION_MAX = \d+", r"\g<0> + 1"),
        "cluster/protocol/message_codec.py": (
            r"(Heartbeat,\s+optional=.*?),?\s*\)(?=\n\n)",
            r'\1 + ("unknown",))',
        ),
        "cluster/consensus/messages.py": (
            r"^class Heartbeat\b.*?\n(?=\n\n)",
            r'\g<0>    mood: str = "good"\n',
        ),
        "node/http/about.py": ('"version": 1', '"version": 2'),
    }
    return {
        name: re.sub(old, new, (ROOT / name).read_text(), flags=re.MULTILINE | re.DOTALL)
        for name, (old, new) in edits.items()
    }


@pytest.mark.completeness
def test_the_edits_of_the_next_version_apply() -> None:
    for name, source in later_sources().items():
        assert source != (ROOT / name).read_text(), f"{name} has changed: update `later_sources`"
        compile(source, name, "exec")


def next_version(directory: Path) -> Path:
    """Copy the source and modify it as the next version might. Return the entry for PYTHONPATH."""
    package = directory / "later" / "allsource"
    caches = shutil.ignore_patterns("__pycache__")
    shutil.copytree(ROOT / "sdk", package, ignore=caches)
    for folder in ("cli", "cluster", "common", "config", "node", "storage"):
        shutil.copytree(ROOT / folder, package / folder, ignore=caches)
    for name, source in later_sources().items():
        (package / name).write_text(source)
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
