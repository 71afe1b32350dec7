"""`Aggregate`: loads a stream's state without reading all its events each time, and runs commands on it.

A snapshot (`snapshot_store`) is a cache, so it must never change a result. It is stored only if the state
comes back exactly (`states`). It is ignored if it cannot be read, or if its last event is not in the
stream, as after a restore. It is also ignored once more is removed from the stream, because its state may
hold that data.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import aclosing, suppress
from functools import partial
from typing import Any, Generic, NamedTuple, TypeVar, get_origin
from weakref import WeakSet

from allsource.storage.model.answers import AppendResult, Removals, removals_of
from allsource.storage.model.arguments import whole_number
from allsource.storage.model.errors import (
    AllsourceError,
    EventIdConflict,
    EventsDeleted,
    NotFound,
    Rejected,
    StreamDeleted,
    WrongExpectedVersion,
    overtaken,
)
from allsource.storage.model.events import Event
from allsource.storage.model.expected import Expectation, is_met, parse_expected, show_expected
from allsource.storage.model.partition import EntityId
from allsource.storage.model.snapshots import SNAPSHOT as SNAPSHOT
from allsource.storage.subscriptions.subscription import OnDeleted, check_on_deleted
from allsource.typed.bases import pages
from allsource.typed.codecs import Codec
from allsource.typed.commands import id_of_key, resolving, stored_result, with_first_id
from allsource.typed.registry import UnreadableEvent
from allsource.typed.snapshot_store import INTACT, Origin, SnapshotStore
from allsource.typed.states import InexactState, StateCodec
from allsource.typed.store import Typed
from allsource.typed.updates import ATTEMPTS, Decide, Decision, update

V = TypeVar("V")
S = TypeVar("S")
_T = TypeVar("_T")
_U = TypeVar("_U")

_TRIES = 3
"""How often a load starts before it reports that deletions keep overtaking it."""


class Loaded(NamedTuple, Generic[S]):
    """A state, and the version of its stream for the next append to expect (0 if it does not exist)."""

    state: S
    version: int


class _Snapshot(NamedTuple):
    """The starting point of a load: a snapshot, or the initial state."""

    state: Any
    version: int
    event_id: str
    number: Expectation
    """The version of the snapshot stream, which the next snapshot must expect; "any" if it could not be
    read."""
    removals: Removals = INTACT


class _Current(NamedTuple, Generic[S]):
    """The current state of a stream."""

    loaded: Loaded[S]
    last: Event | None
    """The stream's newest event."""
    snapshot: _Snapshot
    """Where reading began."""


