"""The idempotency keys of `Aggregate.update`.

A key determines the id of the first event that its call appends. A store indexes that id, so it knows the
key for as long as it knows the event, and no other record is needed.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from contextlib import suppress
from hashlib import blake2b
from typing import TypeVar

from allsource.storage.appending.contexts import only
from allsource.storage.model.answers import AppendedStream, AppendResult
from allsource.storage.model.arguments import describe_value
from allsource.storage.model.errors import (
    EventIdConflict,
    InvalidRequest,
    NotFound,
    OutcomeUnknown,
    Rejected,
    Unavailable,
    WrongExpectedVersion,
)
from allsource.storage.model.events import NewEvent
from allsource.storage.model.expected import NEVER_MET
from allsource.typed.bases import Base, pages

R = TypeVar("R")

_GENERATED_VERSION = 7
"""The UUID version of an id that allsource has generated."""


def id_of_key(stream: str, key: object) -> bytes:
    """A UUID of version 8. This derivation must never change, or a repeated command acts twice."""
    if not isinstance(key, str) or not key:
        raise InvalidRequest(f"key must be a text that is not empty, not {describe_value(key)}")
    raw = bytearray(blake2b(json.dumps([stream, key]).encode(), digest_size=16, person=b"command").digest())
    raw[6], raw[8] = raw[6] & 0x0F | 0x80, raw[8] & 0x3F | 0x80
    return bytes(raw)


def with_first_id(events: list[NewEvent], first_id: bytes) -> list[NewEvent]:
    """Raises `InvalidRequest` if that would replace an id that the application has chosen."""
    if events and events[0].id[6] >> 4 != _GENERATED_VERSION:
        raise InvalidRequest(
            "the key determines the id of the first event: drop the event's id, or the key"
        )
    return [first._replace(id=first_id) for first in events[:1]] + events[1:]


async def stored_result(base: Base, stream: str, first_id: bytes) -> AppendResult | None:
    """The result of the append that has begun with this id. Both questions are appends that cannot succeed:
    the first finds the versions, and the second repeats the stored events."""
    with only(None):
        try:
            await base.append(stream, NewEvent("?", b"0", id=first_id), NEVER_MET)
        except WrongExpectedVersion:
            return None
        except EventIdConflict as conflict:
            if not (details := conflict.details).get("begun", [[0, 0, 0]])[0][1]:
                raise
        ((_, first, last),) = details["begun"]
        with suppress(NotFound, EventIdConflict, WrongExpectedVersion):
            events = [
                event
                async for page in pages(base, stream, first, False, last + 1 - first)
                for event in page
            ]
            if events and events[0].version == first and not any(event.erased for event in events):
                again = list(map(NewEvent.again, events))
                return await base.append(stream, again, NEVER_MET, labels=events[0].labels)
    # Some of the events are deleted or erased, so the result has no token.
    position, streams = details["first_position"], (AppendedStream(stream, first, last),)
    return AppendResult(
        details["partition"],
        0,
        position,
        position + last - first,
        streams,
        True,
        0,
        details["timestamp_us"],
    )


async def resolving(append: Callable[[], Awaitable[R]], attempts: int) -> R:
    """Repeat an append with the same events while its outcome is unknown, `attempts` times at most."""
    unknown: OutcomeUnknown | None = None
    for _ in range(attempts):
        try:
            return await append()
        except OutcomeUnknown as error:
            unknown = error
        except Rejected as error:
            if unknown is None or isinstance(error, WrongExpectedVersion | EventIdConflict):
                raise
            if not isinstance(error, Unavailable):  # it says nothing about the earlier attempt
                break
    assert unknown is not None
    raise unknown
