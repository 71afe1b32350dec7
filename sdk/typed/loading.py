"""Loads the state that a stream's events fold to, and takes its snapshots.

A short stream is read with one request. A long one needs its metadata and its newest snapshot, and then the
later events. Only a read shows which kind a stream is, and a wrong guess costs requests, so each load
begins in the way that would have been right for the one before. No result depends on that guess.

A snapshot (`snapshot_store`) is a cache, so it must never change a result. It is stored only if the state
comes back exactly (`states`). It is ignored if it cannot be read, or if its last event is not in the
stream, as after a restore. It is also ignored once more is removed from the stream, because its state may
hold that data. No change of `evolve` can be detected, because it may call any function. So there are
snapshots only if the application has given its code a version.
"""

import logging
from collections.abc import Callable
from contextlib import aclosing, suppress
from functools import partial
from typing import Any, NamedTuple, get_origin
from weakref import WeakSet

from allsource.storage.model.answers import Removals, removals_of
from allsource.storage.model.errors import (
    AllsourceError,
    EventsDeleted,
    NotFound,
    StreamDeleted,
    WrongExpectedVersion,
    overtaken,
)
from allsource.storage.model.events import Event
from allsource.storage.model.expected import Expectation
from allsource.typed.bases import PAGE, pages, read_page
from allsource.typed.codecs import fault
from allsource.typed.snapshot_store import INTACT, Origin, SnapshotStore
from allsource.typed.states import InexactState
from allsource.typed.store import Typed

EVERY = 100
"""The default number of events between two snapshots."""
_TRIES = 3
"""How often a load starts before it reports that deletions keep overtaking it."""


class Loaded[S](NamedTuple):
    """A state, and the version of its stream for the next append to expect (0 if it does not exist)."""

    state: S
    version: int


class _Snapshot(NamedTuple):
    """The starting point of a load: a snapshot, or the initial state."""

    state: Any
    version: int
    event_id: str
    number: Expectation
    """The version of the snapshot stream, which the next snapshot must expect; "any" if it was not read,
    and then none is due."""
    removals: Removals = INTACT


class _Current[S](NamedTuple):
    """The current state of a stream."""

    loaded: Loaded[S]
    last: Event | None
    """The stream's newest event."""
    snapshot: _Snapshot
    """Where reading began."""


