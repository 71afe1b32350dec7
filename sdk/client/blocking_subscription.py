"""A subscription for the synchronous client, used with `with` and `for`."""

from __future__ import annotations

from collections.abc import Iterator
from types import TracebackType

from allsource.client.loop_thread import LoopThread
from allsource.storage.model.events import Event
from allsource.storage.subscriptions.subscription import Batch, Subscription


class BlockingSubscription:
    """`Subscription` without `await`. One thread iterates over it; Ctrl-C ends the wait."""

    def __init__(self, thread: LoopThread, subscription: Subscription) -> None:
        self._thread = thread
        self._subscription = subscription

    def __enter__(self) -> BlockingSubscription:
        self._thread.wait(self._subscription.__aenter__())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._thread.wait(self._subscription.__aexit__(None, None, None))

    @property
    def cursor(self) -> str:
        """The resume point after the last event or batch that was yielded."""
        return self._subscription.cursor

    def __iter__(self) -> Iterator[Event]:
        subscription = self._subscription
        while True:
            track, span = self._thread.wait(subscription.next_unpassed())
            for event in span.events:
                subscription.passed(track, track.number_of(event) + 1)
                yield event
            subscription.passed(track, span.next)

    def batches(self) -> Iterator[Batch]:
        """See `Subscription.batches`."""
        subscription = self._subscription
        while True:
            # Advance here, not in the loop: Ctrl-C may come between the fetch and the yield.
            track, span = self._thread.wait(subscription.next_unpassed())
            subscription.passed(track, span.next)
            yield Batch(span.events, subscription.cursor, subscription.is_caught_up)
