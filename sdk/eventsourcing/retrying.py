"""Retries an append whose outcome is unknown, with the same event ids."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from allsource.eventsourcing.library import IntegrityError
from allsource.storage.model.answers import AppendResult
from allsource.storage.model.errors import OutcomeUnknown, Unavailable

PAUSES_S = (0.1, 0.2, 0.4, 0.8)
"""The delay before each retry. Each attempt may also take the repository's full timeout."""


async def append_idempotently(append: Callable[[], Awaitable[AppendResult]]) -> AppendResult:
    """Make an idempotent append and return its result.

    Raises `OutcomeUnknown` if the outcome stays unknown, and `IntegrityError` if an append from before this
    call had the same events or moved the same marks.
    """
    doubt: OutcomeUnknown | None = None
    for pause_s in (*PAUSES_S, None):
        try:
            answer = await append()
        except OutcomeUnknown as error:
            doubt = error
        except Unavailable:
            if doubt is None:
                raise
        else:
            if answer.duplicate and doubt is None:
                raise IntegrityError("these events, or this position, were recorded before")
            return answer
        if pause_s is not None:
            await asyncio.sleep(pause_s)
    assert doubt is not None
    raise doubt
