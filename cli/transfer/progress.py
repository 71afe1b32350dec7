"""Reports progress and stalls of long-running commands on standard error."""

import asyncio
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from allsource.cli.numbers import duration
from allsource.cli.output import note
from allsource.client import Subscription
from allsource.storage.model.printable import pluralize

_AT_TERMINAL_S = 0.5
_ELSEWHERE_S = 10.0
OUTAGE_REPORT_S = 2.0
"""An error is reported only if it lasts this long. A failover takes less."""


class ProgressLine:
    """Counts events and shows the count: in place on a terminal, otherwise as occasional lines. `doing` is
    the verb, such as "exported", and `things` says what is counted."""

    def __init__(self, doing: str, things: str = "events") -> None:
        self._things = things
        self.events = 0
        self._doing = doing
        self._begun = self._shown_at = time.monotonic()
        self._shown_length = 0
        """The length of the line on the terminal, which the next one must overwrite."""
        self._first: tuple[float, float] | None = None
        """The time and the value of the first `share`. A command that resumes does not begin at 0."""
        self._terminal = sys.stderr.isatty()

    def passed(self, events: int, share: float | None) -> None:
        """Add `events` to the count. `share` is the completed fraction from 0 to 1, if known."""
        self.events += events
        now = time.monotonic()
        if share is not None and (self._first is None or share < self._first[1]):
            self._first = now, share
        if now - self._shown_at < (_AT_TERMINAL_S if self._terminal else _ELSEWHERE_S):
            return
        self._shown_at = now
        rate = self.events / (now - self._begun)
        count = pluralize(self.events, self._things.removesuffix("s"))
        line = f"{self._doing} {count}, {rate:,.0f}/s"
        if share is not None:
            line += f", {min(share, 1.0):.0%}"
            since, first = self._first or (now, share)
            if first < share < 1:
                line += f", {duration((now - since) * (1 - share) / (share - first))} left"
        if not self._terminal:
            note(line)
            return
        sys.stderr.write(f"\r{line:<{self._shown_length}}")
        sys.stderr.flush()
        self._shown_length = len(line)

    def restart(self) -> None:
        """Measure the rate from now on."""
        self._begun = time.monotonic()

    def end(self) -> None:
        """Erase the line. The command prints its own summary."""
        if self._shown_length:
            sys.stderr.write(f"\r{'':<{self._shown_length}}\r")
            sys.stderr.flush()
            self._shown_length = 0


@asynccontextmanager
async def reporting_outages(events: Subscription) -> AsyncIterator[None]:
    """Report a persistent subscription error, once per outage."""

    async def watch() -> None:
        reported = False
        while True:
            before = events.trouble  # the error that the subscription is retrying, or None
            await asyncio.sleep(OUTAGE_REPORT_S)
            if events.trouble is None:
                reported = False
            elif before is not None and not reported:
                reported = True
                note(f"allsource: not receiving events, retrying: {events.trouble.message}")

    watching = asyncio.create_task(watch())
    try:
        yield
    finally:
        watching.cancel()
