"""The commands refuse a node that is older than the previous release, and say what to do."""

from pathlib import Path

import pytest

from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.control.status import NodeTooOld
from allsource.config.version import too_old
from integration.harness import Clusters, ask
from tests.releases.builds import PREVIOUS, RELEASE_0_12, build_of
from tests.support.checkpoint_commands import allsource

pytestmark = pytest.mark.tooling


@pytest.mark.parametrize("commit", [RELEASE_0_12, PREVIOUS], ids=["0.12", "previous"])
async def test_only_the_previous_release_is_served(clusters: Clusters, tmp_path: Path, commit: str) -> None:
    cluster = await clusters.adopt(clusters.config(1, partitions=1))
    build_of(commit).put_into(cluster)
    await cluster.start_all()
    version = (await ask(cluster, "n1", "/v1/cluster"))[1].get("version")
    for words in (
        ["status"],
        ["cluster", "status"],
        ["checkpoint", "create", "monday"],
        ["backup", "create", str(tmp_path / "backups")],
        ["scavenge", "--dry-run"],
    ):
        done = await allsource(*words, "--config", str(cluster.config))
        if commit == PREVIOUS:
            assert done.returncode == 0, done.stderr
        else:
            assert done.returncode == 1, words
            # Such a node names its version only over HTTP.
            assert too_old("n1", version) in done.stderr or too_old("n1", None) in done.stderr
            assert not done.stdout
    if commit != PREVIOUS:
        async with ClusterProcess(cluster.config, nodes={}) as running:  # as `drill` and `bench` see it
            with pytest.raises(NodeTooOld):
                await running.status("n1")
