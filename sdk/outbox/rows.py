"""What a row of the outbox holds, and which rows must be stored one after the other. This module is pure.

A row holds a finished request. Its event ids are therefore fixed when the row is written, and every relay
sends the same events.
"""

from collections.abc import Collection
from typing import NamedTuple

import msgspec

from allsource.storage.model.appends.append import AppendPart, AppendRequest, StreamCheck
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.expected import ANY
from allsource.storage.model.labels import Labels
from allsource.storage.model.timers import CancelTimer, SetTimer

FORMAT = 1
"""The version of `_Content`. A relay holds a row of another format, and so never stores half of it."""


class _Content(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    parts: tuple[AppendPart, ...]
    labels: tuple[Labels, ...]
    checks: tuple[StreamCheck, ...]
    timers: tuple[SetTimer, ...]
    cancelled_timers: tuple[CancelTimer, ...]


def encoded(request: AppendRequest) -> bytes:
    """The column `content` of an append."""
    fields = {name: getattr(request, name) for name in _Content.__struct_fields__}
    return msgspec.msgpack.encode(_Content(**fields))


class Transaction(NamedTuple):
    """The PostgreSQL transaction that wrote a row, and its snapshot at that moment."""

    id: int
    first_unseen: int
    running: frozenset[int]

    @classmethod
    def of(cls, text: str | None) -> Transaction | None:
        """Parse the column `snapshot`, which is `id:xmin:xmax:running,...`. SQLite has none."""
        if text is None:
            return None
        own, _, first_unseen, running = text.split(":")
        return cls(int(own), int(first_unseen), frozenset(map(int, filter(None, running.split(",")))))

    def sees(self, other: Transaction) -> bool:
        """Whether the other transaction is this one, or had committed when the row was written."""
        return other.id == self.id or (other.id < self.first_unseen and other.id not in self.running)


class Row(NamedTuple):
    """A committed append that may be sent."""

    id: int
    stream: str
    format: int
    content: bytes
    receipt: int
    """A random number that identifies the row in the store's marks. A restore can repeat an `id`."""
    is_forced: bool
    is_blocked: bool
    """Whether another row of its stream is held."""
    transaction: Transaction | None

    def request(self) -> AppendRequest:
        """The append. Raises `InvalidRequest` if this version cannot read it."""
        if self.format != FORMAT:
            raise InvalidRequest(
                f"the row has format {self.format}, and this relay reads format {FORMAT}; upgrade the relay"
            )
        try:
            content = msgspec.msgpack.decode(self.content, type=_Content)
        except msgspec.DecodeError as error:
            raise InvalidRequest(f"the row's content is corrupt ({error})") from None
        request = AppendRequest(**msgspec.structs.asdict(content))
        if not self.is_forced:
            return request
        return request._replace(parts=tuple([p._replace(expected=ANY) for p in request.parts]), checks=())

    def is_concurrent_with(self, other: Row) -> bool:
        """Whether neither row can be the cause of the other.

        One direction would suffice while transaction ids grow. They start again when a dump is loaded into
        another server, and an older row then appears to see the newer one.
        """
        mine, theirs = self.transaction, other.transaction
        return mine is not None and theirs is not None and not mine.sees(theirs) and not theirs.sees(mine)


def without_cancellations(request: AppendRequest, names: Collection[str]) -> AppendRequest:
    """The append without its cancellations of these timers."""
    kept = [each for each in request.cancelled_timers if each.name not in names]
    return request._replace(cancelled_timers=tuple(kept))
