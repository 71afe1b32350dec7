"""Waits for a consumer group, and reports its progress on standard error."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from allsource.cli.output import note
from allsource.client import AllsourceError, GroupState
from allsource.storage.model.printable import pluralize, printable

FIRST_REPORT_S, REPORT_EVERY_S = 1.0, 5.0
TIMEOUT_MAX_S = 86_400


async def with_progress(waiting: Awaitable[None], state: Callable[[], Awaitable[GroupState]]) -> None:
    """Await `waiting`, and print the group's `state` meanwhile whenever it has changed."""
    reporting = asyncio.create_task(_report(state))
    try:
        await waiting
    finally:
        reporting.cancel()


async def _report(state: Callable[[], Awaitable[GroupState]]) -> None:
    shown = ""
    await asyncio.sleep(FIRST_REPORT_S)
    while True:
        with suppress(AllsourceError):  # the wait itself reports an error that lasts
            if (line := _progress(await state())) != shown:
                note(printable(shown := line))
        await asyncio.sleep(REPORT_EVERY_S)


def _progress(state: GroupState) -> str:
    about = "" if state.lag_is_exact else "~"
    facts = [state.status, f"{about}{pluralize(state.lag, 'event')} behind"]
    if state.parked:
        facts.append(f"{state.parked:,} parked")
    if error := state.last_error or next((retry.error for retry in state.retries), ""):
        facts.append(f"last error: {error}")
    return f"group {state.name}: {', '.join(facts)}"
