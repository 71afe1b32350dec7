"""The ids of the receipts that are limited to a namespace, or to other prefixes (rule 159).

The store's files are judged by the number of all deletion records, which such an id must not show. And the
scope must stay the same whoever checks the receipt. So marks of partition 0 hold both: two for each id, and
a few for each scope, with its encoding. A new system stream would be an application's to 0.13.
"""

import asyncio
import zlib
from contextlib import suppress
from itertools import batched
from typing import NamedTuple

import msgspec

from allsource.cluster.protocol.group_reads import GroupReads
from allsource.common.receipts.covered import (
    MARKS,
    NUMBER_BYTES,
    Append,
    digest_of,
    newest_records,
    number_covered,
    storing,
)
from allsource.storage.model.appends.append import MARKS_MAX
from allsource.storage.model.deletion.erasure_receipt import (
    ALIASES,
    ReceiptId,
    of_another_store,
    store_digest,
)
from allsource.storage.model.deletion.erasure_scope import ErasureScope
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import MarkRefused


class LimitedReceipt(NamedTuple):
    """What is stored for one id. `covered` has the number of all deletion records at its first issue."""

    covered: ReceiptId
    scope: ErasureScope
    barrier_us: int


async def stored_receipt(store: GroupReads, asked: ReceiptId) -> LimitedReceipt:
    """The receipt of an id that has an alias. Raises `InvalidRequest` if it is unknown."""
    _, _, digest, count, _ = await store.read_mark(0, f"{MARKS}{asked}/scope")
    if not count:
        raise of_another_store(asked)
    names = f"{MARKS}{asked}", *(f"{MARKS}scope/{digest}/{number}" for number in range(count))
    first, *pieces = await asyncio.gather(*[store.read_mark(0, name) for name in names])
    data = b"".join(n.to_bytes(NUMBER_BYTES) for each in pieces for n in (each.position, each.generation))
    scope = msgspec.json.decode(zlib.decompressobj().decompress(data), type=ErasureScope)
    return LimitedReceipt(asked._replace(deletions=first.position), scope, first.generation)


async def new_receipt(store: GroupReads, scope: ErasureScope, append: Append) -> ReceiptId:
    """Store the receipt of the scope's deletions so far, unless it exists, and return its id."""
    store_id = store_digest(await store.founding_id())
    newest = await newest_records(store, store_id, scope, append)
    digest = digest_of((scope, [each.needed for each in newest]))
    alias, until_us = ALIASES[digest], max(each.own_us for each in newest)
    receipt_id = ReceiptId(alias, until_us, store_id, alias)
    data, name = zlib.compress(msgspec.json.encode(scope)), f"{MARKS}{receipt_id}"
    pieces = [
        Mark(f"{MARKS}scope/{digest_of(data)}/{number}", *_numbers_in(bytes(piece)))
        for number, piece in enumerate(batched(data, 2 * NUMBER_BYTES, strict=False))
    ]
    own = (
        Mark(name, await number_covered(store, newest), max(each.barrier_us for each in newest)),
        Mark(f"{name}/scope", digest_of(data), len(pieces)),
    )
    for marks in (*batched(pieces, MARKS_MAX, strict=False), own):
        with suppress(MarkRefused):  # it is stored already
            await append(storing(0, marks))
    return receipt_id


def _numbers_in(piece: bytes) -> tuple[int, int]:
    """zlib ignores the padding of the last piece."""
    piece = piece.ljust(2 * NUMBER_BYTES, b"\0")
    return int.from_bytes(piece[:NUMBER_BYTES]), int.from_bytes(piece[NUMBER_BYTES:])
