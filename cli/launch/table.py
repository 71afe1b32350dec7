"""The terminal display of `launch`: a node table and a partition map, with messages above them.

`overview` and `layout` compute the content. rich draws it and honours `NO_COLOR`.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence
from pathlib import Path

from rich.console import Console, Group
from rich.live import Live
from rich.text import Text

from allsource.cli.launch.layout import lines
from allsource.cli.launch.lines import exit_message, restart_message, welcome
from allsource.cli.launch.overview import Overview
from allsource.cli.launch.sampling import Sampler
from allsource.cli.launch.supervisor import Child
from allsource.cli.launch.watch import Unlaunched
from allsource.cli.web import web_of
from allsource.config.schema import Settings
from allsource.storage.concurrency.background import keep_running
from allsource.storage.model.printable import printable

_REFRESH_PER_S = 4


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
            get_renderable=lambda: draw(self._sampler.overview(), console.width),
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


def draw(overview: Overview, width: int) -> Group:
    """The lines of the overview; no cell is ever read as markup."""
    return Group(
        *(
            Text.assemble(*((printable(text), style) for text, style in line))
            for line in lines(overview, width)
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
