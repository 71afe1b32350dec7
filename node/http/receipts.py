"""Stores the outcome of a keyed removal that left no event with its id, so that any node recognizes a copy.

A receipt consists of marks, because they take no position, no read or export returns them, and scavenging
removes their old values. A partition has `RINGS` rings of `SLOTS` receipts, and the request's key selects
one. The ring's own mark counts its receipts in its generation. It moves in the same append, so of two
concurrent writers one is rejected.

The names are not reserved, because a leader of release 0.4 accepts no reserved mark. Only an administrator
may move them.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import IntEnum
from hashlib import blake2b
from typing import NamedTuple

from allsource.cluster.protocol.requests import (
    AppendRequest,
    AppendResult,
    MarkState,
    ReadMark,
    ReadStream,
    StreamPage,
)
from allsource.node.http.idempotency import receipt_id, stored_event
from allsource.node.http.identity import Identity
from allsource.node.requests.internal import SubmitSystem, call, gather_all
from allsource.storage.model.deletions import Deletion, DeletionState, applied, nothing_to_remove
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import (
    EventIdConflict,
    InvalidRequest,
    MarkRefused,
    NotFound,
    Overloaded,
    Rejected,
    StreamDeleted,
    WrongExpectedVersion,
)
from allsource.storage.model.expected import is_met, show_expected
from allsource.storage.model.partition import RECEIPT_MARKS

RINGS = 1024
SLOTS = 8
_ATTEMPTS = 32
_FIELDS = ("key", "content", "outcome", "version")


class Outcome(IntEnum):
    """How a request ended. The numbers are stored."""

    COMPLETE = 0
    NOT_FOUND = 1
    WRONG_VERSION = 2
    INVALID = 3
    RESTRICTED = 4
    """An erasure by label is complete in the streams that its user may read."""


class Receipt(NamedTuple):
    """An outcome, with the stream's actual version for `WRONG_VERSION`."""

    outcome: Outcome
    version: int = 0

    @classmethod
    def of(cls, error: NotFound | WrongExpectedVersion | InvalidRequest) -> Receipt:
        """The receipt of a rejected removal."""
        if isinstance(error, WrongExpectedVersion):
            return cls(Outcome.WRONG_VERSION, error.details["actual"])
        return cls(Outcome.NOT_FOUND if isinstance(error, NotFound) else Outcome.INVALID)

    def rejection(self, command: Deletion) -> Rejected:
        """The error for a copy of the rejected command."""
        stream = command.stream
        if self.outcome is Outcome.WRONG_VERSION:
            return WrongExpectedVersion(stream, show_expected(command.expected), self.version)
        if self.outcome is Outcome.NOT_FOUND:
            return nothing_to_remove(stream)
        return InvalidRequest(
            f"the removal was invalid for stream {stream!r} when a request with this key first arrived;"
            " nothing was removed",
            stream=stream,
        )


@dataclass(frozen=True)
class ReceiptSlot:
    """The place of one request's receipt. The node reads and writes for itself, because the caller needs no
    grant on marks. Only 32 bits of a keyed digest of `content` are stored."""

    submit: SubmitSystem
    partition: int
    identity: Identity
    content: bytes

    async def read(self) -> Receipt | None:
        """The receipt of an earlier copy. Raises `EventIdConflict` if that had other content."""
        return await self._find(await self._keys())

    async def store(self, receipt: Receipt) -> None:
        """Store the receipt, unless a concurrent copy has stored its own. Raises `Overloaded`."""
        values = (self._key, self._check, int(receipt.outcome), receipt.version)
        for _ in range(_ATTEMPTS):
            count = (await self._mark(self._ring)).generation
            keys = await self._keys()
            if await self._find(keys) is not None:
                return
            if (await self._mark(self._ring)).generation != count:
                continue
            # A restore into scavenged history can lack the ring's mark, and any of its slots.
            generations = [key.generation for key in keys]
            count, names = 1 + max(count, *generations), self._names(generations.index(min(generations)))
            marks = [Mark(name, value, count) for name, value in zip(names, values, strict=True)]
            append = AppendRequest((), marks=(Mark(self._ring, 0, count), *marks), partition=self.partition)
            with suppress(MarkRefused):
                await call(self.submit, append, AppendResult)
                return
        raise Overloaded("too many removals store their outcomes at once; repeat the request")

    async def _keys(self) -> Sequence[MarkState]:
        return await gather_all(self._mark(self._names(slot)[0]) for slot in range(SLOTS))

    async def _find(self, keys: Sequence[MarkState]) -> Receipt | None:
        for slot, key in enumerate(keys):
            if not key.generation or key.position != self._key:
                continue
            check, outcome, version = await gather_all(map(self._mark, self._names(slot)[1:]))
            if {check.generation, outcome.generation, version.generation} != {key.generation}:
                return None  # it has just been overwritten
            if check.position != self._check:
                raise EventIdConflict("this request's key was used with another body; nothing was removed")
            return Receipt(Outcome(outcome.position), version.position)
        return None

    async def _mark(self, name: str) -> MarkState:
        return await call(self.submit, ReadMark(self.partition, name), MarkState)

    def _names(self, slot: int) -> list[str]:
        return [f"{self._ring}/{slot}/{field}" for field in _FIELDS]

    @property
    def _ring(self) -> str:
        return f"{RECEIPT_MARKS}{self.identity.number('ring') % RINGS}"

    @property
    def _key(self) -> int:
        return self.identity.number("key")

    @property
    def _check(self) -> int:
        return int.from_bytes(blake2b(self.content, key=self.identity.digest, digest_size=4).digest())


async def foreseen_rejection(slot: ReceiptSlot, command: Deletion) -> Rejected | None:
    """The error that the leader would give the command now, if any.

    Call it before reading the receipt, and submit no command that it rejects. That command could be delayed
    until a copy has been rejected and the caller has appended the events that make it valid.
    """
    try:
        page = await call(slot.submit, ReadStream(command.stream, limit=0), StreamPage)
        version = page.current_version
    except NotFound as missing:
        version = -missing.details.get("deleted_at", 0)
    except StreamDeleted:
        return None  # it can get no more events
    outcome = _unmet(command, version) or applied(command, DeletionState(), abs(version))
    if not isinstance(outcome, Rejected):
        return None
    is_committed = await stored_event(slot.submit, [slot.partition], receipt_id(slot.identity))
    return None if is_committed else outcome


def _unmet(command: Deletion, version: int) -> Rejected | None:
    """`version` is negated while the stream is deleted."""
    if not is_met(command.expected, max(version, 0)):
        return WrongExpectedVersion(command.stream, show_expected(command.expected), max(version, 0))
    return None if version else nothing_to_remove(command.stream)
