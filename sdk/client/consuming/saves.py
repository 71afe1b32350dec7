"""Lets the groups of one client save their positions in a partition with one request.

They receive an event at the same moment, so they also save at the same moment. A request moves all of its
marks or none. After any failure, each group therefore sends its own, and gets its own outcome.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field

from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import AllsourceError

MARKS_MAX = 64
"""A database stores a request of this size without a transaction of its own."""


@dataclass(slots=True)
class _Request:
    marks: list[Mark]
    has_ended: asyncio.Event = field(default_factory=asyncio.Event)
    is_stored: bool = False


class Saves:
    """Combines the saves that begin in one iteration of the event loop. The first caller sends them."""

    def __init__(self) -> None:
        self._unsent: dict[tuple[int, int], _Request] = {}

    async def save(
        self,
        partition: int,
        history: int,
        marks: list[Mark],
        move: Callable[[list[Mark]], Awaitable[object]],
    ) -> None:
        """Have the effect of `move(marks)`, which moves marks of this partition and history."""
        request = self._unsent.get((partition, history))
        if request is None or len(request.marks) + len(marks) > MARKS_MAX:
            request = self._unsent[partition, history] = _Request(marks.copy())
            try:
                await self._close((partition, history))
                if len(request.marks) > len(marks):
                    with suppress(AllsourceError):
                        await move(request.marks)
                        request.is_stored = True
            finally:
                request.has_ended.set()
        else:
            request.marks += marks
            await request.has_ended.wait()
        if not request.is_stored:
            await move(marks)

    async def _close(self, key: tuple[int, int]) -> None:
        """Give the other groups their turn, and then accept no further marks."""
        try:
            await asyncio.sleep(0)
        finally:
            self._unsent.pop(key, None)
