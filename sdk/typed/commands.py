"""The idempotency keys of `Aggregate.update` and `Typed.update`.

A key determines the id of the first event that its call appends. A store indexes that id, so it knows the
key for as long as it knows the event. A digest of the call's fingerprint is in that event's metadata, and
goes with it in an erasure.

A call without events stores digests of both in its stream's timer record instead (`command_keys`), under
the expectation with which it would have stored events. A later call looks for the key after its load. So if
it has loaded a newer state than the first call did, it also finds that call's key.
"""

import json
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from typing import NamedTuple
from uuid import UUID

import msgspec

from allsource.storage.model.answers import AppendedStream, AppendResult, StreamAppend
from allsource.storage.model.appends.append_context import members_of
from allsource.storage.model.appends.stored_ids import StoredPart, command_in
from allsource.storage.model.arguments import describe_value
from allsource.storage.model.command_keys import (
    FINGERPRINT_BYTES,
    NO_FINGERPRINT,
    CommandKeys,
    CommandRow,
    row_key,
)
from allsource.storage.model.errors import (
    ConditionFailed,
    EventIdConflict,
    InvalidRequest,
    NotFound,
    OutcomeUnknown,
    Rejected,
    StreamDeleted,
    TimerFired,
    Unavailable,
    UpgradeRequired,
    WrongExpectedVersion,
)
from allsource.storage.model.events import NewEvent
from allsource.typed.bases import Base, read_page

_GENERATED_VERSION = 7
"""The UUID version of an id that allsource has generated."""
FINGERPRINT = "command_fingerprint"
"""The key in an event's metadata."""
_CONFLICTS = (WrongExpectedVersion, ConditionFailed, EventIdConflict, TimerFired)
"""The store checks these after it has looked for the ids, so they also resolve an earlier attempt."""


class KeyReused(Rejected):
    """A command's key was used by a call with another fingerprint. Nothing was stored."""

    code = "key_reused"


type Key = str | int | UUID


class Repeated(NamedTuple):
    """The outcome of the earlier call with a command's key."""

    result: AppendResult | None


def _text_of(key: object) -> str:
    if isinstance(key, str):
        return key
    if isinstance(key, UUID) or type(key) is int:
        return str(key)
    raise InvalidRequest(f"key must be a text, an integer or a UUID, not {describe_value(key)}")


def id_of_key(stream: str, key: str) -> bytes:
    """A UUID of version 8. This derivation must never change, or a repeated command acts twice."""
    raw = bytearray(blake2b(json.dumps([stream, key]).encode(), digest_size=16, person=b"command").digest())
    raw[6], raw[8] = raw[6] & 0x0F | 0x80, raw[8] & 0x3F | 0x80
    return bytes(raw)


