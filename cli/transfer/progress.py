"""What a long command says on standard error: how far it is, and why nothing happens."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from allsource.cli.output import note
from allsource.client import Subscription

_AT_TERMINAL_S = 0.5
_ELSEWHERE_S = 10.0
PATIENCE_S = 2.0
"""Trouble that has not passed after so long is told. A node that dies is replaced in less."""


class ProgressLine:
    """Counts events and says so: at a terminal on a line that is written over, else on one now and then.
    `doing`: the verb, as in "exported"."""

    def __init__(self, doing: str) -> None:
        self.events = 0
        self._doing = doing
        self._begun = self._told = time.monotonic()
        self._shown = 0
        self._terminal = sys.stderr.isatty()

    def passed(self, events: int, share: float | None) -> None:
        """So many more; `share`, from 0 to 1, is done, if anybody knows."""
        self.events += events
        now = time.monotonic()
        if now - self._told < (_AT_TERMINAL_S if self._terminal else _ELSEWHERE_S):
            return
        self._told = now
        rate = self.events / (now - self._begun)
        line = f"{self._doing} {self.events:,} events, {rate:,.0f}/s"
        if share is not None:
            line += f", {min(share, 1.0):.0%}"
        if not self._terminal:
            note(line)
            return
        sys.stderr.write(f"\r{line:<{self._shown}}")
        sys.stderr.flush()
        self._shown = len(line)

    def end(self) -> None:
        """Take the line away; what was done is the command's to say."""
        if self._shown:
            sys.stderr.write(f"\r{'':<{self._shown}}\r")
            sys.stderr.flush()
            self._shown = 0


@asynccontextmanager
async def telling_trouble(events: Subscription) -> AsyncIterator[None]:
    """Say why nothing comes if it lasts, once each time."""

    async def watch() -> None:
        told = False
        while True:
            before = events.trouble
            await asyncio.sleep(PATIENCE_S)
            if events.trouble is None:
                told = False
            elif before is not None and not told:
                told = True
                note(f"allsource: not receiving events, retrying: {events.trouble.message}")

    watching = asyncio.create_task(watch())
    try:
        yield
    finally:
        watching.cancel()
