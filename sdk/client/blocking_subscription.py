"""A subscription for the synchronous client, used with `with` and `for`."""

from __future__ import annotations

from collections.abc import Iterator
from types import TracebackType

from allsource.storage.concurrency.loop_thread import LoopThread
from allsource.storage.model.errors import Unavailable
from allsource.storage.model.events import Event
from allsource.storage.model.subscriptions import Span, Track
from allsource.storage.subscriptions.subscription import Batch, Subscription


class BlockingSubscription:
    """`Subscription` without `await`. One thread iterates over it; `close` or Ctrl-C ends the wait."""

    def __init__(self, thread: LoopThread, subscription: Subscription) -> None:
        self._thread = thread
        self._subscription = subscription

    def __enter__(self) -> BlockingSubscription:
        self._thread.request(self._subscription.__aenter__())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """End the iteration, even if it waits. Any thread, signal handler or finalizer may call it, also
        twice, and after the client was closed."""
        self._subscription.is_closed = True
        self._thread.finish(self._subscription.close())

    @property
    def cursor(self) -> str:
        """The resume point after the last event or batch that was yielded."""
        return self._subscription.cursor

    @property
    def deleted(self) -> int:
        """How many deleted events the subscription has passed over."""
        return self._subscription.deleted

    def __iter__(self) -> Iterator[Event]:
        subscription = self._subscription
        while found := self._next():
            track, span = found
            for event in span.events:
                if subscription.is_closed:
                    return
                subscription.passed(track, track.number_of(event) + 1)
                yield event
            subscription.passed(track, span.next)

    def batches(self) -> Iterator[Batch]:
        """See `Subscription.batches`."""
        subscription = self._subscription
        while found := self._next():
            # Advance here, not in the loop: Ctrl-C may come between the fetch and the yield.
            track, span = found
            subscription.passed(track, span.next)
            yield subscription.batch_of(span)

    def _next(self) -> tuple[Track, Span] | None:
        try:
            return self._thread.wait(self._subscription.next_unless_closed())
        except Unavailable:
            if self._subscription.is_closed:  # and then its client
                return None
            raise
