"""Runs the checkpoint commands against a cluster of processes."""

import asyncio
import subprocess
import sys
from pathlib import Path

from allsource.cli.control.cluster import ClusterProcess


async def allsource(*arguments: object) -> subprocess.CompletedProcess[str]:
    """The command line, as a user calls it."""
    command = [sys.executable, "-m", "allsource", *map(str, arguments)]
    return await asyncio.to_thread(
        subprocess.run, command, capture_output=True, text=True, timeout=280, check=False
    )


def copy_of(cluster: ClusterProcess, node_id: str, name: str) -> Path:
    """Where a node puts a checkpoint."""
    return cluster.settings.node(node_id).data_dir / "checkpoints" / name
