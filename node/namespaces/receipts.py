"""The ids of the receipts that are limited to a namespace, or to other prefixes (rule 159).

The store's files are judged by the number of all deletion records, which such an id must not show. And the
scope must stay the same whoever checks the receipt. So marks of partition 0 hold both: two for each id, and
a few for each scope, with its encoding. A new system stream would be an application's to older releases.
"""

import asyncio
import zlib
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from hashlib import blake2b
from itertools import batched
from typing import NamedTuple

import msgspec

from allsource.cluster.protocol.group_reads import GroupReads
from allsource.storage.model.appends.append import MARKS_MAX, AppendRequest
from allsource.storage.model.appends.append_fields import UNDATED_US
from allsource.storage.model.deletion.deletions import record_of
from allsource.storage.model.deletion.erasure_receipt import (
    ALIASES,
    ReceiptId,
    of_another_store,
    store_digest,
)
from allsource.storage.model.deletion.erasure_scope import ErasureScope
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import MarkRefused, NotFound
from allsource.storage.model.partition import RECEIPT_MARKS, deletions_stream

RECORDS_MAX = 20_000
"""How many deletion records are searched for the scope's newest, in all partitions. An older one counts as
the scope's."""
_MARKS = f"{RECEIPT_MARKS}erasure/"
_NUMBER_BYTES = 7
"""What fits into a mark's position or generation."""


class LimitedReceipt(NamedTuple):
    """What is stored for one id. `covered` has the number of all deletion records at its first issue."""

    covered: ReceiptId
    scope: ErasureScope
    barrier_us: int


class _Newest(NamedTuple):
    """The newest deletion records of a partition."""

    total: int = 0
    """The number of all its records."""
    needed: int = 0
    """The version of the newest that is about the scope or is a timer barrier, which all teams share."""
    own_us: int = 0
    barrier_us: int = 0


async def stored_receipt(store: GroupReads, asked: ReceiptId) -> LimitedReceipt:
    """The receipt of an id that has an alias. Raises `InvalidRequest` if it is unknown."""
    _, _, digest, count, _ = await store.read_mark(0, f"{_MARKS}{asked}/scope")
    if not count:
        raise of_another_store(asked)
    names = f"{_MARKS}{asked}", *(f"{_MARKS}scope/{digest}/{number}" for number in range(count))
    first, *pieces = await asyncio.gather(*[store.read_mark(0, name) for name in names])
    data = b"".join(n.to_bytes(_NUMBER_BYTES) for each in pieces for n in (each.position, each.generation))
    scope = msgspec.json.decode(zlib.decompressobj().decompress(data), type=ErasureScope)
    return LimitedReceipt(asked._replace(deletions=first.position), scope, first.generation)


async def new_receipt(
    store: GroupReads, scope: ErasureScope, append: Callable[[AppendRequest], Awaitable[object]]
) -> ReceiptId:
    """Store the receipt of the scope's deletions so far, unless it exists, and return its id."""
    newest = await asyncio.gather(*[_newest_in(store, p, scope) for p in range(store.partition_count)])
    digest = _digest(msgspec.json.encode((scope, [each.needed for each in newest])))
    alias, until_us = ALIASES[digest], max(each.own_us for each in newest)
    receipt_id = ReceiptId(alias, until_us, store_digest(await store.founding_id()), alias)
    deletions = sum(each.total for each in newest) if any(each.needed for each in newest) else 0
    data, name = zlib.compress(msgspec.json.encode(scope)), f"{_MARKS}{receipt_id}"
    pieces = [
        Mark(f"{_MARKS}scope/{_digest(data)}/{number}", *_numbers_in(bytes(piece)))
        for number, piece in enumerate(batched(data, 2 * _NUMBER_BYTES, strict=False))
    ]
    own = (
        Mark(name, deletions, max(each.barrier_us for each in newest)),
        Mark(f"{name}/scope", _digest(data), len(pieces)),
    )
    for marks in (*batched(pieces, MARKS_MAX, strict=False), own):
        with suppress(MarkRefused):  # it is stored already
            await append(AppendRequest((), marks=marks, partition=0, timestamp_us=UNDATED_US))
    return receipt_id


def _digest(data: bytes) -> int:
    return int.from_bytes(blake2b(data, digest_size=_NUMBER_BYTES).digest())


def _numbers_in(piece: bytes) -> tuple[int, int]:
    """zlib ignores the padding of the last piece."""
    piece = piece.ljust(2 * _NUMBER_BYTES, b"\0")
    return int.from_bytes(piece[:_NUMBER_BYTES]), int.from_bytes(piece[_NUMBER_BYTES:])


async def _newest_in(store: GroupReads, partition: int, scope: ErasureScope) -> _Newest:
    total = needed = barrier_us = examined = 0
    with suppress(NotFound):
        records = store.stream(deletions_stream(partition, store.partition_count), backward=True)
        async with aclosing(records):
            async for record in records:
                total, examined = total or record.version, examined + 1
                command, _ = record_of(record.data, record.metadata)
                if scope.covers(command.stream) or examined > RECORDS_MAX / store.partition_count:
                    return _Newest(total, needed or record.version, record.timestamp_us, barrier_us)
                if command.is_timer_barrier and not needed:
                    needed, barrier_us = record.version, record.timestamp_us
    return _Newest(total, needed, 0, barrier_us)
