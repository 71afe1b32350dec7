"""`Rereads`: what was last read of each stream, for who reads it again.

An application reads an aggregate's stream before each decision: from the same version as last time, with an
event or two more at its end. To find each of its appends again, in the index and in an entry of its own, is
most of what such a read costs. So a page begins with the runs of the last one, and looks up what is new.

Invariant: a page is the same with and without this, unless the bound on its work would have ended it early.
Only what was shown is kept, which is committed and never changes; and only what ends with a chunk, where
the next run would have begun anyway.
"""

from __future__ import annotations

from allsource.cluster.protocol.requests import Run
from allsource.node.requests.read.runs import RunsOfPage, StreamAxis
from allsource.storage.model.recent import Doorkeeper, Recent
from allsource.storage.model.structs import NativeStruct

BYTES_MAX = 8 << 20
"""Of memory, in each of two generations, for all streams of a node."""
_PAGE_SHARE = 32
"""A page that would take more than this part of it is not kept."""
_RUN_BYTES = 600
"""About what a run takes in memory beside its events, with the longest name that a stream may have."""


class _Shown(NativeStruct, frozen=True):
    """The runs of `count` events from `first_version` on, which are `size` bytes of a page."""

    first_version: int
    count: int
    size: int
    runs: tuple[Run, ...]

    def memory_bytes(self) -> int:
        return self.size + _RUN_BYTES * (len(self.runs) + 1)


class Rereads:
    """See the module's page."""

    def __init__(self, bytes_max: int = BYTES_MAX) -> None:
        self._shown: Recent[str, _Shown] = Recent(bytes_max, _Shown.memory_bytes)
        self._door: Doorkeeper[str] = Doorkeeper(bytes_max)
        self._page_bytes_max = bytes_max // _PAGE_SHARE

    def forward(self, page: RunsOfPage, axis: StreamAxis, first: int, last: int) -> int:
        """`page.forward`, of a page that is empty so far and takes all events."""
        events_left, bytes_left = page.events_left, page.bytes_left
        shown, known = self._shown[axis.name], 0
        if (
            shown is not None
            and shown.first_version == first
            and first + shown.count - 1 <= last
            and page.take_over(shown.runs, shown.count, shown.size)
        ):
            known = shown.count
        next_from = page.forward(axis, first + known, last)
        count = events_left - page.events_left
        if count > known and _ends_with_its_chunk(page.runs[-1]):
            shown = _Shown(first, count, bytes_left - page.bytes_left, tuple(page.runs))
            size = shown.memory_bytes()
            if size <= self._page_bytes_max and (known or self._door.admits(axis.name, size)):
                self._shown.put(axis.name, shown)
        return next_from


def _ends_with_its_chunk(run: Run) -> bool:
    return run.skip + run.take == run.chunk.count
