"""Records which clients have had requests accepted or refused within a context.

A handler can use any client, with another user or another store, and an error does not name its client.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from time import monotonic
from typing import Any, Literal

from allsource.storage.model.errors import OutcomeUnknown, Unavailable

_RATES = ("events_per_s", "bytes_per_s")
_Kind = Literal["read", "write", "rate"]
"""A lock can block only writes, while a rate limit refuses reads and writes alike."""

RECORDING: ContextVar[Outcomes | None] = ContextVar("outcomes", default=None)


class Outcomes:
    """The kinds of success and of temporary error that each client has had. Any thread may add to it."""

    def __init__(self) -> None:
        self._accepted: set[tuple[object, _Kind]] = set()
        self._refused: set[tuple[object, _Kind]] = set()

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Record the requests that start in this block, or in a copy of its context."""
        token = RECORDING.set(self)
        try:
            yield
        finally:
            RECORDING.reset(token)

    def watch(self, client: object, request: asyncio.Future[Any], *, writes: bool) -> None:
        """Record a request that begins."""
        request.add_done_callback(partial(self.add, client, writes=writes))

    def add(self, client: object, request: asyncio.Future[Any], *, writes: bool) -> None:
        """Record a request that has ended."""
        if request.cancelled():
            return
        kind: _Kind = "write" if writes else "read"
        if (error := request.exception()) is None:
            self._accepted.update([(client, kind), (client, "read"), (client, "rate")])
        elif isinstance(error, Unavailable | OutcomeUnknown):
            self._refused.add((client, "rate" if error.details.get("limit") in _RATES else kind))

    def has_blocked_client(self, probe: Outcomes) -> bool:
        """Whether a client has had a refusal without a success of that kind, here or in the probe. The
        probe proves nothing about a rate limit, which others can use up again at once."""
        refused = self._refused - self._accepted
        return any(kind == "rate" or (client, kind) not in probe._accepted for client, kind in refused)


class Durations(Outcomes):
    """Measures the requests, and leaves their outcomes to the recording within which it is created."""

    def __init__(self) -> None:
        super().__init__()
        self._outer = RECORDING.get()
        self._began: dict[object, float] = {}
        self._longest_s = 0.0

    def watch(self, client: object, request: asyncio.Future[Any], *, writes: bool) -> None:
        if self._outer is not None:
            self._outer.watch(client, request, writes=writes)
        self._began[request] = monotonic()
        request.add_done_callback(self._end)

    def _end(self, request: object) -> None:
        self._longest_s = max(self._longest_s, monotonic() - self._began.pop(request))

    @property
    def longest_s(self) -> float:
        """The duration of the longest request, which may be in progress."""
        return max([self._longest_s, *(monotonic() - began for began in self._began.copy().values())])
