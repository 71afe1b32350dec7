"""Keeps scavenging behind every consistent cut whose checkpoint is still to be taken.

A restore truncates each log at the cut (`node.cut`). If an earlier entry had been rewritten because of a
record after the cut, the restored log would lack events, or a mark's move, that nothing in it removes.

A node hears of a cut before the cut's instant, so its own commit indexes at that time are safe limits. It
cannot know whether a checkpoint follows, so the limits expire. A checkpoint that comes too late is refused.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from allsource.storage.interface import INDEX_MAX
from allsource.storage.model.errors import Overloaded
from allsource.storage.model.scavenge import Store, rewritten_as_of

LIMIT_US = 600_000_000
REQUESTED_LIMIT_US = 10_000_000
"""How long a limit delays a scavenge that an operator is waiting for."""
_MERGED_US = 5_000_000
"""Limits that begin within this time share one record."""


class _Limit(NamedTuple):
    began_us: int
    renewed_us: int
    commits: Mapping[int, int]


class CutGuard:
    """The limits on one node's scavenging."""

    def __init__(
        self, store: Store, commits: Callable[[], Mapping[int, int]], steady_us: Callable[[], int]
    ) -> None:
        """`commits` returns the commit index of each partition."""
        self._store = store
        self._commits = commits
        self._steady_us = steady_us
        self._limits: deque[_Limit] = deque(maxlen=LIMIT_US // _MERGED_US + 2)
        self.is_held = False
        """Whether a checkpoint is being made, so that nothing may be rewritten."""

    def expect_cut(self) -> None:
        """Limit scavenging to what is committed now."""
        now = self._steady_us()
        if self._limits and now - self._limits[-1].began_us < _MERGED_US:
            self._limits[-1] = self._limits[-1]._replace(renewed_us=now)
        else:
            self._limits.append(_Limit(now, now, self._commits()))

    def limit(self, partition: int, *, is_requested: bool) -> int:
        """The highest index on which a rewrite may rest now."""
        since = self._steady_us() - (REQUESTED_LIMIT_US if is_requested else LIMIT_US)
        return min(
            (one.commits[partition] for one in self._limits if one.renewed_us > since), default=INDEX_MAX
        )

    @contextmanager
    def checkpointing(self, cut: Sequence[int]) -> Iterator[None]:
        """Stop rewrites while a checkpoint with this cut is made, and lift the limits afterwards. Raises
        `Overloaded` if a rewrite already rests on a record after the cut."""
        try:
            commits = self._commits()  # an index beyond them is left from a replica that was dropped
            if any(cut[p] < rewritten_as_of(self._store, p) <= commit for p, commit in commits.items()):
                raise Overloaded(
                    "this node has scavenged its log beyond the cut; nothing was created, take the"
                    " checkpoint again"
                )
            self.is_held = True
            yield
        finally:
            self.is_held = False
            self._limits.clear()
