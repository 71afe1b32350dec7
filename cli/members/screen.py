"""Watching a change until it is done: on a terminal a screen that stays where it is, else a line now and
then."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Sequence

from allsource.cli.members.api import ClusterApi, Silence
from allsource.cli.members.progress import Pace, Progress, progress
from allsource.cli.members.report import (
    MEMBER_COLUMNS,
    MOVE_COLUMNS,
    going,
    head,
    member_rows,
    move_rows,
    short_of_copies,
)
from allsource.cli.output import echo_table, note, plain_table, say

LOOK_EVERY_S = 0.5
LINE_EVERY_S = 5.0
"""How often a pipe is told how far it is."""
_MOVES_SHOWN = 12


async def watch(door: ClusterApi, version: int, *, until_done: bool) -> None:
    """Show how far the cluster is from the map of this version (or a newer one), until it is there, or for
    ever."""
    pace = Pace()
    with _Screen() as screen:
        while True:
            now = progress(await door.pictures(), version)
            if now is not None:
                pace.add(time.monotonic(), now.newest.lacking)
                screen.show(now, pace.left_s())
                if until_done and now.is_done:
                    return
            try:
                await door.map()  # who has joined meanwhile can be asked too
            except Silence as silence:  # they may be started again: what was begun goes on then
                screen.show_silence(f"{silence.message}; trying again")
            await asyncio.sleep(LOOK_EVERY_S)


def show(now: Progress) -> None:
    """The cluster's members as they are now, on standard output."""
    say(head(now))
    echo_table("", MEMBER_COLUMNS, member_rows(now))
    if now.newest.moves:
        echo_table("moves", MOVE_COLUMNS, move_rows(now))
    for line in short_of_copies(now):
        say(line)
    if not now.is_done:
        say(going(now, None))


def _lines(now: Progress, left_s: float | None) -> list[str]:
    rows = move_rows(now)
    moves = plain_table(MOVE_COLUMNS, rows[:_MOVES_SHOWN]) if rows else []
    more = [f"... and {len(rows) - _MOVES_SHOWN} more"] if len(rows) > _MOVES_SHOWN else []
    members = plain_table(MEMBER_COLUMNS, member_rows(now))
    return [head(now), *members, *moves, *more, *short_of_copies(now), going(now, left_s)]


class _Screen:
    """A context: what is shown last stays."""

    def __init__(self) -> None:
        self._live = None
        self._told, self._told_at = "", 0.0
        if sys.stdout.isatty():
            from rich.live import Live  # pipes do without

            self._live = Live(auto_refresh=False)

    def __enter__(self) -> _Screen:
        if self._live is not None:
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._live is not None:
            self._live.stop()

    def show(self, now: Progress, left_s: float | None) -> None:
        """Show it in the place of what was shown before, or tell it if it is news."""
        self._show(_lines(now, left_s), going(now, left_s), is_last=now.is_done)

    def show_silence(self, sentence: str) -> None:
        """Say in its place that nobody answers: what was shown before may not hold any more."""
        self._show([sentence], sentence)

    def _show(self, lines: Sequence[str], line: str, *, is_last: bool = False) -> None:
        """The lines at a terminal; else the one line."""
        if self._live is not None:
            from rich.text import Text

            self._live.update(Text("\n".join(lines)), refresh=True)
            return
        if line != self._told and (is_last or time.monotonic() - self._told_at >= LINE_EVERY_S):
            note(line)
            self._told, self._told_at = line, time.monotonic()