class KeyedCommand:
    """One call of an `update` that has a key."""

    def __init__(self, base: Base, stream: str, key: object, fingerprint: object, attempts: int) -> None:
        self._base, self._stream, self._attempts = base, str.__str__(stream), attempts
        self._key = _text_of(key)
        self._id = id_of_key(stream, self._key)
        self._fingerprint = None if fingerprint is None else _digest(self._id, fingerprint)

    async def earlier(self) -> Repeated | None:
        """The outcome of the call that has used the key, if any. Raises `KeyReused`."""
        found = await self._base.lookup(self._stream, [self._id])
        if (stored := found.get(self._id)) is not None:
            await self._check_fingerprint(stored.first_version)
            return Repeated(_own_result(self._stream, stored))
        if (row := command_in(found)) is None:
            return None
        own = self._row_fingerprint()
        if NO_FINGERPRINT not in (own, row.fingerprint) and own != row.fingerprint:
            raise KeyReused(
                f"this key was used for another command, which stored no event in stream {self._stream!r}."
                " Nothing was stored. A new command needs a new key",
                stream=self._stream,
                version=0,
            )
        if not row.changed_timers:
            return Repeated(None)
        part = StreamAppend(self._stream, [])  # the store responds to it as to a retry of that call
        part._commands = CommandKeys(self._stream, row.packed())
        return Repeated(await resolving(partial(self._base.append_many, [part]), self._attempts))

    async def store_without_events(
        self, part: StreamAppend, append: Callable[[], Awaitable[AppendResult]]
    ) -> AppendResult | None:
        """Add the key to the `part` that `append` sends, unless another call with the key is first. Raises
        `KeyReused`."""
        changes_timers = bool(part.timers or part.cancel_timers)
        row = CommandRow(row_key(self._id), changes_timers, self._row_fingerprint())
        part._commands = CommandKeys(self._stream, row.packed())
        try:
            result = await resolving(append, self._attempts)
        except UpgradeRequired:  # a node of the previous release cannot store the key
            if changes_timers:
                raise
            return None
        if result.duplicate and (earlier := await self.earlier()):
            return earlier.result
        return result if changes_timers else None

    def _row_fingerprint(self) -> bytes:
        """It depends on the key, which is not stored. This derivation must never change."""
        if self._fingerprint is None:
            return NO_FINGERPRINT
        text = json.dumps([self._key, self._fingerprint])
        return blake2b(text.encode(), digest_size=FINGERPRINT_BYTES).digest()

    async def store(
        self, events: list[NewEvent], append: Callable[..., Awaitable[AppendResult]]
    ) -> AppendResult | None:
        """Pass the events to `append` as its `values`, unless another call with the key is first. Raises
        `KeyReused`."""
        values = [self._as_first(events[0]), *events[1:]]
        try:
            result = await resolving(partial(append, values=values), self._attempts)
        except EventIdConflict:
            if (earlier := await self.earlier()) is None:
                raise
            return earlier.result
        if result.duplicate:  # a retry need not have the same metadata
            await self._check_fingerprint(result.streams[0].first_version)
        return result

    def _as_first(self, event: NewEvent) -> NewEvent:
        """Raises `InvalidRequest` if that would replace an id that the application has chosen."""
        if event.id[6] >> 4 != _GENERATED_VERSION:
            raise InvalidRequest(
                "the key determines the id of the first event: drop the event's id, or the key"
            )
        metadata = event.metadata
        if self._fingerprint is not None:
            if (members := members_of(metadata)) is None:
                raise InvalidRequest("with a fingerprint, the first event's metadata must be a JSON object")
            metadata = msgspec.json.encode({**members, FINGERPRINT: self._fingerprint})
        return NewEvent(event.type, event.data, metadata, event.encoding, self._id)

    async def _check_fingerprint(self, version: int) -> None:
        if self._fingerprint is None:
            return
        stored = ""
        with suppress(NotFound, StreamDeleted, ValueError):
            page = await read_page(self._base, self._stream, from_version=version, limit=1)
            for event in page.events:
                stored = msgspec.json.decode(
                    (members_of(event.metadata) or {}).get(FINGERPRINT, b""), type=str
                )
        is_own = stored.partition(":")[0] == self._fingerprint.partition(":")[0]
        if is_own and stored != self._fingerprint:
            raise KeyReused(
                f"this key was used for another command, whose events begin at version {version} of stream"
                f" {self._stream!r}. Nothing was stored. A new command needs a new key",
                stream=self._stream,
                version=version,
            )


def _own_result(stream: str, stored: StoredPart) -> AppendResult:
    """The result without the events of other commands, which an import may have put into one append."""
    result, (first, last) = stored.result, stored[:2]
    if [each[:2] for each in result.streams] == [(stream, first)]:
        return result
    if len(result.streams) == 1:
        position = result.first_position + first - result.streams[0].first_version
        number = result.tag_number and result.tag_number - (result.streams[0].last_version - last)
        result = result._replace(
            first_position=position, last_position=position + last - first, tag_number=number
        )
    return result._replace(streams=(AppendedStream(stream, first, last),))


def _digest(first_id: bytes, fingerprint: object) -> str:
    """It begins with a part of the id, because a handler may copy metadata to another command's event. This
    derivation must never change, or a repeated command is rejected."""
    if not isinstance(fingerprint, str | bytes | bytearray):
        raise InvalidRequest(f"fingerprint must be a text or bytes, not {describe_value(fingerprint)}")
    raw = fingerprint.encode(errors="surrogatepass") if isinstance(fingerprint, str) else fingerprint
    return f"{first_id[:4].hex()}:{blake2b(raw, digest_size=16, salt=first_id).hexdigest()}"


async def resolving[R](append: Callable[[], Awaitable[R]], attempts: int) -> R:
    """Repeat an append with the same events while its outcome is unknown, `attempts` times at most."""
    unknown: OutcomeUnknown | None = None
    for _ in range(attempts):
        try:
            return await append()
        except OutcomeUnknown as error:
            unknown = error
        except Rejected as error:
            if unknown is None or isinstance(error, _CONFLICTS):
                raise
            if not isinstance(error, Unavailable):  # it says nothing about the earlier attempt
                break
    assert unknown is not None
    raise unknown
