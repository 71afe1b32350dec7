"""`Aggregate`: loads a stream's state without reading all its events each time, and runs commands on it.

A snapshot is a `Snapshot` event in a separate stream, and holds the state at one version as JSON. That
stream has no `{tag}`, whose numbers it would use up, so it is in another partition. A snapshot is only an
optimization. It is ignored if it cannot be read, or if its last event is not in the stream, as after a
restore. Each schema version has its own stream, so an old and a new program do not keep replacing each
other's snapshots. If the user's grants do not cover that stream, one with a scoped name is used
(`model.snapshots`).

A snapshot also records what had been removed from its stream. It is ignored once more is removed, because
its state may hold that data.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import aclosing, suppress
from functools import partial
from typing import Any, Generic, NamedTuple, TypeVar, get_args

import msgspec

from allsource.storage.model.answers import AppendResult, Removals, StreamAppend, removals_of
from allsource.storage.model.arguments import whole_number
from allsource.storage.model.errors import (
    AccessDenied,
    AllsourceError,
    EventIdConflict,
    EventsDeleted,
    InvalidRequest,
    NotFound,
    Rejected,
    StreamDeleted,
    WrongExpectedVersion,
    overtaken,
)
from allsource.storage.model.events import Event, NewEvent
from allsource.storage.model.expected import Expectation, is_met, parse_expected, show_expected
from allsource.storage.model.json_text import json_of
from allsource.storage.model.partition import EntityId
from allsource.storage.model.snapshots import SNAPSHOT as SNAPSHOT
from allsource.storage.model.snapshots import scoped_snapshot_stream, snapshot_stream
from allsource.storage.subscriptions.contexts import only
from allsource.storage.subscriptions.subscription import OnDeleted, check_on_deleted
from allsource.typed.bases import append, pages
from allsource.typed.codecs import Codec, codec_for, encoded, fault, is_same
from allsource.typed.commands import id_of_key, resolving, stored_result, with_first_id
from allsource.typed.registry import UnreadableEvent
from allsource.typed.store import Typed
from allsource.typed.updates import ATTEMPTS, Decide, Decision, update

V = TypeVar("V")
S = TypeVar("S")
_T = TypeVar("_T")
_U = TypeVar("_U")

_INTACT = Removals()
_TRIES = 3
"""How often a load starts before it reports that deletions keep overtaking it."""


class Loaded(NamedTuple, Generic[S]):
    """A state, and the version of its stream for the next append to expect (0 if it does not exist)."""

    state: S
    version: int


class _SnapshotMetadata(msgspec.Struct, omit_defaults=True):
    """The metadata of a snapshot."""

    version: int
    """The stream's version."""
    event_id: str
    """The id of the event with that version."""
    removals: Removals = _INTACT
    """What had been removed from the stream before the events were read."""


