"""An application's loop over a subscription, and whether it has finished with what it has received.

A loop has finished with an event when it requests the next one. Until then, only the loop's body can know
whether the event was handled, so `Subscription.cursor` serves the body and refuses other code.

Python does not tell an iterator about `break` or an exception, but the `for` statement releases it. Each
statement therefore gets an iterator of its own, even if it loops over one that a variable holds. A
generator between the loop and the subscription hides that release, so only that generator counts as the
body. Explicit `next` calls, and a `filter` object in a variable, hide it until the `with` block ends.
"""

import inspect
import sys
from collections.abc import AsyncGenerator, Coroutine, Generator, Sequence
from types import CodeType
from typing import Any, Self

from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.reads.subscriptions import EventSource

_GENERATOR_FLAGS = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR


class Unfinished:
    """What a subscription has handed out last, and to which loop."""

    __slots__ = ("code", "firsts", "loop")

    def __init__(self) -> None:
        self.firsts: Sequence[tuple[EventSource, int]] = ()
        """Where the event or the batch begins in each of its sources. It is empty once the loop has
        requested the next one."""
        self.loop: object | None = None
        """Identifies the loop. None once it was left."""
        self.code: CodeType | None = None
        """The function that has the loop."""

    @property
    def is_caller_in_loop(self) -> bool:
        """Whether the loop goes on and, if it is in a generator, that generator is running."""
        if self.loop is None or self.code is None:
            return False
        if not self.code.co_flags & _GENERATOR_FLAGS:
            return True
        frame = inspect.currentframe()
        while frame is not None and frame.f_code is not self.code:
            frame = frame.f_back
        return frame is not None

    def error(self, before: str, after: str) -> InvalidRequest:
        """The error for a cursor that is read outside the loop."""
        source, number = self.firsts[0]
        return InvalidRequest(
            f"a loop was left at event {number} of {source}, which it may or may not have handled. Read"
            " `cursor` in the loop's body (in the generator, if one iterates over the subscription), or end"
            " the loop with `close`. The cursor `before` in this error's details repeats the event or its"
            " batch, and `after` does not",
            before=before,
            after=after,
        )


class _Loop[Items]:
    def __init__(self, unfinished: Unfinished, items: Items) -> None:
        self._unfinished, self._items, self._id = unfinished, items, object()

    def _another(self) -> Self:
        return type(self)(self._unfinished, self._items)

    def _begin(self) -> None:
        self._unfinished.loop, self._unfinished.code = self._id, sys._getframe(2).f_code

    def __del__(self) -> None:
        if self._unfinished.loop is self._id:
            self._unfinished.loop = None


class Loop[Item](_Loop[Generator[Item]], Generator[Item]):
    """The iterator of one `for` statement."""

    def __iter__(self) -> Self:
        return self._another()

    def __next__(self) -> Item:
        if self._unfinished.loop is not self._id:
            self._begin()
        return next(self._items)

    def send(self, value: None) -> Item:
        self._begin()
        return self._items.send(value)

    def throw(self, *error: Any) -> Item:
        self._unfinished.loop = None
        return self._items.throw(*error)


class AsyncLoop[Item](_Loop[AsyncGenerator[Item]], AsyncGenerator[Item]):
    """The iterator of one `async for` statement."""

    def __aiter__(self) -> Self:
        return self._another()

    def __anext__(self) -> Coroutine[Any, Any, Item]:
        if self._unfinished.loop is not self._id:
            self._begin()
        return self._items.__anext__()

    def asend(self, value: None) -> Coroutine[Any, Any, Item]:
        self._begin()
        return self._items.asend(value)

    def athrow(self, *error: Any) -> Coroutine[Any, Any, Item]:
        self._unfinished.loop = None
        return self._items.athrow(*error)

    def aclose(self) -> Coroutine[Any, Any, None]:
        self._unfinished.loop = None
        return self._items.aclose()
