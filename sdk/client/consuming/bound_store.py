"""`BoundStore`: moves a partition's marks only in the history in which their positions were read.

A retried write can arrive after a restore or a forced recovery, when its position belongs to other events.
Its generation does not fence it, because the stored generations have gone back too.
"""

from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Any

from allsource.client.consuming.store import Access
from allsource.cluster.protocol.requests import AppendResult
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import AllsourceError, HistoryChanged
from allsource.storage.model.events import Events
from allsource.storage.model.expected import Expectation
from allsource.storage.model.history import Lineage, current_history
from allsource.storage.model.queries import MarksIn
from allsource.storage.model.reads.subscriptions import EventSource

_Marks = Iterable[tuple[str, int, int]]


class BoundStore:
    """A `ConsumerStore` for the writes to one partition. They raise `error` if the partition has left the
    history of the last `bind`."""

    def __init__(self, access: Access, partition: int, error: type[AllsourceError]) -> None:
        self._store, self._feed, self._error = access.store, access.feed, error
        self._source = EventSource("partition", partition)
        self._lineage: Lineage = ()
        self._saves = access.saves

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    async def bind(self) -> Lineage:
        """Read the partition's lineage. Call this before reading the positions to store."""
        self._lineage = await self._feed.lineage(self._source)
        return self._lineage

    async def move_marks(self, partition: int, marks: _Marks) -> AppendResult:
        assert partition == self._source.partition
        return await self._write(partial(self._store.move_marks, partition), marks)

    async def save(self, partition: int, marks: list[Mark]) -> None:
        """Like `move_marks`, but other groups may share the request."""
        move = partial(self.move_marks, partition)
        if self._saves is None:
            await move(marks)
        else:
            await self._saves.save(partition, current_history(self._lineage), marks, move)

    async def append(
        self, stream: str, events: Events, expected_version: Expectation = "any", *, marks: _Marks = ()
    ) -> AppendResult:
        append = partial(self._store.append, stream, events, expected_version)
        return await self._write(lambda moved: append(marks=moved), marks)

    async def _write(
        self, send: Callable[[_Marks], Awaitable[AppendResult]], marks: _Marks
    ) -> AppendResult:
        try:
            return await send(MarksIn(current_history(self._lineage), marks))
        except HistoryChanged:
            raise self._error(
                f"{self._source} has begun a new history since its position was read", new_history=True
            ) from None
