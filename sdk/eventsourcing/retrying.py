"""An append that may or may not have happened is asked for again, with the same event ids, until it is
known."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from allsource.eventsourcing.library import IntegrityError
from allsource.storage.model.answers import AppendResult
from allsource.storage.model.errors import OutcomeUnknown, Unavailable

PAUSES_S = (0.1, 0.2, 0.4, 0.8)
"""Before each retry. Each of them may take as long as the repository lets a call take."""


async def surely(append: Callable[[], Awaitable[AppendResult]]) -> AppendResult:
    """The answer to an append, which every call makes with the same event ids.

    Raises `OutcomeUnknown` if it stays unknown, and `IntegrityError` if an earlier append, not one of these
    calls, had the same events or moved the same marks.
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
