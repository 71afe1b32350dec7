"""Decides a costly append over several loop iterations, while it is first in the queue.

An append is costly if it has many streams or changes many timers, or if its lookups have fetched too many
entries for one step (`storage.model.lookups`) or have waited too long for the disk (`storage.pacing`).

The batcher decides no other append meanwhile. So appends keep their order, only one draft is in memory, and
only consensus can change the partition's log. If it does, `LargeAppends` discards the work. Nothing has an
effect until the batcher takes the append from the queue, and dates its timers.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from allsource.cluster.protocol.requests import AppendRequest
from allsource.node.requests.context import AppendContext, ReplicaState
from allsource.node.requests.write.pending import PendingAppends
from allsource.storage.model.appends.append import may_change_timers
from allsource.storage.model.appends.decision import decide, skipped_versions
from allsource.storage.model.chunks import CheckedEvents
from allsource.storage.model.deletion.deletions import DeletionState
from allsource.storage.model.entry import NewAppend, Place
from allsource.storage.model.errors import Corrupt, Unavailable
from allsource.storage.model.timer_rules.timed_append import Decision, Draft, dated, drafting
from allsource.storage.model.timer_state.timer_scan import Pausing, TimerScan
from allsource.storage.pacing import Interrupted, Pacer, Progress
from allsource.storage.reading.log_view import LogView


class Preparation:
    """The decision on one validated append. It may be used only while it `holds_for` that append."""

    def __init__(
        self,
        context: AppendContext,
        replica: ReplicaState,
        pending: PendingAppends,
        now_us: int,
        bytes_max: int,
    ) -> None:
        """`now_us` and `bytes_max` are those of `timed_append.with_timers`."""
        self._context, self._replica, self._pending = context, replica, pending
        self.scan, context.timer_scan = context.timer_scan or TimerScan(), None
        self._last_entry = self._log_end()
        self._log = _Prefetched(pending.view)
        self._work = _drafting(context, pending, self._log, now_us, bytes_max, self.scan)
        self._outcome: Decision | Draft | Corrupt | Unavailable | None = None

    def _log_end(self) -> tuple[int, int | None]:
        """The index and term of the last entry, which identify the whole log."""
        index = self._replica.next_index(self._context.partition) - 1
        return index, self._replica.entry_term(self._context.partition, index)

    def holds_for(self, context: AppendContext) -> bool:
        """Whether it concerns this append, and all that it has read is still current. This node must lead
        the append's partition."""
        return (
            context is self._context and not self._pending.is_open and self._log_end() == self._last_entry
        )

    @property
    def is_done(self) -> bool:
        """Whether only `decision` is left to do."""
        return self._outcome is not None

    def advance(self) -> bool:
        """Work on about one stream. Returns True if more work is left."""
        if self._outcome is None:
            try:
                next(self._work)
            except StopIteration as done:
                self._outcome = done.value
            except (Corrupt, Unavailable) as failure:
                self._outcome = failure
        return self._outcome is None

    def decision(self, now_us: int) -> Decision:
        """The decision, with delays that count from `now_us`. Raises `Corrupt` or `Unavailable` if a lookup
        has failed."""
        while self._outcome is None:
            self.advance()
        if isinstance(self._outcome, Corrupt | Unavailable):
            raise self._outcome
        return dated(self._outcome, now_us)

    def skipped(self, request: AppendRequest) -> list[NewAppend]:
        """The `skipped_versions` of the append, after its `decision`."""
        return skipped_versions(request, self._log)


class _Prefetched:
    """A view that has made the costly lookups of one append in advance, because `decide` cannot pause."""

    def __init__(self, view: LogView) -> None:
        self._view = view
        self.place_of_append = view.place_of_append  # `__getattr__` would cost as much as the lookup
        self._expired: dict[Place, bool] = {}
        self._heads: dict[str, tuple[int, int]] = {}
        self._deleted: dict[str, DeletionState] = {}

    def fetch(self, request: AppendRequest, checked: Sequence[CheckedEvents]) -> Pausing[None]:
        view = self._view
        yield from self._fetch_expiry([first_id for _, first_id, _ in checked], request.keeps_ids)
        if not all(self._expired.values()):  # it is a retry, so its streams do not matter
            return
        if request.remembered is not None:
            yield from self._fetch_expiry([part.first_id for part in request.remembered.parts])
        for stream in [each.stream for each in request.checks] + [each.stream for each in request.parts]:
            version, _ = self._heads[stream] = view.head(stream)
            if version < 0:
                self._deleted[stream] = view.deletion(stream)
            yield

    def _fetch_expiry(self, first_ids: Sequence[bytes], unless_kept: bool = False) -> Pausing[None]:
        for first_id in first_ids:
            place = self._view.place_of_append(first_id)
            if place is not None and place not in self._expired:
                self._expired[place] = yield from self._view.expiry(place, unless_kept)
            yield

    def has_expired(self, place: Place, unless_kept: bool = False) -> bool:
        expired = self._expired.get(place)
        return self._view.has_expired(place, unless_kept) if expired is None else expired

    def head(self, stream: str) -> tuple[int, int]:
        return self._heads.get(stream) or self._view.head(stream)

    def deletion(self, stream: str) -> DeletionState:
        return self._deleted.get(stream) or self._view.deletion(stream)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._view, name)


def _in_attempts(pacer: Pacer, attempt: Callable[[], Decision]) -> Pausing[Decision]:
    """Pause whenever the attempt has waited for the disk. Most of its lookups are seeks, which no thread
    can make."""
    progress: Progress | None = None
    while True:
        pacer.begin(progress, uses_threads=False)
        try:
            return attempt()
        except Interrupted as interrupted:
            progress = interrupted.progress
        finally:
            pacer.end()
        yield


def _drafting(
    context: AppendContext,
    pending: PendingAppends,
    log: _Prefetched,
    now_us: int,
    bytes_max: int,
    scan: TimerScan,
) -> Pausing[Decision | Draft]:
    request = context.request
    assert context.checked is not None
    if pending.view.has_deletions:
        yield from log.fetch(request, context.checked)
    attempt = partial(decide, request, context.checked, log, may_skip=True, checked_to=context.checked_to)
    decision = yield from _in_attempts(pending.view.pacer, attempt)
    if not may_change_timers(request):
        return decision
    yield
    return (yield from drafting(request, decision, pending.view, now_us, bytes_max, scan))