class Aggregate(Generic[S, V]):
    """States of one class, each the fold of a stream's events::

        accounts = Aggregate(events, Account, Account.after)  # Account() is the state without events
        await accounts.update("account-7", lambda account: account.withdraw(5))

    It keeps no state of a stream in memory, and may be used by many tasks.
    """

    def __init__(
        self,
        events: Typed[V],
        state: type[S],
        evolve: Callable[[S, V], S],
        *,
        initial: Callable[[], S] | None = None,
        schema_version: int = 1,
        every: int = 100,
        codec: Codec[S] | None = None,
        on_deleted: OnDeleted = "raise",
    ) -> None:
        """`evolve` returns the state after one more event. Use one `evolve` for each class, because two
        would share their snapshots. `initial` creates the empty state; the default is the class itself.
        Raise `schema_version` when `evolve` or `initial` changes, so that older snapshots are ignored; a
        change of the class's fields needs nothing. `every`: take a snapshot when this many events follow
        the newest one; 0 leaves it to `take`. `codec`: as for an event class. With `on_deleted="skip"`, the
        state of a truncated stream is the fold of its remaining events."""
        check_on_deleted(on_deleted)
        self._folds_truncated = on_deleted == "skip"
        self._events = events
        self._evolve = evolve
        self._initial = initial or state
        self._class = get_origin(state) or state
        self._every = whole_number("every", every, 0)
        self._snapshots = SnapshotStore(
            events.base,
            StateCodec(state, self._initial, codec),
            whole_number("schema_version", schema_version),
        )

    async def load(self, stream: str) -> Loaded[S]:
        """Return the current state: the newest snapshot with the later events applied. A stream that does
        not exist, or is deleted, has the initial state at version 0.

        A snapshot that is due is taken before this returns. A failure to read or store one is only logged.
        Raises `UnreadableEvent`, `EventsDeleted` for a truncated stream, and the errors of reading it.
        """
        now = await self._current(stream)
        start = max(now.snapshot.version, now.snapshot.removals.first_version - 1)
        is_due = 0 < self._every <= now.loaded.version - start
        if now.last is not None and is_due and now.snapshot.number != "any":
            try:
                await self._save(stream, now)
            except WrongExpectedVersion:
                pass  # another writer has just taken one
            except InexactState as error:
                self._warn_once(error)
            except AllsourceError as error:
                _log.warning("no snapshot of %s was taken: %s", stream, error.message)
        return now.loaded

    async def update(
        self,
        stream: str,
        decide: Decide[S, V],
        *,
        expected_version: Expectation = "any",
        key: str | None = None,
        attempts: int = ATTEMPTS,
    ) -> AppendResult | None:
        """Load the state, pass it to `decide`, and append the result unless the stream has changed
        meanwhile. Otherwise start again, so `decide` must have no side effects.

        `decide`, which may be async, returns one value, a list, or a `Decision`. If it returns None or an
        empty list, nothing is appended and the result is None. Its exceptions end the call. The last of
        `attempts` conflicts raises `WrongExpectedVersion`, and so does a stream that does not have the
        `expected_version`.

        If a call with this `key` has stored events in the stream, the result is that call's, with
        `duplicate` set, and nothing is decided or checked. With a key, an append with an unknown outcome
        is repeated up to `attempts` times. Without one, it raises `OutcomeUnknown` at once.
        """
        expected, base = parse_expected(expected_version), self._events.base
        first_id = None if key is None else id_of_key(str(EntityId(stream)), key)

        async def earlier_result() -> AppendResult | None:
            if first_id is None:
                return None
            return await resolving(partial(stored_result, base, stream, first_id), attempts)

        async def load() -> Loaded[S] | AppendResult:
            try:
                loaded: Loaded[S] | Rejected = await self.load(stream)
            except (UnreadableEvent, EventsDeleted) as error:  # the key's events may be erased or deleted
                loaded = error
            # After the load, because the state must not include this command's events.
            if (stored := await earlier_result()) is not None:
                return stored
            if isinstance(loaded, Rejected):
                raise loaded
            if not is_met(expected, loaded.version):
                raise WrongExpectedVersion(stream, show_expected(expected), loaded.version)
            return loaded

        async def store(decision: Decision[V], version: int) -> AppendResult:
            if first_id is None:
                return await self._events.append(stream, **vars(decision), expected_version=version)
            events = with_first_id(self._events._events(decision.values, decision.metadata), first_id)
            options = vars(decision) | {"values": events, "metadata": None, "expected_version": version}
            try:
                return await resolving(partial(self._events.append, stream, **options), attempts)
            except EventIdConflict:  # another call with the key was first
                if (stored := await earlier_result()) is None:
                    raise
                return stored

        return await update(load, decide, store, attempts, self._sleep)

    async def take(self, stream: str) -> Loaded[S]:
        """Like `load`, but always take a snapshot, unless the newest one has this version. Raises
        `NotFound` if the stream does not exist, `InvalidRequest` if the state would not come back equal,
        and the errors of an append. A state that would differ in another way is only logged."""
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

    # -- removing

    async def delete(
        self, stream: str, *, forever: bool = False, expected_version: Expectation = "any"
    ) -> AppendResult:
        """Delete the stream, and then its snapshots (`discard`). If it fails in between, call it again."""
        base = self._events.base
        return await self._remove(
            stream, base.delete(stream, forever=forever, expected_version=expected_version)
        )

    async def erase(
        self, stream: str, versions: Iterable[int] | None = None, *, expected_version: Expectation = "any"
    ) -> AppendResult:
        """Erase these events of the stream, or all, and then delete its snapshots (`discard`)."""
        base = self._events.base
        return await self._remove(stream, base.erase(stream, versions, expected_version=expected_version))

    async def _remove(self, stream: str, removal: Awaitable[AppendResult]) -> AppendResult:
        result = await removal
        await self.discard(stream)
        return result

    async def discard(self, stream: str) -> None:
        """Delete the stream's snapshots, of every class and schema version. Of those from release 0.6 or
        earlier, it finds only this class's.

        It skips those that the user may not read. Raises `AccessDenied` for one that it may only read.
        """
        await self._snapshots.discard(stream)

    # -- within

    async def _sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def _both(
        self, first: Callable[[], Coroutine[Any, Any, _T]], second: Callable[[], Coroutine[Any, Any, _U]]
    ) -> tuple[_T, _U]:
        one, other = await asyncio.gather(first(), second())
        return one, other

    async def _current(self, stream: str) -> _Current[S]:
        tries = 1
        while True:
            (removals, version), snapshot = await self._both(
                partial(self._extent, stream), partial(self._newest, stream)
            )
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
            except (EventsDeleted, NotFound):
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
        removals = now.snapshot.removals
        origin = Origin(now.loaded.version, now.last.uuid.hex, removals)
        await self._snapshots.save(stream, now.loaded.state, origin, now.snapshot.number)
        try:  # an erasure since the read may have looked for snapshots before this one was stored
            if await self._has_lost_data(stream, removals):
                await self.discard(stream)
        except AllsourceError as error:
            _log.warning("the new snapshot of %s may hold erased data: %s", stream, error.message)

    async def _has_lost_data(self, stream: str, before: Removals) -> bool:
        """Whether the stream was deleted, or more of it erased. Retention alone does not count."""
        try:
            now, version = await self._extent(stream)
        except StreamDeleted:
            return True
        return not version or now.erased > before.erased or (now != before and not now.is_truncated)

    def _warn_once(self, error: InexactState) -> None:
        if self._class not in _warned:
            _warned.add(self._class)
            _log.warning(
                "%s. No snapshot was taken, so such states are loaded from their events, which is slower."
                " Change the class, or give the Aggregate a codec",
                error.message,
            )

    def stream_of(self, stream: str) -> str:
        """The stream that has the snapshots of this one. It changes once the user's grants have required
        the scoped name."""
        return self._snapshots.stream_of(stream)


Snapshots = Aggregate
"""The old name of `Aggregate`."""

_log = logging.getLogger("allsource.typed")
_warned: WeakSet[type[Any]] = WeakSet()
"""The classes whose states were reported as unfit for a snapshot."""