class Loader[S, V]:
    """The loading half of an `Aggregate`, which describes the arguments."""

    def __init__(
        self,
        events: Typed[V],
        snapshots: SnapshotStore[S] | None,
        initial: Callable[[], S],
        evolve: Callable[[S, V], S],
        every: int,
        *,
        folds_truncated: bool,
    ) -> None:
        self._events, self._snapshots = events, snapshots
        self._initial, self._evolve = initial, evolve
        self._every, self._folds_truncated = every, folds_truncated
        self._short_end = PAGE if snapshots is None else min(every or EVERY, PAGE)
        """A stream with fewer events is short."""
        self._expects_short = True

    async def load(self, stream: str) -> Loaded[S]:
        """See `Aggregate.load`."""
        if self._expects_short and (events := await self._read_short(stream)) is not None:
            state, evolve, to_value = self._initial(), self._evolve, self._events.types.to_value
            for event in events:
                state = evolve(state, to_value(event))
            return Loaded(state, len(events))
        now = await self._current(stream)
        self._expects_short = (
            now.loaded.version < self._short_end and now.snapshot.removals.first_version == 1
        )
        start = max(now.snapshot.version, now.snapshot.removals.first_version - 1)
        is_due = 0 < self._every <= now.loaded.version - start
        if now.last is not None and is_due and now.snapshot.number != "any":
            try:
                await self._save(stream, now)
            except WrongExpectedVersion:
                pass  # another writer has just taken one
            except InexactState as error:
                self._warn_once(error)
            except Exception as error:  # the state is right without a snapshot
                _log.warning("no snapshot of %s was taken: %s", stream, fault(error))
        return now.loaded

    async def _read_short(self, stream: str) -> list[Event] | None:
        """None if the stream is long, or has lost events."""
        try:
            page = await read_page(self._events.base, stream, limit=self._short_end)
        except NotFound as missing:
            return None if "deleted_at" in missing.details else []
        events = page.events
        is_whole = events and events[0].version == 1 and not page.next_version
        return events if is_whole and len(events) < self._short_end else None

    async def take(self, stream: str) -> Loaded[S]:
        """See `Aggregate.take`."""
        now = await self._current(stream)
        if now.last is None:
            raise NotFound(f"there is no stream {stream!r} to take a snapshot of", stream=stream)
        if now.loaded.version > now.snapshot.version:
            try:
                await self._save(stream, now)
            except InexactState as error:
                if not error.is_equal:
                    raise
                self._warn_once(error)
        return now.loaded

    async def _current(self, stream: str) -> _Current[S]:
        tries = 1
        while True:
            extent, snapshot = await self._events._runner.both(
                partial(self._extent, stream), partial(self._newest, stream)
            )
            removals, version = extent
            if removals.is_truncated and not self._folds_truncated:
                raise EventsDeleted(
                    f"stream {stream!r} is truncated before version {removals.first_version}, so its state"
                    ' cannot be rebuilt; pass on_deleted="skip" to Aggregate to fold the remaining events',
                    stream=stream,
                    count=removals.first_version - 1,
                )
            if snapshot.removals != removals or version < removals.first_version:
                snapshot = self._beginning(snapshot.number, removals)
            if version < removals.first_version:
                return _Current(Loaded(snapshot.state, version), None, snapshot)
            try:
                loaded, last = await self._replay(stream, snapshot, version)
                if last is None:  # the snapshot's last event is not in the stream
                    snapshot = self._beginning(snapshot.number, removals)
                    loaded, last = await self._replay(stream, snapshot, version)
            except EventsDeleted, NotFound:
                if tries == _TRIES:
                    raise
                tries += 1
            else:
                return _Current(loaded, last, snapshot)

    async def _extent(self, stream: str) -> tuple[Removals, int]:
        """What was removed from the stream, and its version; 0 if it does not exist."""
        with suppress(NotFound):
            info = await self._events.base.stream_info(stream)
            return removals_of(info), info.current_version
        return INTACT, 0

    def _beginning(self, number: Expectation, removals: Removals = INTACT) -> _Snapshot:
        return _Snapshot(self._initial(), 0, "", number, removals)

    async def _newest(self, stream: str) -> _Snapshot:
        if self._snapshots is None:
            return self._beginning("any")
        number, origin, state = await self._snapshots.newest(stream)
        if origin is None:
            return self._beginning(number)
        return _Snapshot(state, origin.version, origin.event_id, number, origin.removals)

    async def _replay(
        self, stream: str, snapshot: _Snapshot, version: int
    ) -> tuple[Loaded[S], Event | None]:
        """The state after all events, and the last event. That is None if the first one is not the
        snapshot's last event. Raises `EventsDeleted` if events up to `version` have gone meanwhile."""
        state, last = snapshot.state, None
        start = snapshot.version or snapshot.removals.first_version
        async with aclosing(pages(self._events.base, stream, start, False, None)) as read:
            async for page in read:
                if last is None and start <= version and (not page or page[0].version > start):
                    raise overtaken(stream, start, page[0].version if page else version + 1)
                for event in page:
                    if event.version > snapshot.version:
                        state = self._evolve(state, self._events.types.to_value(event))
                    elif event.uuid.hex != snapshot.event_id:
                        return Loaded(state, 0), None
                    last = event
        return Loaded(state, last.version if last is not None else 0), last

    async def _save(self, stream: str, now: _Current[S]) -> None:
        assert now.last is not None
        assert self._snapshots is not None
        removals = now.snapshot.removals
        origin = Origin(now.loaded.version, now.last.uuid.hex, removals)
        if await self._has_lost_data(stream, removals):  # its receipt may be complete by now
            return
        await self._snapshots.save(stream, now.loaded.state, origin, now.snapshot.number)
        # An erasure since the read may have looked for snapshots before this one was stored. The store
        # looks again later, so a failure only delays the removal.
        with suppress(AllsourceError):
            if await self._has_lost_data(stream, removals):
                await self._snapshots.discard(stream)

    async def _has_lost_data(self, stream: str, before: Removals) -> bool:
        """Whether the stream was deleted, or more of it erased. Retention alone does not count."""
        try:
            now, version = await self._extent(stream)
        except StreamDeleted:
            return True
        return not version or now.erased > before.erased or (now != before and not now.is_truncated)

    def _warn_once(self, error: InexactState) -> None:
        assert self._snapshots is not None
        cls = self._snapshots.codec.cls
        if (cls := get_origin(cls) or cls) not in _warned:
            _warned.add(cls)
            _log.warning(
                "%s. No snapshot was taken, so such states are loaded from their events, which is slower."
                " Change the class, or give the Aggregate a codec",
                error.message,
            )


_log = logging.getLogger("allsource.typed")
_warned: WeakSet[type[Any]] = WeakSet()
"""The classes whose states were reported as unfit for a snapshot."""
