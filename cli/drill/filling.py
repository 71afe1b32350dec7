"""The steps of `drill fill-disks`: fill five unequal disks without a command, and then add a sixth.

The drill measures the disks itself. The cluster's status only says which replicas move, which machines are
tight, and what they are about to free.
"""

import asyncio
import secrets
import shutil
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from allsource.cli.control.cluster import ClusterFault, ClusterProcess, write_config
from allsource.cli.control.status import ClusterStatus
from allsource.cli.drill.repairs import MOVE_TIMEOUT_S
from allsource.cli.drill.rounds import require_writes
from allsource.cli.drill.writers import WRITERS_PER_PARTITION, Writers
from allsource.cli.members.space_report import bar
from allsource.cli.numbers import size
from allsource.cli.output import note
from allsource.cluster.membership.status import FULL, TIGHT, MachineSpace
from allsource.storage.model.errors import DiskFull

FOUNDERS, SMALL, JOINER = ("n1", "n2", "n3", "n4", "n5"), "n5", "n6"
RESERVE_BYTES = 8 << 20
USE_WANTED = 0.8
_USE_STEP = 0.01
_PARTITIONS = 32
_SLOWDOWN_DURING_RELIEF = 10
"""Copies must outpace the growth. Even a small move takes seconds, and these disks fill in minutes."""
_MEASURE_EVERY_S, _ASK_EVERY_S, _PRINT_EVERY_S = 0.02, 0.25, 5.0
_SETTINGS: dict[str, Any] = {
    "cluster_name": "fill-disks",
    "partitions": _PARTITIONS,
    "heartbeat_interval": "250ms",
    "suspicion_timeout": "3s",
    "limits": {"disk_free_bytes_min": RESERVE_BYTES},
    "storage": {"write_buffer_bytes": "1MiB", "copy_bytes_min": "4MiB"},
}
"""The sizes are scaled down with the disks."""


