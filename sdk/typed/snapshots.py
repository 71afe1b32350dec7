"""`Snapshots`: loads a stream's state without reading all its events each time.

A snapshot is a `Snapshot` event in a separate stream, and holds the state at one version as JSON. That
stream has no `{tag}`, whose numbers it would use up, so it is in another partition. A snapshot is only an
optimization. It is ignored if it cannot be read, or if its last event is not in the stream, as after a
restore. Each schema version has its own stream, so an old and a new program do not keep replacing each
other's snapshots. If the user's grants do not cover that stream, one with a scoped name is used
(`model.snapshots`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import aclosing
from typing import Any, Generic, NamedTuple, TypeVar, get_args

import msgspec

from allsource.storage.model.answers import StreamAppend
from allsource.storage.model.arguments import whole_number
from allsource.storage.model.errors import (
    AccessDenied,
    AllsourceError,
    InvalidRequest,
    NotFound,
    WrongExpectedVersion,
)
from allsource.storage.model.events import Event, NewEvent
from allsource.storage.model.expected import Expectation
from allsource.storage.model.json_text import json_of
from allsource.storage.model.partition import EntityId
from allsource.storage.model.snapshots import SNAPSHOT as SNAPSHOT
from allsource.storage.model.snapshots import scoped_snapshot_stream, snapshot_stream
from allsource.typed.bases import append, pages
from allsource.typed.codecs import Codec, codec_for, encoded, fault, is_same
from allsource.typed.store import Typed

V = TypeVar("V")
S = TypeVar("S")


class Loaded(NamedTuple, Generic[S]):
    """A state, and the version of its stream for the next append to expect (0 if it does not exist)."""

    state: S
    version: int


class _SnapshotMetadata(msgspec.Struct):
    """The metadata of a snapshot."""

    version: int
    """The stream's version."""
    event_id: str
    """The id of the event with that version."""


class _Found(NamedTuple):
    """The starting point of a load: a snapshot, or the initial state."""

    state: Any
    version: int
    event_id: str
    number: Expectation
    """The version of the snapshot stream, which the next snapshot must expect; "any" if it could not be
    read."""


class _Current(NamedTuple, Generic[S]):
    """The current state of a stream."""

    loaded: Loaded[S]
    last: Event | None
    """The stream's newest event."""
    found: _Found
    """Where reading began."""


class Snapshots(Generic[S, V]):
    """States of one class, each the fold of a stream's events::

        accounts = Snapshots(events, Account, Account.after)  # Account() is the state without events
        account = await accounts.load("account-7")
        await events.append("account-7", account.state.withdraw(5), account.version)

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
    ) -> None:
        """`evolve` returns the state after one more event. Use one `evolve` for each class, because two
        would share their snapshots. `initial` creates the empty state; the default is the class itself.
        Raise `schema_version` when the class or `evolve` changes its meaning, so that older snapshots are
        ignored. `every`: take a snapshot when this many events follow the newest one; 0 leaves it to
        `take`. `codec`: as for an event class."""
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
        not exist has the initial state, at version 0.

        A snapshot that is due is taken before this returns. A failure to read or store one is only logged.
        Raises `UnreadableEvent`, and the errors of reading the stream.
        """
        now = await self._current(stream)
        is_due = 0 < self._every <= now.loaded.version - now.found.version
        if now.last is not None and is_due and now.found.number != "any":
            try:
                await self._save(stream, now.loaded, now.last, now.found.number)
            except WrongExpectedVersion:
                pass  # another writer has just taken one
            except AllsourceError as error:
                _log.warning("no snapshot of %s was taken: %s", stream, error.message)
        return now.loaded

    async def take(self, stream: str) -> Loaded[S]:
        """Like `load`, but always take a snapshot, unless the newest one has this version. Raises
        `NotFound` if the stream does not exist, and the errors of an append."""
        now = await self._current(stream)
        if now.last is None:
            raise NotFound(f"there is no stream {stream!r} to take a snapshot of", stream=stream)
        if now.loaded.version > now.found.version:
            await self._save(stream, now.loaded, now.last, now.found.number)
        return now.loaded

    # -- within

    async def _current(self, stream: str) -> _Current[S]:
        found = await self._newest(stream)
        loaded, last = await self._replay(stream, found)
        if last is None and found.version:  # the snapshot's last event is not in the stream
            found = self._beginning(found.number)
            loaded, last = await self._replay(stream, found)
        return _Current(loaded, last, found)

    def _beginning(self, number: Expectation) -> _Found:
        return _Found(self._initial(), 0, "", number)

    async def _newest(self, stream: str) -> _Found:
        try:
            event = await self._read_newest(stream)
        except NotFound:
            return self._beginning(0)
        except AllsourceError as error:  # if the stream is unreadable too, its read raises
            _log.warning("the newest snapshot of %s cannot be read: %s", stream, error.message)
            return self._beginning("any")
        try:
            of = _decode(event.metadata)
            return _Found(self._codec.decode(event.data), of.version, of.event_id, event.version)
        except Exception as error:  # the class's own validation may raise anything
            _log.warning("the newest snapshot of %s cannot be read: %s", stream, fault(error))
        return self._beginning(event.version)

    async def _read_newest(self, stream: str) -> Event:
        async def read(name: str) -> Event:
            async with aclosing(pages(self._events.base, name, None, True, 1)) as found:
                return (await anext(found))[0]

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

    async def _replay(self, stream: str, found: _Found) -> tuple[Loaded[S], Event | None]:
        """The state after all events, and the last event. That is None if there are no events, or if the
        first one is not the snapshot's last event."""
        state, last = found.state, None
        try:
            async with aclosing(
                pages(self._events.base, stream, found.version or None, False, None)
            ) as read:
                async for page in read:
                    for event in page:
                        if event.version > found.version:
                            state = self._evolve(state, self._events.types.to_value(event))
                        elif event.uuid.hex != found.event_id:
                            return Loaded(state, 0), None
                        last = event
        except NotFound:
            pass
        return Loaded(state, last.version if last is not None else 0), last

    async def _save(self, stream: str, loaded: Loaded[S], last: Event, number: Expectation) -> None:
        of = _SnapshotMetadata(loaded.version, last.uuid.hex)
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


_log = logging.getLogger("allsource.typed")
_decode = msgspec.json.Decoder(_SnapshotMetadata).decode
