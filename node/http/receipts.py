"""Stores the receipts of keyed requests (`model.appends.receipts`), so that any node recognizes a copy.

A request that has a receipt's key is rejected once that receipt is stored. So of two concurrent copies, one
cannot report a rejection while the other takes effect: it reports only after `settle` has found that the
other has not committed, and never will.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from hashlib import blake2b

from allsource.cluster.protocol.requests import AppendRequest, AppendResult, MarkState, ReadMark
from allsource.node.http.identity import Identity
from allsource.node.requests.internal import SubmitSystem, call
from allsource.storage.concurrency.tasks import gather_all
from allsource.storage.model.appends.receipts import RINGS, SLOTS, Receipt, ReceiptKey, key_reused
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import (
    MarkRefused,
    Overloaded,
    Rejected,
    TimerFired,
    WrongExpectedVersion,
)
from allsource.storage.model.expected import ANY, NO_STREAM
from allsource.storage.model.packing import pack

_ATTEMPTS = 32


def receipt_key(identity: Identity, content: bytes) -> ReceiptKey:
    """Only 32 bits of a keyed digest of `content` are stored."""
    check = int.from_bytes(blake2b(content, key=identity.digest, digest_size=4).digest())
    return ReceiptKey(identity.number("ring") % RINGS, identity.number("key"), check)


def ids_key(identity: Identity, first_id: bytes) -> ReceiptKey:
    """The key of the receipt that ties a request to its caller's ids. These receipts have rings of their
    own, so that they replace no rejection."""
    key = receipt_key(identity, first_id)
    return key._replace(ring=RINGS + key.ring)


def with_receipt(request: AppendRequest, identity: Identity) -> AppendRequest:
    """An append to one stream, with the key of its receipt if it may get a rejection that `can_change`."""
    expected = [part.expected for part in request.parts] + [check.expected for check in request.checks]
    versions = [each for each in expected if each not in (ANY, NO_STREAM)]
    if not (versions or request.cancelled_timers):
        return request
    content = pack((versions, [each.name for each in request.cancelled_timers]))
    return request._replace(receipt=receipt_key(identity, content))


def can_change(error: Rejected) -> bool:
    """Whether a later append can make a rejected one valid."""
    if isinstance(error, WrongExpectedVersion):
        expected = error.details["expected"]
        return expected == "exists" or (isinstance(expected, int) and expected > error.details["actual"])
    return isinstance(error, TimerFired)


@dataclass(frozen=True)
class ReceiptSlot:
    """The place of one request's receipt. The node reads and writes for itself, because the caller needs no
    grant on marks."""

    submit: SubmitSystem
    partition: int
    key: ReceiptKey

    async def read(self) -> Receipt | None:
        """The receipt of an earlier copy. Raises `EventIdConflict` if that had other content."""
        return await self._find(await self._keys())

    async def settle(self, request: AppendRequest, error: Rejected) -> AppendResult:
        """Make the rejection of a request final, and raise it. Returns the result if a concurrent copy has
        committed first. That can also precede a receipt that a third copy has stored, so the request is
        always submitted again."""
        await self.store(Receipt.of(error))
        try:
            return await call(self.submit, request._replace(receipt=self.key), AppendResult)
        except Rejected as final:  # a receipt lacks some details of the error
            is_same = final.code == error.code and Receipt.of(final) == Receipt.of(error)
            raise (error if is_same else final) from None

    async def store(self, receipt: Receipt) -> Receipt:
        """Store the receipt and return it, or else that of a concurrent copy. The ring's mark moves in the
        same append, so of two concurrent writers one is rejected. Raises `Overloaded`."""
        values = (self.key.key, self.key.content, int(receipt.outcome), receipt.detail)
        ring = self.key.ring_mark
        for _ in range(_ATTEMPTS):
            count = (await self._mark(ring)).generation
            keys = await self._keys()
            if (first := await self._find(keys)) is not None:
                return first
            if (await self._mark(ring)).generation != count:
                continue
            # A restore into scavenged history can lack the ring's mark, and any of its slots.
            generations = [key.generation for key in keys]
            count, names = 1 + max(count, *generations), self.key.marks(generations.index(min(generations)))
            marks = [Mark(name, value, count) for name, value in zip(names, values, strict=True)]
            append = AppendRequest((), marks=(Mark(ring, 0, count), *marks), partition=self.partition)
            with suppress(MarkRefused):
                await call(self.submit, append, AppendResult)
                return receipt
        raise Overloaded("too many requests store their outcomes at once; repeat the request")

    async def _keys(self) -> Sequence[MarkState]:
        return await gather_all(self._mark(self.key.marks(slot)[0]) for slot in range(SLOTS))

    async def _find(self, keys: Sequence[MarkState]) -> Receipt | None:
        for slot, key in enumerate(keys):
            if not key.generation or key.position != self.key.key:
                continue
            check, outcome, detail = await gather_all(map(self._mark, self.key.marks(slot)[1:]))
            if {check.generation, outcome.generation, detail.generation} != {key.generation}:
                return None  # it has just been overwritten
            if check.position != self.key.content:
                raise key_reused()
            return Receipt(outcome.position, detail.position)
        return None

    async def _mark(self, name: str) -> MarkState:
        return await call(self.submit, ReadMark(self.partition, name), MarkState)
