"""Displays a change until it is done: live on a terminal, or as occasional lines in a pipe."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Callable, Sequence

from allsource.cli.members.api import ClusterApi, NoResponse
from allsource.cli.members.progress import Progress, TimeEstimate, progress
from allsource.cli.members.report import (
    MEMBER_COLUMNS,
    MOVE_COLUMNS,
    head,
    member_rows,
    missing_replicas,
    move_rows,
    progress_line,
)
from allsource.cli.output import echo_table, note, plain_table, say

POLL_INTERVAL_S = 0.5
LINE_EVERY_S = 5.0
"""The interval between progress lines in a pipe."""
_MOVES_SHOWN = 12


async def watch(
    api: ClusterApi, version: int, *, until_done: bool, check: Callable[[Progress], None] = lambda _: None
) -> None:
    """Show the progress toward this version of the map or a newer one, until done or indefinitely. `check`
    may raise before a result is shown as done."""
    estimate = TimeEstimate()
    with _Screen() as screen:
        while True:
            now = progress(await api.statuses(), version)
            if now is not None:
                if now.is_done:
                    check(now)
                estimate.add(time.monotonic(), now.newest.lacking)
                screen.show(now, estimate.left_s())
                if until_done and now.is_done:
                    return
            try:
                await api.map()  # learns the addresses of new members
            except NoResponse as error:  # the change resumes when the nodes restart
                screen.show_no_response(f"{error.message}; trying again")
            await asyncio.sleep(POLL_INTERVAL_S)


def show(now: Progress) -> None:
    """Print the current member status."""
    say(head(now))
    echo_table("", MEMBER_COLUMNS, member_rows(now))
    if now.newest.moves:
        echo_table("moves", MOVE_COLUMNS, move_rows(now))
    for line in missing_replicas(now):
        say(line)
    if not now.is_done:
        say(progress_line(now, None))


def _lines(now: Progress, left_s: float | None) -> list[str]:
    rows = move_rows(now)
    moves = plain_table(MOVE_COLUMNS, rows[:_MOVES_SHOWN]) if rows else []
    more = [f"... and {len(rows) - _MOVES_SHOWN} more"] if len(rows) > _MOVES_SHOWN else []
    members = plain_table(MEMBER_COLUMNS, member_rows(now))
    return [head(now), *members, *moves, *more, *missing_replicas(now), progress_line(now, left_s)]


class _Screen:
    """A context manager for the live display. The last frame stays on the screen."""

    def __init__(self) -> None:
        self._live = None
        self._printed, self._printed_at = "", 0.0
        if sys.stdout.isatty():
            from rich.live import Live  # not imported for pipes

            self._live = Live(auto_refresh=False)

    def __enter__(self) -> _Screen:
        if self._live is not None:
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._live is not None:
            self._live.stop()

    def show(self, now: Progress, left_s: float | None) -> None:
        """Update the display, or print a line if the progress has changed."""
        self._show(_lines(now, left_s), progress_line(now, left_s), is_last=now.is_done)

    def show_no_response(self, sentence: str) -> None:
        """Replace the display with a notice that no node responds, since it may be outdated."""
        self._show([sentence], sentence)

    def _show(self, lines: Sequence[str], line: str, *, is_last: bool = False) -> None:
        """Show `lines` on a terminal, or `line` in a pipe."""
        if self._live is not None:
            from rich.text import Text

            self._live.update(Text("\n".join(lines)), refresh=True)
            return
        if line != self._printed and (is_last or time.monotonic() - self._printed_at >= LINE_EVERY_S):
            note(line)
            self._printed, self._printed_at = line, time.monotonic()
