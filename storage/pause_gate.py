"""Delays the calls that pause the whole process, until its node has transferred its leaderships.

rocksdict holds the GIL while RocksDB changes an option, creates or drops a column family, or makes a
checkpoint. Each of those syncs several files. So a store sets its options when it opens, wherever it can,
and makes the remaining calls through its `PauseGate`. While syncs are fast, no call waits.
"""

import math
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from statistics import median
from typing import Protocol, runtime_checkable

from allsource.storage.interface import Storage

SYNCS = 6
"""About how many syncs a pause takes, unless its caller knows better."""
LINGER_S = 1.5
"""How long a request stays in effect, so that consecutive pauses share one transfer."""
_POLL_S = 0.02


class PauseGate:
    """Any thread can request a pause. The node's event loop polls `is_requested`, and calls `open`."""

    def __init__(self) -> None:
        self.harmless_s = math.inf
        """A pause of up to this length does not wait. Only a serving node lowers it."""
        self.is_open = False
        self._syncs_s = deque([0.0], maxlen=3)
        self._requested_until = 0.0
        self._running: list[float] = []
        """The `syncs` of each `pause` in progress."""
        self._deferred: deque[Callable[[], None]] = deque()

    def record_sync(self, took_s: float) -> None:
        """Record how long a sync of the store took."""
        self._syncs_s.append(took_s)

    def request(self, syncs: float = SYNCS) -> bool:
        """Whether a pause may begin now. If not, ask again within `LINGER_S`. `syncs` is infinite for a
        pause that is long on any disk."""
        if self._is_harmless(syncs):
            return True
        self._requested_until = time.monotonic() + LINGER_S
        return self.is_open

    @property
    def outlasts_suspicion(self) -> bool:
        """Whether a usual pause exceeds the suspicion timeout, which is twice `harmless_s`."""
        return not self._is_harmless(SYNCS / 2)

    def _is_harmless(self, syncs: float) -> bool:
        return (syncs if math.isinf(syncs) else syncs * median(self._syncs_s)) <= self.harmless_s

    @contextmanager
    def pause(self, syncs: float = SYNCS) -> Iterator[None]:
        """Wait until the block may pause the process. Never call this on a serving node's event loop."""
        self._running.append(syncs)
        try:
            while not self.request(syncs):
                time.sleep(_POLL_S)
            yield
        finally:
            self.request(syncs)  # renews it for the next pause
            self._running.remove(syncs)

    def defer(self, call: Callable[[], None]) -> None:
        """Make a call that pauses the process: now if that is allowed, or else when the gate opens."""
        if self.request():
            call()
        else:
            self._deferred.append(call)

    def run_deferred(self) -> None:
        """Make the deferred calls now. Only the writing thread may call this."""
        while self._deferred:
            self._deferred.popleft()()

    @property
    def is_requested(self) -> bool:
        """Whether a long pause is waiting or running, or has just ended."""
        return (
            bool(self._deferred)
            or not all(map(self._is_harmless, self._running[:]))
            or time.monotonic() < self._requested_until
        )

    def open(self) -> None:
        """Allow long pauses."""
        self.is_open = True
        self.run_deferred()

    def close(self) -> None:
        """Make long pauses wait again."""
        self.is_open = False


@runtime_checkable
class Pausing(Protocol):
    """A storage whose calls can pause the process."""

    @property
    def pause_gate(self) -> PauseGate: ...


def pause_gate_of(store: Storage) -> PauseGate:
    """The storage's gate, or one that nothing uses."""
    return store.pause_gate if isinstance(store, Pausing) else PauseGate()
