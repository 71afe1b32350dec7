"""Config files for clusters of processes whose members change."""

from pathlib import Path
from typing import Any

import yaml

from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.control.processes import NodeProcess, node_command
from integration.harness import Clusters


def file_of(cluster: ClusterProcess, *node_ids: str) -> Path:
    """The cluster's config file with only these nodes."""
    settings = yaml.safe_load(cluster.config.read_text())
    settings["nodes"] = [node for node in settings["nodes"] if node["id"] in node_ids]
    path = cluster.config.with_name(f"{len(node_ids)}-nodes.yaml")
    path.touch(mode=0o600)
    path.write_text(yaml.safe_dump(settings, sort_keys=False))
    return path


def found_with(cluster: ClusterProcess, founders: list[str]) -> None:
    """Give these nodes a config file without the others, and let nothing wait for the others."""
    config = file_of(cluster, *founders)
    for node_id in founders:
        command = node_command(config, node_id)
        log = cluster.config.parent / f"{node_id}.log"
        cluster.nodes[node_id] = NodeProcess(node_id, command, output=log)
    cluster.lose(*{*cluster.ids} - {*founders})


async def founded(clusters: Clusters, nodes: int, founders: int, **settings: Any) -> ClusterProcess:
    """A cluster of the first nodes in a config file. The remaining nodes have never started."""
    cluster = await clusters.adopt(clusters.config(nodes, **settings))
    found_with(cluster, cluster.ids[:founders])
    cluster.start(*cluster.present)
    await cluster.settled()
    return cluster
