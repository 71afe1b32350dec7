"""How a consumer works: what its user chose, and what its handler is told."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Literal, NamedTuple, Protocol, TypeAlias

from allsource.client.consuming.tables import Table
from allsource.storage.model.arguments import seconds, shown, whole_number
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import Event
from allsource.storage.model.groups import check_group
from allsource.storage.model.subscriptions import Selection
from allsource.storage.subscriptions.subscription import Start, check_start

CONCURRENCY_MAX = 10_000
BATCH_MAX = 10_000


class Backoff(NamedTuple):
    """How often a handler that fails is tried again, and how long to wait before: `first_s`, then twice as
    long each time, `most_s` at most."""

    attempts: int = 5
    first_s: float = 0.1
    most_s: float = 30.0

    def wait_s(self, attempt: int) -> float:
        """After this attempt (from 1)."""
        return float(min(self.first_s * 2 ** min(attempt - 1, 60), self.most_s))


Poison: TypeAlias = Literal["stop", "park"]


class Context(NamedTuple):
    """What a handler may want to know beside its event."""

    group: str
    partition: int
    position: int
    """Of the event; of a batch, the last one's."""
    generation: int
    """Of the partition's claim: higher than that of every former holder."""
    attempt: int
    """From 1."""


class Handler(Protocol):
    """What a user writes: it takes an event, or a list of them with `batch`."""

    def __call__(self, event: Event, context: Context, /) -> Awaitable[None]: ...


class BatchHandler(Protocol):
    """With `batch`."""

    def __call__(self, events: list[Event], context: Context, /) -> Awaitable[None]: ...


class Options(NamedTuple):
    """What a consumer was made with, checked."""

    group: str
    selection: Selection
    start: Start
    concurrency: int
    batch: int
    """Events that the handler takes at a time; 0: one, and no list."""
    retry: Backoff
    poison: Poison
    table: Table | None

    def check(self) -> Options:
        """Raise `InvalidRequest` unless they make sense together."""
        check_group(self.group)
        check_start(self.start)
        whole_number("concurrency", self.concurrency, 1, CONCURRENCY_MAX)
        whole_number("batch", self.batch, 0, BATCH_MAX)
        if self.poison not in ("stop", "park"):
            raise InvalidRequest(f'poison must be "stop" or "park", not {shown(self.poison)}')
        if not isinstance(self.retry, Backoff):
            raise InvalidRequest(f"retry must be a Backoff, not {shown(self.retry)}")
        whole_number("retry.attempts", self.retry.attempts)
        seconds("retry.first_s", self.retry.first_s, 3600)
        seconds("retry.most_s", self.retry.most_s, 86_400)
        if self.concurrency > 1 and (self.batch or self.table is not None):
            raise InvalidRequest(
                "with a batch or a table a partition's events are handled one after another: leave "
                "concurrency at 1 (partitions are handled side by side all the same)"
            )
        if self.table is not None and self.poison == "park":
            raise InvalidRequest(
                'a table says up to where everything is handled: with one, poison must be "stop"'
            )
        return self


Handle: TypeAlias = Callable[[list[Event], Context], Awaitable[None]]
"""A handler of either kind, as the rest of the room calls it."""