class _Snapshot(NamedTuple):
    """The starting point of a load: a snapshot, or the initial state."""

    state: Any
    version: int
    event_id: str
    number: Expectation
    """The version of the snapshot stream, which the next snapshot must expect; "any" if it could not be
    read."""
    removals: Removals = _INTACT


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
        Raise `schema_version` when the class or `evolve` changes its meaning, so that older snapshots are
        ignored. `every`: take a snapshot when this many events follow the newest one; 0 leaves it to
        `take`. `codec`: as for an event class. With `on_deleted="skip"`, the state of a truncated stream
        is the fold of its remaining events."""
        check_on_deleted(on_deleted)
        self._folds_truncated = on_deleted == "skip"
        self._events = events
        self._name = f"{state.__module__}.{state.__qualname__}"  # another module may have its own `Order`
        if parameters := get_args(state):  # ... and `Cart[int]` is not `Cart[str]`
            self._name += str(list(parameters))
        self._evolve = evolve
        self._initial = initial or state
        self._schema_version = whole_number("schema_version", schema_version)
        self._every = whole_number("every", every, 0)
        self._codec = codec or codec_for(state)
        self._is_scoped = False
        """Whether the grants required the scoped name last time, so that it is tried first."""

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
                await self._save(stream, now.loaded, now.last, now.snapshot.number, now.snapshot.removals)
            except WrongExpectedVersion:
                pass  # another writer has just taken one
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
        `NotFound` if the stream does not exist, and the errors of an append."""
        now = await self._current(stream)
        if now.last is None:
            raise NotFound(f"there is no stream {stream!r} to take a snapshot of", stream=stream)
        if now.loaded.version > now.snapshot.version:
            await self._save(stream, now.loaded, now.last, now.snapshot.number, now.snapshot.removals)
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
        """Delete the stream's snapshots of this class, in this and all earlier schema versions.

        It skips those that the user may not read. Raises `AccessDenied` for one that it may only read.
        """
        base = self._events.base
        for version in range(1, self._schema_version + 1):
            for naming in (snapshot_stream, scoped_snapshot_stream):
                name = naming(f"{self._name}.{version}", str(EntityId(stream)))
                try:
                    await base.stream_info(name)
                except (NotFound, StreamDeleted, AccessDenied):
                    continue
                await base.delete(name)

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
        return _INTACT, 0

    def _beginning(self, number: Expectation, removals: Removals = _INTACT) -> _Snapshot:
        return _Snapshot(self._initial(), 0, "", number, removals)

    async def _newest(self, stream: str) -> _Snapshot:
        try:
            event = await self._read_newest(stream)
            if event is None:  # a retention policy has deleted them all
                info = await self._events.base.stream_info(self.stream_of(stream))
                return self._beginning(info.current_version)
        except NotFound:
            return self._beginning(0)
        except AllsourceError as error:  # if the stream is unreadable too, its read raises
            _log.warning("the newest snapshot of %s cannot be read: %s", stream, error.message)
            return self._beginning("any")
        try:
            of = _decode(event.metadata)
            return _Snapshot(
                self._codec.decode(event.data), of.version, of.event_id, event.version, of.removals
            )
        except Exception as error:  # the class's own validation may raise anything
            _log.warning("the newest snapshot of %s cannot be read: %s", stream, fault(error))
        return self._beginning(event.version)

    async def _read_newest(self, stream: str) -> Event | None:
        async def read(name: str) -> Event | None:
            async with aclosing(pages(self._events.base, name, None, True, 1)) as snapshot_pages:
                return next(iter(await anext(snapshot_pages)), None)

        is_scoped = self._is_scoped
        try:
            return await read(self._stream_of(stream, is_scoped=is_scoped))
        except AccessDenied:
            try:
                event = await read(self._stream_of(stream, is_scoped=not is_scoped))
            except NotFound:
                self._is_scoped = not is_scoped
                raise
            self._is_scoped = not is_scoped
            return event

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

    async def _save(
        self, stream: str, loaded: Loaded[S], last: Event, number: Expectation, removals: Removals = _INTACT
    ) -> None:
        of = _SnapshotMetadata(loaded.version, last.uuid.hex, removals)
        data = encoded(self._codec, loaded.state)
        if not is_same(
            self._codec, loaded.state, data
        ):  # otherwise decisions would depend on whether a snapshot was used
            raise InvalidRequest(
                f"this {type(loaded.state).__name__} cannot be kept: it would come back as another one, as "
                "a tuple does where a field's type says Sequence"
            )
        metadata = json_of({"stream": stream, **msgspec.to_builtins(of)}, "metadata")
        event = NewEvent(SNAPSHOT, data, metadata, self._codec.encoding)
        base, is_scoped = self._events.base, self._is_scoped
        with only(None):  # a snapshot is no effect of the command that happens to take it
            try:
                await append(base, [StreamAppend(self.stream_of(stream), event, number)], None, ())
            except AccessDenied:  # the user may read more than it may append to
                other = self._stream_of(stream, is_scoped=not is_scoped)
                await append(base, [StreamAppend(other, event)], None, ())
                self._is_scoped = not is_scoped

    def stream_of(self, stream: str) -> str:
        """The stream that has the snapshots of this one. It changes once the user's grants have required
        the scoped name."""
        return self._stream_of(stream, is_scoped=self._is_scoped)

    def _stream_of(self, stream: str, *, is_scoped: bool) -> str:
        name = scoped_snapshot_stream if is_scoped else snapshot_stream
        return name(f"{self._name}.{self._schema_version}", str(EntityId(stream)))


Snapshots = Aggregate
"""The old name of `Aggregate`."""

_log = logging.getLogger("allsource.typed")
_decode = msgspec.json.Decoder(_SnapshotMetadata).decode
