"""The terminal display of `launch`: a node table and a partition map, with messages above them.

`overview` and `layout` compute the content. rich draws it and honours `NO_COLOR`.
"""

import asyncio
import os
import shutil
import time
from collections.abc import Sequence
from pathlib import Path

from rich.console import Console, Group
from rich.live import Live
from rich.text import Text

from allsource.cli.control.processes import uptime_s
from allsource.cli.launch.layout import lines
from allsource.cli.launch.lines import bare, exit_message, restart_message, welcome
from allsource.cli.launch.overview import NodeSample, Overview, Rates
from allsource.cli.launch.supervisor import Child
from allsource.cli.launch.watch import Unlaunched
from allsource.cli.web import web_of
from allsource.config.schema import Settings
from allsource.storage.concurrency.event_loop import keep_running
from allsource.storage.model.printable import printable

_REFRESH_PER_S = 4
_DISK_EVERY_S, _DISK_AT_FIRST_S = 5.0, 0.5
_RATES_EVERY_S = 0.5


class TableDisplay:
    """A context manager that shows the live table and restores the terminal on exit."""

    def __init__(self, settings: Settings, config: Path, children: Sequence[Child]) -> None:
        self._settings = settings
        self._config = config
        self._unlaunched = Unlaunched(children, web_of(settings), config)
        self._sampler = Sampler(children, self._unlaunched)
        console = Console()
        self._live = Live(
            console=console,
            get_renderable=lambda: draw(self._sampler.overview(), console.width, console.height),
            refresh_per_second=_REFRESH_PER_S,
        )
        self._polling: list[asyncio.Task[None]] = []

    def __enter__(self) -> TableDisplay:
        self._live.start()
        self._polling = [
            asyncio.create_task(keep_running(self._sampler.poll_disks, "measuring the disks")),
            asyncio.create_task(self._unlaunched.watch()),
        ]
        if places := where(self._settings):
            self._print(f"data in {places}", "")
        return self

    def __exit__(self, *_: object) -> None:
        for task in self._polling:
            task.cancel()
        self._live.stop()

    def started(self, child: Child) -> None:
        """The table shows it."""

    def said(self, child: Child, line: str) -> None:
        if line == child.last_warning:
            self._print(f"{child.id} | {line}", "yellow")

    def ended(self, child: Child, again_in_s: float | None) -> None:
        self._print(f"{child.id} {exit_message(child)}{restart_message(child, again_in_s)}", "red")

    def ready(self, seconds: float, nodes: Sequence[str]) -> None:
        for line in welcome(self._settings, self._config, seconds, nodes):
            self._print(line, "green" if not line.startswith(" ") else "")

    def advise(self, line: str) -> None:
        self._print(line, "yellow")

    def stopping(self) -> None:
        self._print("stopping all nodes (press Ctrl-C again to kill them)", "yellow")

    def _print(self, line: str, style: str) -> None:
        self._live.console.print(Text(printable(line), style=style), soft_wrap=True)


def draw(overview: Overview, width: int, height: int | None = None) -> Group:
    """The lines of the overview; no cell is ever read as markup."""
    return Group(
        *(
            Text.assemble(*((printable(text), style) for text, style in line))
            for line in lines(overview, width, height)
        )
    )


def where(settings: Settings) -> str:
    """The absolute paths of the data directories; empty if the backend has none."""
    if not settings.storage.traits.in_data_dir:
        return ""
    places = [node.data_dir.resolve() for node in settings.nodes]
    parents = {place.parent for place in places}
    if len(places) == 1 or len(parents) > 1:
        return ", ".join(map(str, places))
    return f"{parents.pop()}{os.sep}{{{','.join(place.name for place in places)}}}"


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
            refusal=child.refusal,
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
                stat = os.lstat(os.path.join(place, name))
            except OSError:  # compacted away meanwhile
                continue
            counted[stat.st_dev, stat.st_ino] = stat.st_blocks * 512
    return sum(counted.values()), shutil.disk_usage(directory).free
