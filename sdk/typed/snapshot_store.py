"""Stores and finds the snapshots of one kind of state.

A snapshot is a `Snapshot` event in a separate stream, and holds the state at one version. That stream has
no `{tag}`, whose numbers it would use up, so it is in another partition. Its name depends on the state's
class, shape and schema version (`model.stream_names.snapshots`). So a program never reads a snapshot that
was written for other fields, and an old and a new program do not replace each other's. If the user's grants
do not cover that stream, one with a scoped name is used.

The store itself removes the older snapshots (rule 161), and those of a stream that has lost events (rule
107). Deleting them here would need the role `delete`.
"""

import logging
from typing import Any, NamedTuple

import msgspec

from allsource.common.appending.contexts import only
from allsource.storage.model.answers import Removals, StreamAppend
from allsource.storage.model.errors import AccessDenied, NotFound
from allsource.storage.model.events import Event, NewEvent
from allsource.storage.model.expected import Expectation
from allsource.storage.model.json_text import json_of
from allsource.storage.model.partition import EntityId
from allsource.storage.model.stream_names.snapshots import SNAPSHOT, stream_of_snapshots
from allsource.typed.bases import Base, append, read_page
from allsource.typed.codecs import fault
from allsource.typed.conversions import Conversions
from allsource.typed.states import StateCodec

INTACT = Removals()


class Origin(msgspec.Struct, omit_defaults=True):
    """What a snapshot was taken of. It is the snapshot's metadata."""

    version: int
    """The stream's version."""
    event_id: str
    """The id of the event with that version."""
    removals: Removals = INTACT
    """What had been removed from the stream before the events were read."""
    unset: tuple[int, ...] = ()
    """See `states.Encoded`."""
    converted: tuple[str, Conversions] | None = None
    """The event's id and the conversions, if the state needs any. `event_id` is then stored empty."""
    evolve: str = ""
    """The name of the function that folded the state, if it is known."""


class Newest(NamedTuple):
    """The end of a snapshot stream."""

    number: Expectation
    """Its version, which the next snapshot must expect; "any" if it could not be read."""
    origin: Origin | None = None
    """None if it has no usable snapshot."""
    state: Any = None


class SnapshotStore[S]:
    """The snapshots of one class and schema version, for all streams."""

    def __init__(self, base: Base, codec: StateCodec[S], schema_version: int, evolve: object) -> None:
        self._base, self.codec, self._schema_version = base, codec, schema_version
        named = evolve if hasattr(evolve, "__qualname__") else getattr(evolve, "func", type(evolve))
        self._evolve = f"{getattr(named, '__module__', '')}.{getattr(named, '__qualname__', '')}"
        self._is_scoped = False
        """Whether the grants required the scoped name last time, so that it is tried first."""

    def stream_of(self, stream: str, *, other: bool = False) -> str:
        """The snapshot stream that is tried first, or the other one."""
        kind = f"{self.codec.name}.{self._schema_version} {self.codec.shape}"
        return stream_of_snapshots(str(EntityId(stream)), kind, is_scoped=self._is_scoped != other)

    async def newest(self, stream: str) -> Newest:
        """A failure is only logged."""
        try:
            event = await self._read_newest(stream)
            if event is None:  # a retention policy has deleted them all
                return Newest((await self._base.stream_info(self.stream_of(stream))).current_version)
        except NotFound:
            return Newest(0)
        except Exception as error:  # the stream's name depends on the application's classes
            _log.warning("the newest snapshot of %s cannot be read: %s", stream, fault(error))
            return Newest("any")
        try:
            origin = _decode(event.metadata)
            if origin.evolve not in ("", self._evolve):  # another aggregate has the same class
                return Newest(event.version)
            origin.event_id, conversions = origin.converted or (origin.event_id, None)
            return Newest(event.version, origin, self.codec.decode(event.data, origin.unset, conversions))
        except Exception as error:  # the class's own validation may raise anything
            _log.warning("the newest snapshot of %s cannot be read: %s", stream, fault(error))
        return Newest(event.version)

    async def _read_newest(self, stream: str) -> Event | None:
        async def read(name: str) -> Event | None:
            page = await read_page(self._base, name, from_version=None, limit=1, backward=True)
            return next(iter(page.events), None)

        is_scoped, first, second = (
            self._is_scoped,
            self.stream_of(stream),
            self.stream_of(stream, other=True),
        )
        try:
            return await read(first)
        except AccessDenied:
            try:
                event = await read(second)
            except NotFound:
                self._is_scoped = not is_scoped
                raise
            self._is_scoped = not is_scoped
            return event

    async def save(self, stream: str, state: S, origin: Origin, number: Expectation) -> None:
        """Raises `InexactState`, and the errors of an append."""
        data, unset, conversions = self.codec.encode(state)
        if conversions:
            origin = msgspec.structs.replace(origin, event_id="", converted=(origin.event_id, conversions))
        noted = msgspec.to_builtins(
            msgspec.structs.replace(origin, unset=unset, evolve=self._evolve), str_keys=True
        )
        event = NewEvent(
            SNAPSHOT, data, json_of({"stream": stream, **noted}, "metadata"), self.codec.encoding
        )
        is_scoped, first, second = (
            self._is_scoped,
            self.stream_of(stream),
            self.stream_of(stream, other=True),
        )
        with only(None):  # a snapshot is not an effect of the command that happens to take it
            try:
                await append(self._base, [StreamAppend(first, event, number)], None, ())
            except AccessDenied:  # the user may read more than it may append to
                await append(self._base, [StreamAppend(second, event)], None, ())
                self._is_scoped = not is_scoped

    async def discard(self, stream: str) -> None:
        """Delete the stream that `save` has appended to."""
        await self._base.delete(self.stream_of(stream))


_log = logging.getLogger("allsource.typed")
_decode = msgspec.json.Decoder(Origin).decode
