"""Builds an `Overview` from the children, adding process and disk statistics."""

from __future__ import annotations

import asyncio
import os
import shutil
import time
from collections.abc import Sequence
from pathlib import Path

from allsource.cli.control.processes import uptime_s
from allsource.cli.launch.lines import bare
from allsource.cli.launch.overview import NodeSample, Overview, Rates
from allsource.cli.launch.supervisor import Child
from allsource.cli.launch.watch import Unlaunched

_DISK_EVERY_S, _DISK_AT_FIRST_S = 5.0, 0.5
_RATES_EVERY_S = 0.5


class Sampler:
    """Samples the children. Run `poll_disks` as a background task to keep the disk sizes current."""

    def __init__(self, children: Sequence[Child], unlaunched: Unlaunched) -> None:
        self._unlaunched = unlaunched
        self._children = children
        self._rates = Rates()
        self._rated_at = 0.0
        self._used: dict[str, int] = {}
        self._free: dict[str, int] = {}

    def overview(self) -> Overview:
        """The current state of all children, and of the other members."""
        now = time.monotonic()
        nodes = [*(self._seen(child, now) for child in self._children), *self._unlaunched.samples]
        statuses = [node.status for node in nodes if node.status is not None]
        if statuses and now - self._rated_at >= _RATES_EVERY_S:
            self._rates.add(now, statuses)
            self._rated_at = now
        return Overview(nodes, self._rates.by_partition())

    def _seen(self, child: Child, now: float) -> NodeSample:
        pid = child.node.pid if child.is_up else None
        if child.is_by_hand and child.status is not None:
            pid = child.status.pid
        return NodeSample(
            id=child.id,
            address=child.address,
            http=child.http_url,
            state=child.state,
            pid=pid,
            by_hand=child.is_by_hand,
            is_ready=child.is_ready,
            status=child.status,
            given_up=child.is_given_up,
            exit_signal=max(0, -(child.exit_status or 0)),
            starts=child.starts,
            warning=bare(child, child.last_warning),
            warning_age_s=now - child.warned_at,
            uptime_s=None if pid is None else uptime_s(pid),
            disk_used=self._used.get(child.id),
            disk_free=self._free.get(child.id),
        )

    async def poll_disks(self) -> None:
        """Refresh the sizes of the data directories until cancelled."""
        while True:
            for child in self._children:
                if child.data_dir is not None and child.data_dir.is_dir():
                    used, free = await asyncio.to_thread(_sizes, child.data_dir)
                    self._used[child.id], self._free[child.id] = used, free
            await asyncio.sleep(_DISK_EVERY_S if self._free else _DISK_AT_FIRST_S)


def _sizes(directory: Path) -> tuple[int, int]:
    """The disk usage of a directory, counting hard links once, and the free space there, in bytes."""
    counted: dict[tuple[int, int], int] = {}
    for place, _, names in os.walk(directory):
        for name in names:
            try:
                found = os.lstat(os.path.join(place, name))
            except OSError:  # compacted away meanwhile
                continue
            counted[found.st_dev, found.st_ino] = found.st_blocks * 512
    return sum(counted.values()), shutil.disk_usage(directory).free
