"""Keeps the library's aggregate cache from serving an aggregate whose events were removed.

The library updates a cached aggregate with the events after its version. A deletion adds no such event, and
an aggregate that is created again reuses the versions. So each update also compares what has been removed
from the stream with what had been when the aggregate was loaded. Only the application can evict an
aggregate, so a difference is an error.

The library has no hook for its cache. Its two calls of `EventStore.get` are recognized by their arguments.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from eventsourcing.application import AggregateNotFoundError

from allsource.eventsourcing.errors import StaleAggregateError
from allsource.eventsourcing.recorders import AllsourceRecorder
from allsource.storage.model.answers import Removals

_LOAD = {"originator_id", "gt", "lte"}
_UPDATE = {"originator_id", "gt"}
_INTACT = Removals()


class CacheCheck:
    """Replaces `get`, the method of an application's event store."""

    def __init__(self, get: Callable[..., Any], recorder: AllsourceRecorder) -> None:
        self._get = get
        self._recorder = recorder
        self._loaded_with: dict[object, Removals] = {}
        """By aggregate id, for the aggregates that were loaded after a removal."""

    def __call__(self, *arguments: Any, **named: Any) -> Any:
        aggregate = named.get("originator_id")
        if named.keys() == _LOAD and named["lte"] is None:
            removals = self._removals(aggregate)  # first, so that a concurrent removal counts as later
            events = self._get(*arguments, **named)
            if removals is not None and removals != _INTACT:
                self._loaded_with[aggregate] = removals
            return events
        events = self._get(*arguments, **named)
        if named.keys() == _UPDATE:
            self._check(aggregate)
        return events

    def _check(self, aggregate: object) -> None:
        removals = self._removals(aggregate)
        if removals is None:
            raise AggregateNotFoundError(f"Aggregate {aggregate!r} was deleted.")
        if removals != self._loaded_with.get(aggregate, _INTACT):
            raise StaleAggregateError(
                f"events of aggregate {aggregate!r} were removed after it was cached. Evict it with"
                " `repository.cache.get(id, evict=True)`, and load it again"
            )

    def _removals(self, aggregate: object) -> Removals | None:
        recorder = self._recorder
        return recorder.repository.ask(recorder.context.sequences.removals, aggregate)