class FillOptions(NamedTuple):
    """The sizes of the drill, in bytes."""

    disk_bytes: int
    event_bytes: int
    bytes_per_s: int

    @property
    def event_sizes(self) -> range:
        """From a tenth of `event_bytes` to all of it."""
        return range(self.event_bytes // 10, self.event_bytes + 1)

    @property
    def pause_s(self) -> float:
        """Between one writer's appends. One writer of each partition loses its conflicts."""
        mean_bytes = (self.event_sizes[0] + self.event_sizes[-1]) / 2
        return _PARTITIONS * (WRITERS_PER_PARTITION - 1) * mean_bytes / self.bytes_per_s

    def disks(self) -> dict[str, int]:
        """By node, the size of its disk."""
        return dict.fromkeys((*FOUNDERS, JOINER), self.disk_bytes) | {SMALL: self.disk_bytes // 3}


@dataclass(slots=True)
class Filling:
    """The measurements, which are valid at any moment of the drill."""

    used: float = 0.0
    """The share of the founders' space that was used when the filling ended."""
    moves: int = 0
    """How many replicas the cluster had given to other nodes by then."""
    tight: list[str] = field(default_factory=list)
    """The machines that were tight then."""
    moves_after_join: int = 0
    relieved_s: float | None = None
    """From the start of the sixth node until no replica moved and no machine was tight."""
    lowest_free_bytes: dict[str, int] = field(default_factory=dict)


def write_founders(directory: Path) -> Path:
    """Write the config file of the five nodes. `_joined` is the one of all six."""
    config = write_config(directory, [*FOUNDERS, JOINER], secret=secrets.token_hex(16), **_SETTINGS)
    shutil.copy(config, _joined(config))
    settings = yaml.safe_load(config.read_text())
    config.write_text(yaml.safe_dump(settings | {"nodes": settings["nodes"][:-1]}))
    return config


def _joined(config: Path) -> Path:
    return config.with_name("joined.yaml")


class FillDrill:
    """Runs the steps on a started cluster, and records them in `filling`."""

    def __init__(
        self, cluster: ClusterProcess, writers: Writers, options: FillOptions, filling: Filling
    ) -> None:
        self._cluster, self._writers, self._options, self._filling = cluster, writers, options, filling
        self._machines: tuple[MachineSpace, ...] = ()
        self._is_moving = self._is_relief_blocked = False
        self._moves = 0
        self._printed_at = writers.now()

    async def run(self) -> None:
        """Raises `ClusterFault` if a disk becomes full, or a machine stays tight."""
        steps = asyncio.create_task(self._steps())
        try:
            while not steps.done():
                self._check_disks()
                await asyncio.wait([steps], timeout=_MEASURE_EVERY_S)
            steps.result()
        finally:
            steps.cancel()
            await asyncio.gather(steps, return_exceptions=True)
            self._print_bars()

    def _check_disks(self) -> None:
        lowest = self._filling.lowest_free_bytes
        for node in self._cluster.ids:
            free = self._free(node)
            lowest[node] = min(free, lowest.get(node, free))
            if free < RESERVE_BYTES:
                raise ClusterFault(f"{node} is full: {size(free)} of its disk is free")

    async def _steps(self) -> None:
        writers, filling = self._writers, self._filling
        while not self._is_filled():  # a slow machine only has to make progress
            progress = partial(self._fill, until_use=filling.used + _USE_STEP)
            await self._until(progress, "the disks to fill", MOVE_TIMEOUT_S)
        writers.fill(None, self._options.pause_s * _SLOWDOWN_DURING_RELIEF)
        filling.tight, started = self._tight(), writers.now()
        self._print_bars()
        note(f"adding {JOINER}")
        await self._join()
        await self._until(self._is_relieved, "the relief of the tight machines", MOVE_TIMEOUT_S)
        filling.relieved_s = writers.now() - started
        await require_writes(writers, writers.now(), f"{JOINER} added")
        if rejected := sum(attempt.code == DiskFull.code for attempt in writers.history.attempts):
            raise ClusterFault(f"appends were rejected for lack of space: {rejected:,}")

    def _is_filled(self) -> bool:
        """Whether the disks are used enough, and a machine needs relief."""
        return self._filling.used >= USE_WANTED and not self._is_moving and bool(self._tight())

    def _fill(self, until_use: float) -> bool:
        """Pace the writers. Returns whether the disks are filled, or used to this share."""
        is_relieving = self._is_moving or (self._tight() and not self._is_relief_blocked)
        slowdown = _SLOWDOWN_DURING_RELIEF if is_relieving else 1
        self._writers.fill(self._options.event_sizes, self._options.pause_s * slowdown)
        total = sum(map(self._options.disks().__getitem__, FOUNDERS))
        free = sum(map(self._free, FOUNDERS)) + sum(each.reclaimable_bytes for each in self._machines)
        self._filling.used, self._filling.moves = 1 - free / total, self._moves
        return self._is_filled() or self._filling.used >= until_use

    async def _join(self) -> None:
        cluster = self._cluster
        _joined(cluster.config).replace(cluster.config)
        cluster.read_again()
        cluster.start(JOINER)
        apply = [
            sys.executable,
            "-m",
            "allsource",
            "cluster",
            "apply",
            str(cluster.config),
            "--yes",
            "--no-wait",
        ]
        done = await asyncio.to_thread(subprocess.run, apply, capture_output=True, text=True, check=False)
        if done.returncode:
            raise ClusterFault(f"`cluster apply` failed: {done.stderr.strip()}")

    def _is_relieved(self) -> bool:
        """A level counts the space that a machine is about to free, so that must have been freed."""
        self._filling.moves_after_join = self._moves - self._filling.moves
        if self._is_moving or any(each.reclaimable_bytes for each in self._machines):
            return False
        return len(self._machines) == len(self._cluster.ids) and not self._tight()

    async def _until(self, holds: Callable[[], bool], what: str, timeout_s: float) -> None:
        cluster = self._cluster

        async def condition() -> bool:
            if ended := [node for node in cluster.ids if not cluster.nodes[node].running]:
                raise ClusterFault(f"{', '.join(ended)} exited while the drill waited for {what}")
            await asyncio.sleep(_ASK_EVERY_S)
            before = cluster.replicas()
            if (status := await cluster.status(FOUNDERS[0])) is None or status.space is None:
                return False
            self._moves += sum(
                len({*new} - {*old}) for old, new in zip(before, cluster.replicas(), strict=True)
            )
            self._machines, self._is_moving = status.space.machines, _has_moves(status)
            self._is_relief_blocked = any(warning.kind == "disk_space" for warning in status.warnings)
            if self._writers.now() >= self._printed_at + _PRINT_EVERY_S:
                self._print()
            return holds()

        await cluster.until(condition, what, timeout_s)

    def _tight(self) -> list[str]:
        return [each.machine for each in self._machines if each.level in (TIGHT, FULL)]

    def _free(self, node: str) -> int:
        return shutil.disk_usage(self._cluster.config.with_name(node)).free

    def _use(self, node: str) -> float:
        return 1 - self._free(node) / self._options.disks()[node]

    def _print_bars(self) -> None:
        for node in self._cluster.ids:
            use = self._use(node)
            note(f"{node} {bar(use)} {use:4.0%} of {size(self._options.disks()[node])}")

    def _print(self) -> None:
        self._printed_at, tight = self._writers.now(), self._tight()
        uses = [
            f"{node} {self._use(node):4.0%} {TIGHT if node in tight else '':5}"
            for node in self._cluster.ids
        ]
        note(f"{self._printed_at:4.0f} s  {' '.join(uses)} moves: {self._moves}")


def _has_moves(status: ClusterStatus) -> bool:
    return bool(status.moves) or any({*part.replicas} != {*part.wanted} for part in status.partitions)
